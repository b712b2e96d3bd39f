"""A node, with whose windows the tests compare those of the library."""

from collections.abc import Iterator

import pytest

from contextstore import Store
from support.nodes.processes import RunningNode, running_node


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    with running_node(tmp_path_factory.mktemp("node"), "--shards", "2") as node:
        yield node


@pytest.fixture(scope="module")
def store(node: RunningNode) -> Iterator[Store]:
    with Store(node.url) as store:
        yield store
