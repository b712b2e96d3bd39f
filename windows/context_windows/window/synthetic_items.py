"""The items of a window that are not messages of the history: summaries, markers for missing
results, blocks of recalled messages, and the list of identifiers and notes."""

from collections.abc import Iterable, Mapping
from typing import Any, ClassVar, final

import msgspec

from context_windows.messages.parts import RESULT, TEXT, PartInfo, marker_part
from context_windows.window.items import (
    MESSAGE_OVERHEAD_TOKENS,
    SYSTEM_ROLES,
    Item,
    are_plain,
    recounted,
    weigh_files,
)
from context_windows.window.list_entries import ListEntry, list_text, list_tokens

Sources = tuple[tuple[str, tuple[int, ...]], ...]
"""The ids of other contexts, each with ascending seqs of its messages."""

MARKER_TOKENS = 64
"""The cost of a marker with its message overhead (measured with the same ids: at most
54 + 4)."""

_json = msgspec.json.Encoder()


@final
class SummaryItem(Item, frozen=True):
    """An item that a rewrite put in place of the messages from `seq` to `to_seq`."""

    kind: ClassVar[int] = 1

    origin: tuple[int, int]
    """The version of its rewrite, and its position in the replacement."""


@final
class MarkerItem(Item, frozen=True):
    """The replacement for a result that never came. It belongs to the message with the call."""

    kind: ClassVar[int] = 2

    call_id: str


@final
class RecalledItem(Item, frozen=True):
    """A block that quotes earlier messages; see `blocks`. It belongs to the question that follows
    it. A block with the user's profile serves all questions, so its `seq` is 0."""

    kind: ClassVar[int] = 3

    quoted: tuple[tuple[int, int], ...]
    """The messages that it quotes from its own context, as ascending ranges."""
    origin: tuple[int, int]
    """The version of its append, and 1 for a profile or else 0."""
    sources: Sources
    """The messages that it quotes from other contexts."""

    def is_profile(self) -> bool:
        return not self.seq

    def is_question(self) -> bool:
        return True


@final
class ListItem(Item, frozen=True):
    """The list of what remains of messages that have left; see `list_entries`. It belongs to no
    message, and counts with the pinned prefix."""

    kind: ClassVar[int] = 4

    entries: tuple[ListEntry, ...]


def own_body(role: str, part: Mapping[str, Any], metadata: Mapping[str, Any], tokens: int) -> bytes:
    """The JSON of an item that the store has written itself. It has no seq."""
    return _json.encode(
        {"seq": None, "role": role, "parts": [part], "metadata": metadata, "token_count": tokens}
    )


def marker_item(call_seq: int, call_id: str) -> MarkerItem:
    """The replacement for the missing result of the call `call_id` in message `call_seq`. Providers
    refuse a call without a result (W2)."""
    part = marker_part(call_id)
    info = PartInfo(RESULT, part["type"], MARKER_TOKENS - MESSAGE_OVERHEAD_TOKENS, call_id)
    body = own_body("tool", part, {"marker": True}, MARKER_TOKENS)
    return MarkerItem(
        call_seq, call_seq, "tool", body, MARKER_TOKENS, (info,),
        is_plain=False, in_prefix_itself=False, file_weight=0, call_id=call_id,
    )  # fmt: skip


def list_item(entries: tuple[ListEntry, ...]) -> ListItem:
    """The item with these entries."""
    kinds = {"notes" if each.is_note else "identifiers" for each in entries if each.is_shown}
    text, tokens = list_text(entries), list_tokens(entries)
    metadata = dict.fromkeys(sorted(kinds), True)
    body = own_body("user", {"type": "text", "text": text}, metadata, tokens)
    parts = (PartInfo(TEXT, "text", tokens - MESSAGE_OVERHEAD_TOKENS),)
    return ListItem(
        0, 0, "user", body, tokens, parts,
        is_plain=True, in_prefix_itself=True, file_weight=0, entries=entries,
    )  # fmt: skip


def list_entries(items: Iterable[Item]) -> list[ListEntry]:
    """The entries of the list among these items; none if there is no list."""
    return [entry for item in items if type(item) is ListItem for entry in item.entries]


def summary_item(
    covers: tuple[int, int],
    prepared_fields: bytes,
    role: str,
    tokens: int,
    parts: tuple[PartInfo, ...],
    origin: tuple[int, int],
) -> SummaryItem:
    """An item that a rewrite puts in place of the messages `covers` (inclusive; (0, 0) for none).
    `origin` is the version of the rewrite and the position in the replacement."""
    body = b'{"seq":null,"covers":[%d,%d],%b}' % (*covers, prepared_fields)
    return stored_summary(covers, body, role, tokens, parts, origin)


def stored_summary(
    covers: tuple[int, int],
    body: bytes,
    role: str,
    tokens: int,
    parts: tuple[PartInfo, ...],
    origin: tuple[int, int],
) -> SummaryItem:
    """The item for a summary in a record."""
    return SummaryItem(
        *covers, role, body, tokens, parts,
        is_plain=are_plain(parts), in_prefix_itself=role in SYSTEM_ROLES,
        file_weight=weigh_files(body), origin=origin,
    )  # fmt: skip


def stored_block(
    seq: int,
    body: bytes,
    tokens: int,
    quoted: tuple[tuple[int, int], ...],
    origin: tuple[int, int],
    sources: Sources,
) -> RecalledItem:
    """The item for the block of the question `seq`."""
    parts = (PartInfo(TEXT, "text", max(0, tokens - MESSAGE_OVERHEAD_TOKENS)),)
    return RecalledItem(
        seq, seq, "user", body, tokens, parts,
        is_plain=True, in_prefix_itself=False, file_weight=0,
        origin=origin, quoted=quoted, sources=sources,
    )  # fmt: skip


def recounted_summary(item: SummaryItem | RecalledItem, counts: tuple[int, ...]) -> Item:
    """A summary or a block with new part costs."""
    tokens = MESSAGE_OVERHEAD_TOKENS + sum(counts) if any(counts) else 0
    body = _json.encode({**msgspec.json.decode(item.body), "token_count": tokens})
    if type(item) is RecalledItem:
        return stored_block(item.seq, body, tokens, item.quoted, item.origin, item.sources)
    return stored_summary(
        (item.seq, item.to_seq), body, item.role, tokens, recounted(item.parts, counts), item.origin
    )
