"""A node with two tenants, a model's server that records, and a gateway between them."""

from collections.abc import Iterator
from pathlib import Path

import pytest

import contextstore
from context_node.base.security.api_keys import Scope, create_key
from support.gateway.gateways import Gateway, running_gateway
from support.gateway.model_server import Model, running_model
from support.nodes.processes import RunningNode, running_node

collect_ignore = ["sdks"]
"""Those programs run in environments of their own, see `test_sdks.py`."""


@pytest.fixture(scope="module")
def key_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("keys") / "keys.jsonl"


@pytest.fixture(scope="module")
def keys(key_file: Path) -> dict[str, str]:
    tenants = {name: create_key(key_file, name, prefix=f"{name}:") for name in ("acme", "other")}
    tenants["admin"] = create_key(key_file, "admin", Scope)
    tenants["reader"] = create_key(key_file, "reader", [Scope.READ])
    return {name: key.plain for name, key in tenants.items()}


@pytest.fixture(scope="module")
def node(
    tmp_path_factory: pytest.TempPathFactory, key_file: Path, keys: dict[str, str]
) -> Iterator[RunningNode]:
    arguments = "--shards", "2", "--api-keys-file", str(key_file)
    with running_node(tmp_path_factory.mktemp("node"), *arguments) as node:
        yield node


@pytest.fixture
def store(node: RunningNode, keys: dict[str, str]) -> Iterator[contextstore.Store]:
    with contextstore.Store(node.url, keys["acme"], prefix="acme:") as store:
        yield store


@pytest.fixture(scope="module")
def shared_model() -> Iterator[Model]:
    with running_model(4_000) as model:
        yield model


@pytest.fixture(autouse=True)
def model(shared_model: Model) -> Model:
    """No test gets an answer that an earlier one has left unplayed."""
    shared_model.plays.clear()
    shared_model.requests.clear()
    shared_model.cancelled.clear()
    shared_model.refusals, shared_model.bills = 0, True
    return shared_model


@pytest.fixture(scope="module")
def gateway(node: RunningNode, shared_model: Model, keys: dict[str, str]) -> Iterator[Gateway]:
    with running_gateway(node.url, shared_model.url, key=keys["acme"]) as gateway:
        yield gateway
