"""Lets the nodes of a test measure their disks, and gives them disks of any size."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from context_node.storage.disk import DiskAccess, Space
from support.nodes.in_process import NodeLife


class FilledDisk(DiskAccess):
    """A real disk that reports another amount of free space, of 100 GiB."""

    def __init__(self, free_bytes: int = 50 << 30) -> None:
        self.free_bytes = free_bytes

    def space(self, directory: str) -> Space | None:
        return Space(self.free_bytes, 100 << 30)


@contextmanager
def watched(*nodes: NodeLife) -> Iterator[None]:
    """Measure on these nodes, as their processes do."""
    tasks = [asyncio.ensure_future(one.node.health.run(one.node.conditions)) for one in nodes]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
