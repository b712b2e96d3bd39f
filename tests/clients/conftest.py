"""Fixtures of the tests of the Python client."""

import itertools
import subprocess
from collections.abc import Iterator

import pytest

import contextstore
from formats import validators
from formats.provider import Provider, running
from support.machine.coroutines import pytest_pyfunc_call
from support.machine.environments import PYTHON_SDKS
from support.machine.missing import skip_outside_ci
from support.nodes.processes import RunningNode, running_node

__all__ = ["pytest_pyfunc_call"]

collect_ignore = ["frameworks"]
"""These tests run in an environment of their own, see `test_frameworks.py`."""
_names = itertools.count(1)


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with running_node(tmp_path_factory.mktemp("node"), "--shards", "2") as node:
        yield node


@pytest.fixture
def store(node: RunningNode) -> Iterator[contextstore.Store]:
    with contextstore.Store(node.url) as store:
        yield store


@pytest.fixture
def chat(store: contextstore.Store) -> contextstore.Context:
    """A context that does not exist yet."""
    return store.context(f"chat-{next(_names)}")


@pytest.fixture(scope="session")
def installed_sdks() -> None:
    """The SDKs, and what the provider needs."""
    try:
        validators.install()
        PYTHON_SDKS.install()
    except subprocess.CalledProcessError as error:
        skip_outside_ci(f"the SDKs could not be installed from PyPI and npm: {error}")


@pytest.fixture
def provider(installed_sdks: None) -> Iterator[Provider]:
    """A strict provider of models, which must have had no reason to reject a request."""
    with running() as provider:
        yield provider
    assert not provider.refused
