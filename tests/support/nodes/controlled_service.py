"""The service of a real node, for tests that control what happens behind the HTTP server."""

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import is_dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from context_node.server.node import Node
from context_node.server.options import NodeOptions
from support.nodes.running_nodes import NodeLife


class ControlledService:
    """Has every group of `Service` while it is `running`. Each operation awaits `before` first,
    so that a test can delay it or make it fail. `options` are fields of `NodeOptions`."""

    node: Node

    def __init__(self, **options: Any) -> None:
        self.before: Callable[[], Awaitable[None]] | None = None
        self._options = options

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the node on an empty data directory."""
        with TemporaryDirectory() as folder:
            life = await NodeLife(
                NodeOptions(data_dir=Path(folder), shards=1, **self._options)
            ).start()
            self.node = life.node
            try:
                yield
            finally:
                await life.stop()

    def __getattr__(self, name: str) -> Any:
        member = getattr(self.node.service, name)
        return _ControlledGroup(self, member) if is_dataclass(member) else member


class _ControlledGroup:
    def __init__(self, service: ControlledService, group: object) -> None:
        self._service, self._group = service, group

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._group, name)

        async def controlled(*args: Any, **kwargs: Any) -> Any:
            if self._service.before is not None:
                await self._service.before()
            return await method(*args, **kwargs)

        return controlled if inspect.iscoroutinefunction(method) else method
