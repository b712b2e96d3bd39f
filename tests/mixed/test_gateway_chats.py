"""The chats of the gateway stay right where trees of responses meet conversations, whole histories,
two users, two keys, retries, tools, failures, erasures, compaction and a restore."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

import pytest

from context_node.base.security.api_keys import Scope, create_key
from contextstore import Store
from support.gateway.gateways import Gateway, running_gateway
from support.gateway.mixed_chats import LIMIT, TENANTS, Chats
from support.gateway.model_server import Model, running_model
from support.machine.effort import seeds
from support.nodes.processes import RunningNode, run_command, running_node


@contextmanager
def served(node: RunningNode, model: Model, key: str) -> Iterator[tuple[list[Gateway], Store]]:
    with (
        running_gateway(node.url, model.url) as first,
        running_gateway(node.url, model.url) as second,
        Store(node.url, key) as store,
    ):
        yield [first, second], store


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(5))
def test_w1_h8_the_model_gets_its_own_history_after_any_operation(tmp_path: Path, seed: int):
    backup, file = str(tmp_path / "backup"), tmp_path / "keys.jsonl"
    keys = {name: create_key(file, name, prefix=f"{name}:").plain for name in TENANTS}
    admin, secured = create_key(file, "admin", Scope).plain, ("--api-keys-file", str(file))
    with running_model(LIMIT) as model:
        chats = Chats(Random(seed), model, keys)
        with running_node(tmp_path / "old", "--shards", "2", *secured) as node:
            with served(node, model, admin) as (gateways, store):
                for _ in range(150):
                    chats.step(gateways, store)
                chats.check_stored(gateways[0], store)
            run_command(
                "backup", "create", backup, "--url", node.url, CONTEXTSTORE_API_KEY=admin
            ).check_returncode()

        with running_node(tmp_path / "new", "--shards", "3", *secured) as node:
            run_command(
                "backup", "restore", backup, "--url", node.url, CONTEXTSTORE_API_KEY=admin
            ).check_returncode()
            with served(node, model, admin) as (gateways, store):
                for _ in range(50):
                    chats.step(gateways, store)
                chats.check_stored(gateways[0], store)

    assert chats.trimmed and chats.erased
