"""The service of a real node, for tests that control what happens behind the HTTP server."""

import inspect
from collections.abc import Awaitable, Callable
from dataclasses import is_dataclass
from typing import Any

from context_node.server.node import Node


class ControlledService:
    """Has every group of `Service` inside `http_api`. Each operation awaits `before` first,
    so that a test can delay it or make it fail. `options` are fields of `NodeOptions`."""

    node: Node

    def __init__(self, **options: Any) -> None:
        self.before: Callable[[], Awaitable[None]] | None = None
        self.options = options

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
