"""Reduces what a read returns to what the people in a chat may see.

| reader | lacks |
| --- | --- |
| the owner | the messages that are not for pages, and why an answer has failed inside the app |
| a member | also the results of history tools, which may quote the owner's other chats |
| a visitor | also other branches, hidden and cleared messages, and the app's metadata |

Nobody gets another person's rating. A message that a reader lacks is left out, or looks as if it
were erased where its place matters.
"""

from dataclasses import replace
from typing import Any, NamedTuple

import msgspec
from msgspec import UNSET

from context_node.service.service import Service
from context_node.state.api import ratings
from context_node.state.api.marks import CAUSE, ENDING, MARKS, OF_TURN, UNFINISHED
from context_node.state.api.requests import Shown
from context_node.state.api.views import ContextView, Frame, Page, Role
from context_node.state.shard.derived import may_be_derived, named_sources
from context_node.state.shard.titles import TYPED, title_of
from context_windows.formats import with_metadata
from context_windows.formats.senders import SENT_BY, sender_of
from context_windows.messages.audience import AUDIENCE, WITHDRAWN, audience_of, is_for_page
from context_windows.messages.parts import MODEL_OUTPUT, encode_json

Json = dict[str, Any]

FILE_USES_MAX = 100
"""How many of the newest messages with a file are searched for one that a reader sees."""

_POSITION = frozenset({"seq", "parent", "role", "inserted_at", "revision"})
_CONTENT = frozenset({"id", "parts", "metadata", "token_count", "file_key"})
_FIELDS = _POSITION | _CONTENT | {"open", "live", "erased"}
_MARKS = frozenset({*OF_TURN, ENDING, UNFINISHED})
_ABOUT_CHAT = "title", "visibility"
_SIGNS = [b'"%b"' % each.encode() for each in ("system", "developer", AUDIENCE, CAUSE, WITHDRAWN)]
_RATING_SIGN = b'"%b"' % ratings.RATING.encode()


class Reader(NamedTuple):
    """A person who reads a chat."""

    role: Role
    rater: str = ""
    """See `Call.rater`."""


def context_for_visitor(view: ContextView) -> ContextView:
    """Return a context's description without its people, instructions and preview."""
    metadata = {name: view.metadata[name] for name in _ABOUT_CHAT if name in view.metadata}
    private = "instructions", "tools", "members", "ancestry", "preview_seq", "suggested_title_seq"
    hidden: Json = dict.fromkeys(private, UNSET)
    view = msgspec.structs.replace(view, title=title_for("visitor", view), preview=None)
    return msgspec.structs.replace(view, metadata=metadata, own_settings={}, **hidden)


def title_for(role: Role | None, view: ContextView) -> str | None:
    """Return the chat's title for this reader. A visitor never gets the preview, nor a title that
    was generated from a question that they may not see."""
    if role != "visitor":
        return title_of(view.metadata, view.preview)
    is_shown = (view.preview_seq or 0) > (view.cleared_seq or 0)
    if is_shown and view.preview_seq == view.suggested_title_seq:
        return title_of(view.metadata)
    return title_of({TYPED: view.metadata.get(TYPED)})


def message_for(reader: Reader, body: bytes) -> bytes | None:
    """Return a stored message as this reader sees it, or None."""
    if _is_plain(reader, body):
        return body
    shown = _shown(reader, msgspec.json.decode(body))
    return None if shown is None else encode_json(shown)


def page_for(reader: Reader, page: Page, for_ui: bool = False) -> Page:
    """Return a page as this reader sees it. With `for_ui`, the node makes UI messages of it, so
    each message keeps its place, and a withdrawn answer its reason."""
    if for_ui or reader.role == "visitor":
        messages = [
            message_for(reader, body) or _withdrawal_for(reader, body) or tombstone(body)
            for body in page.messages
        ]
    else:
        messages = [shown for body in page.messages if (shown := message_for(reader, body))]
    return replace(
        page, messages=messages, siblings={} if reader.role == "visitor" else page.siblings
    )


def without_note(body: bytes) -> bytes:
    """Return a message for its owner's export, which has all that the model has read."""
    body = with_own_rating(body)
    if AUDIENCE.encode() not in body:
        return body
    stored = msgspec.json.decode(body)
    return tombstone(body) if audience_of(stored["role"], stored["metadata"]) == "none" else body


def with_own_rating(body: bytes, rater: str = "") -> bytes:
    """Return a stored message with no rating but this person's."""
    if not _may_have_others_rating(rater, body):
        return body
    stored = msgspec.json.decode(body)
    own = ratings.seen_by(stored["metadata"], rater)
    return body if own == stored["metadata"] else encode_json(with_metadata(stored, own))


def tombstone(body: bytes) -> bytes:
    position = {name: at for name, at in msgspec.json.decode(body).items() if name in _POSITION}
    return encode_json({**position, "parts": [], "metadata": {}, "token_count": 0, "erased": True})


async def sees_file(service: Service, role: Role, context_id: str, digest: bytes) -> bool:
    """Whether this reader sees a message that has the file with this SHA-256 digest."""
    branch: Shown = "active" if role == "visitor" else "all"
    for seq in (await service.files.file_seqs(context_id, digest))[::-1][:FILE_USES_MAX]:
        page = page_for(
            Reader(role), await service.reads.page(context_id, seq, 1, False, branch=branch)
        )
        if any(digest.hex().encode() in message for message in page.messages):
            return True
    return False


class ReaderEvents:
    """Filters the events of one stream."""

    def __init__(self) -> None:
        self._is_withheld = False
        """Whether the reader may not see the last message, which is the one that deltas change."""

    def filter(self, reader: Reader, frame: Frame) -> Frame | None:
        """Return the event as this reader gets it, or None."""
        if frame.event == "message":
            shown = message_for(reader, frame.data)
            self._is_withheld = shown is None
            return replace(frame, data=shown or tombstone(frame.data))
        if frame.event == "metadata":
            return _patch_for(reader, frame)
        if frame.event != "delta":
            return frame
        if self._is_withheld or _is_plain(reader, frame.data):
            return None if self._is_withheld else frame
        data = msgspec.json.decode(frame.data)
        is_hidden = any(change["path"] == ["hidden"] for change in data["changes"])
        self._is_withheld = reader.role == "visitor" and (is_hidden or may_be_derived(frame.data))
        data["changes"] = [at for each in data["changes"] if (at := _change(reader, each))]
        # `replace` would keep the unfiltered text of a `TextDelta`.
        return None if self._is_withheld else Frame("delta", frame.seq, encode_json(data))


class AnswerEvents(ReaderEvents):
    """Filters the events from which the node makes an answer's chunks. The marks of a withdrawn
    answer pass, because the chunks have to end with its reason."""

    def filter(self, reader: Reader, frame: Frame) -> Frame | None:
        shown = super().filter(reader, frame)
        if frame.event in ("message", "metadata") and (
            marks := _withdrawal_for(reader, frame.data)
        ):
            return replace(frame, data=marks)
        return shown


def _withdrawal_for(reader: Reader, json: bytes) -> bytes | None:
    """Return a withdrawn answer's message with only its marks, from which the node takes the reason
    for a page. None for any other message, and for a visitor. No reader may get this as it is."""
    if reader.role == "visitor" or WITHDRAWN.encode() not in json:
        return None
    data = msgspec.json.decode(json)
    role, metadata = data.get("role", ""), data["metadata"]
    is_withdrawn = role != "user" and type(metadata.get(WITHDRAWN)) is str
    if not is_withdrawn or audience_of(role, metadata) not in ("both", "page"):
        return None
    marks = {name: value for name, value in metadata.items() if name in MARKS}
    return encode_json(data | {"parts": [], "metadata": marks})


def _is_plain(reader: Reader, json: bytes) -> bool:
    """A quick test, which spares most messages their decoding."""
    if reader.role == "visitor" or (reader.role == "member" and may_be_derived(json)):
        return False
    return not (any(sign in json for sign in _SIGNS) or _may_have_others_rating(reader.rater, json))


def _may_have_others_rating(rater: str, json: bytes) -> bool:
    return ratings.SIGN in json or (bool(rater) and _RATING_SIGN in json)


def _shown(reader: Reader, stored: Json) -> Json | None:
    if not is_for_page(stored) or (reader.role == "visitor" and stored.get("hidden")):
        return None
    metadata = _metadata(reader, stored["metadata"])
    if reader.role != "visitor" and metadata != stored["metadata"]:
        stored = dict(with_metadata(stored, metadata))  # The `source` of a UI message has it too.
    shown = stored | {"metadata": metadata}
    if reader.role != "owner":
        shown["parts"] = [*map(_part, stored["parts"])]
    if reader.role == "visitor":
        shown["metadata"] |= {SENT_BY: {"name": name}} if (name := sender_of(stored).name) else {}
        return {name: value for name, value in shown.items() if name in _FIELDS}
    return shown


def _part(part: Json) -> Json:
    """The result of a history tool may quote the owner's other chats, or what was hidden since."""
    if not named_sources(encode_json({"parts": [part]}), ""):
        return part
    kept = {name: value for name, value in part.items() if name != MODEL_OUTPUT}
    return {**kept, "output": "[the result of a history tool]"}


def _patch_for(reader: Reader, frame: Frame) -> Frame | None:
    data = msgspec.json.decode(frame.data)
    if reader.role == "visitor" or not is_for_page({"role": "", **data}):
        return None
    return replace(
        frame, data=encode_json(data | {"metadata": _metadata(reader, data["metadata"])})
    )


def _change(reader: Reader, change: Json) -> Json | None:
    match change["path"]:
        case ["metadata"]:
            return {**change, "value": _metadata(reader, change["value"])}
        case ["metadata", name, *inner]:
            names = [*_metadata(reader, {name: None})]
            return {**change, "path": ["metadata", *names, *inner]} if names else None
        case ["source", *_] if CAUSE.encode() in encode_json(change):
            return None
        case ["source", *_] if _may_have_others_rating(reader.rater, encode_json(change)):
            return None
        case ["parts", *inner] if reader.role == "member" and may_be_derived(encode_json(change)):
            return _derived_change(change, len(inner))
        case [name, *_] if name in _FIELDS or reader.role != "visitor":
            return change
    return None


def _derived_change(change: Json, depth: int) -> Json:
    if depth == 0:
        return {**change, "value": [*map(_part, change["value"])]}
    if depth == 1:
        return {**change, "value": _part(change["value"])}
    return {"path": change["path"], "value": "[the result of a history tool]"}


def _metadata(reader: Reader, metadata: Json) -> Json:
    if reader.role == "visitor":
        return {name: value for name, value in metadata.items() if name in _MARKS}
    own = ratings.seen_by(metadata, reader.rater)
    return {name: value for name, value in own.items() if name != CAUSE}
