"""Writes and reads through the service of a node, without HTTP."""

import itertools
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from context_node.service.service import Service
from context_node.state.api.errors import ContextNotFound
from context_node.state.api.requests import Append, ListContexts, ReadWindow
from context_node.state.api.results import Appended
from context_windows.preparation.new_messages import NewMessage

_texts = itertools.count(1)


def message(text: str | None = None, role: str = "user", **more: Any) -> NewMessage:
    """A message of one text part."""
    return NewMessage(
        role,
        [{"type": "text", "text": text if text is not None else f"message number {next(_texts)}"}],
        **more,
    )


async def append(service: Service, context_id: str, *texts: str, **more: Any) -> Appended:
    """Append one message per text, as one batch. Creates the context if it does not exist."""
    messages = [message(text) for text in texts or (None,)]
    return await service.appends.append(
        context_id, Append(messages, **{"create": True, "batch": len(messages) > 1, **more})
    )


async def history(service: Service, context_id: str, limit: int = 1000) -> list[dict[str, Any]]:
    """All messages of a context, parsed. `limit` is the page size."""
    found: list[dict[str, Any]] = []
    start: int | None = 1
    while start is not None:
        page = await service.reads.page(context_id, start, limit, False)
        found += [msgspec.json.decode(body) for body in page.messages]
        start = page.next_seq
    return found


def message_texts(messages: Iterable[Mapping[str, Any]]) -> list[str]:
    return [one["parts"][0]["text"] for one in messages]


async def list_ids(service: Service, limit: int = 1000, **request: Any) -> list[str]:
    """The ids of all listed contexts. `limit` is the page size."""
    found: list[str] = []
    cursor: str | None = None
    while True:
        views, cursor = await service.lists.list_contexts(
            ListContexts(limit=limit, cursor=cursor, **request)
        )
        found += [view.id for view in views]
        if cursor is None:
            return found


async def everything(service: Service, ids: Iterable[str] | None = None) -> dict[str, Any]:
    """Everything that readers can see of these contexts, by default of all: view, windows, pages,
    tail and export."""
    seen: dict[str, Any] = {}
    for context_id in await list_ids(service, status="any") if ids is None else ids:
        try:
            view = await service.reads.get_context(context_id)
        except ContextNotFound:
            seen[context_id] = None
            continue
        window = await service.windows.window(context_id, ReadWindow())
        small = await service.windows.window(
            context_id, ReadWindow(budget_tokens=max(1, view.used_tokens // 2))
        )
        pages = [
            (await service.reads.page(context_id, start, 7, start < 0)) for start in (1, 5, -1)
        ]
        tail = await service.reads.tail(context_id, 2, 5)
        export = b"".join([chunk async for chunk in service.reads.export(context_id)])
        seen[context_id] = (view, window, small, pages, tail, export)
    return seen
