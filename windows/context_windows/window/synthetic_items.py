"""The window items that are not messages of the history.

These are summaries, markers for missing tool results, blocks of recalled messages, and the list of
identifiers and notes.
"""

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
"""References to messages of other contexts: pairs of a context id and ascending sequence
numbers."""

MARKER_TOKENS = 64
"""The tokens of the placeholder for a missing tool result, including the overhead of a message.
Measured with the same call ids as `PLACEHOLDER_TOKENS`, it costs at most 54 + 4."""

_json = msgspec.json.Encoder()


@final
class SummaryItem(Item, frozen=True):
    """A summary, or any other message that replaces the messages from `seq` to `to_seq` in a
    window."""

    kind: ClassVar[int] = 1

    origin: tuple[int, int]
    """The context's version at which the summary was inserted, and the summary's position among the
    messages that were inserted together."""


@final
class MarkerItem(Item, frozen=True):
    """A placeholder for a tool result that never arrived. Its `seq` is the sequence number of the
    message with the call."""

    kind: ClassVar[int] = 2

    call_id: str


@final
class RecalledItem(Item, frozen=True):
    """A block: a user message that quotes earlier messages which a search has recalled.

    Its `seq` is the sequence number of the question that follows it. A block with the user's
    profile serves all questions, so its `seq` is 0. See also the module `blocks`.
    """

    kind: ClassVar[int] = 3

    quoted: tuple[tuple[int, int], ...]
    """The quoted messages of this context, as ascending ranges of sequence numbers."""
    origin: tuple[int, int]
    """The context's version at which the block was added, and then 1 for a user's profile or 0 for
    any other block."""
    sources: Sources
    """The quoted messages of other contexts."""

    def is_profile(self) -> bool:
        return not self.seq

    def is_question(self) -> bool:
        return True


@final
class ListItem(Item, frozen=True):
    """The user message that lists the identifiers and notes kept from removed messages.

    The list has no sequence number, and its tokens count with the system and pinned messages. The
    module `list_entries` shows its text.
    """

    kind: ClassVar[int] = 4

    entries: tuple[ListEntry, ...]


def own_body(role: str, part: Mapping[str, Any], metadata: Mapping[str, Any], tokens: int) -> bytes:
    """Encode the JSON of a one-part message that the store generates. Its `seq` is null."""
    return _json.encode(
        {"seq": None, "role": role, "parts": [part], "metadata": metadata, "token_count": tokens}
    )


def marker_item(call_seq: int, call_id: str) -> MarkerItem:
    """Create the placeholder for the missing result of the tool call `call_id` in message
    `call_seq`. Providers reject a call without a result (W2)."""
    part = marker_part(call_id)
    info = PartInfo(RESULT, part["type"], MARKER_TOKENS - MESSAGE_OVERHEAD_TOKENS, call_id)
    body = own_body("tool", part, {"marker": True}, MARKER_TOKENS)
    return MarkerItem(
        call_seq, call_seq, "tool", body, MARKER_TOKENS, (info,),
        is_plain=False, in_prefix_itself=False, file_weight=0, call_id=call_id,
    )  # fmt: skip


def list_item(entries: tuple[ListEntry, ...]) -> ListItem:
    """Create the window item that lists these identifiers and notes."""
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
    """Return the identifiers and notes that a window lists, or an empty list if it has none."""
    return [entry for item in items if type(item) is ListItem for entry in item.entries]


def summary_item(
    covers: tuple[int, int],
    prepared_fields: bytes,
    role: str,
    tokens: int,
    parts: tuple[PartInfo, ...],
    origin: tuple[int, int],
) -> SummaryItem:
    """Create a summary that replaces the inclusive range of messages `covers`, or no message for
    (0, 0).

    `prepared_fields` is the rest of the summary's JSON object, with the closing brace. `origin` is
    the context's new version and the summary's position among the messages that are inserted
    together.
    """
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
    """Create a summary item from its complete JSON, such as when a stored window is loaded."""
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
    """Create the item for a block of recalled messages from its complete JSON. `seq` is the
    sequence number of the question that follows the block."""
    parts = (PartInfo(TEXT, "text", max(0, tokens - MESSAGE_OVERHEAD_TOKENS)),)
    return RecalledItem(
        seq, seq, "user", body, tokens, parts,
        is_plain=True, in_prefix_itself=False, file_weight=0,
        origin=origin, quoted=quoted, sources=sources,
    )  # fmt: skip


def recounted_summary(item: SummaryItem | RecalledItem, counts: tuple[int, ...]) -> Item:
    """Return a copy of a summary or a block of recalled messages, with new token counts for its
    parts."""
    tokens = MESSAGE_OVERHEAD_TOKENS + sum(counts) if any(counts) else 0
    body = _json.encode({**msgspec.json.decode(item.body), "token_count": tokens})
    if type(item) is RecalledItem:
        return stored_block(item.seq, body, tokens, item.quoted, item.origin, item.sources)
    return stored_summary(
        (item.seq, item.to_seq), body, item.role, tokens, recounted(item.parts, counts), item.origin
    )
