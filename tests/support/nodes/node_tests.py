"""Runs a test that is a coroutine, and during it the node of its fixture `node`."""

import pytest

from support.machine import coroutines
from support.nodes.running_nodes import NodeLife


def call_with_node(pyfuncitem: pytest.Function) -> bool | None:
    """For the hook `pytest_pyfunc_call`."""
    test, node = pyfuncitem.obj, pyfuncitem.funcargs.get("node")

    async def with_node(**arguments: object) -> None:
        assert isinstance(node, NodeLife)
        await node.start()
        try:
            await test(**arguments)
        finally:
            await node.stop()

    if isinstance(node, NodeLife):
        pyfuncitem.obj = with_node
    return coroutines.pytest_pyfunc_call(pyfuncitem)
