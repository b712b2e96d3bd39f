"""Reduces what a read returns to what a visitor of a shared chat may see.

A visitor gets the active branch, as its owner's page shows it. Hidden, cleared and system messages
look as if they were erased, and of the metadata only the state of a turn remains.
"""

from dataclasses import replace
from typing import Any

import msgspec
from msgspec import UNSET

from context_node.service.service import Service
from context_node.state.api.marks import ENDING, OF_TURN, UNFINISHED
from context_node.state.api.views import ContextView, Frame, Page
from context_node.state.shard.derived import may_be_derived, named_sources
from context_windows.messages.parts import encode_json
from context_windows.window.items import SYSTEM_ROLES

FILE_USES_MAX = 100
"""How many of the newest messages with a file are searched for one that a visitor sees."""

_POSITION = frozenset({"seq", "parent", "role", "inserted_at", "revision"})
_FIELDS = _POSITION | {"id", "parts", "token_count", "open", "live", "erased", "file_key"}
_MARKS = frozenset({*OF_TURN, ENDING, UNFINISHED})
_ABOUT_CHAT = "title", "visibility"


def context_for_visitor(view: ContextView) -> ContextView:
    """Return a context's description without its owner, instructions and preview."""
    metadata = {name: view.metadata[name] for name in _ABOUT_CHAT if name in view.metadata}
    hidden: dict[str, Any] = {"preview": None, "instructions": UNSET, "tools": UNSET}
    return msgspec.structs.replace(view, metadata=metadata, own_settings={}, **hidden)


def page_for_visitor(page: Page) -> Page:
    """Return a page of the active branch as a visitor sees it."""
    messages = [encode_json(_message(msgspec.json.decode(body))) for body in page.messages]
    return replace(page, messages=messages, siblings={})


async def sees_file(service: Service, context_id: str, digest: bytes) -> bool:
    """Whether a visitor sees a message that has the file with this SHA-256 digest."""
    for seq in (await service.files.file_seqs(context_id, digest))[::-1][:FILE_USES_MAX]:
        page = page_for_visitor(await service.reads.page(context_id, seq, 1, False))
        if any(digest.hex().encode() in message for message in page.messages):
            return True
    return False


class VisitorEvents:
    """Filters the events of one stream in the format `parts`."""

    def __init__(self) -> None:
        self._is_withheld = False
        """Whether the visitor may not see the last message, which is the one that deltas change."""

    def filter(self, frame: Frame) -> Frame | None:
        """Return the event as a visitor gets it, or None."""
        if frame.event not in ("message", "delta"):
            return None if frame.event == "metadata" else frame
        data = msgspec.json.decode(frame.data)
        if frame.event == "message":
            data = _message(data)
            self._is_withheld = "erased" in data
        else:
            self._is_withheld |= any(change["path"] == ["hidden"] for change in data["changes"])
            self._is_withheld |= may_be_derived(frame.data)
            if self._is_withheld:
                return None
            data["changes"] = [*filter(None, map(_change, data["changes"]))]
        return replace(frame, data=encode_json(data))


def _message(stored: dict[str, Any]) -> dict[str, Any]:
    if stored.get("hidden") or stored["role"] in SYSTEM_ROLES:
        position = {name: value for name, value in stored.items() if name in _POSITION}
        return {**position, "parts": [], "metadata": {}, "token_count": 0, "erased": True}
    shown = {name: value for name, value in stored.items() if name in _FIELDS}
    return {
        **shown,
        "parts": [*map(_part, stored["parts"])],
        "metadata": _marks(stored["metadata"]),
    }


def _part(part: dict[str, Any]) -> dict[str, Any]:
    """The result of a history tool may quote the owner's other chats, or what was hidden since."""
    if not named_sources(encode_json({"parts": [part]}), ""):
        return part
    return {**part, "output": "[the result of a history tool]"}


def _change(change: dict[str, Any]) -> dict[str, Any] | None:
    match change["path"]:
        case ["metadata"]:
            return {**change, "value": _marks(change["value"])}
        case ["metadata", name, *_]:
            return change if name in _MARKS else None
        case [name, *_] if name in _FIELDS:
            return change
    return None


def _marks(metadata: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in metadata.items() if name in _MARKS}
