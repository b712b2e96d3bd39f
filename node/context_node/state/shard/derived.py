"""Traces copied text to its source, so that erasing a message erases its copies too.

Text is copied when a model searches the chat history with a tool, or remembers a fact about the
user. Each copy cites its sources by context id and seq, and `named_sources` extracts these
citations when the copy is appended.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

from context_node.state.api.searches import Source
from context_node.state.messages.texts import text_spans
from context_node.state.shard.sharing import is_profile
from context_windows.messages.parts import CALL_AND_RESULT, RESULT
from context_windows.window.ranges import Range, merged

MADE_FROM: Final = "made_from"
"""The metadata key that lists the chat messages from which a fact about a user was learned."""

_EARLIER: Final = "earlier_sources"
"""A legacy metadata key on facts remembered about a user, written by release 0.1.

It lists the source messages of a fact's earlier versions. We still read it, because erasing any of
those messages must erase the fact.
"""

RANGES_MAX: Final = 64
"""The maximum length of a context's list of messages that quote other messages, counted in seq
ranges. Erasure uses the list to find copies of the erased text. When it is full, its two oldest
ranges are merged."""

INLINE_BYTES_MAX: Final = 64 << 10
"""The size above which a message is given to `named_sources` in a thread."""

_FIELD: Final = b'"%b":' % MADE_FROM.encode()
_SIGN: Final = "[history: "
_NAMED: Final = re.compile(
    r"^(?:\[history: )?#([1-9]\d{0,11}) [a-z_]+(?:, [\d-]{10})?"
    r"(?:, other conversation ([\w.:~@-]+?))?(?:: |, characters |\])",
    re.MULTILINE,
)
_DEPTH_MAX: Final = 6


class DerivedMessages(msgspec.Struct, frozen=True, array_like=True):
    """Tracks the messages of a chat that may contain text copied from other messages, such as a
    search tool's results. Erasing a message must also erase its copies, and this narrows down where
    to look."""

    ranges: tuple[Range, ...] = ()
    has_others: bool = False
    """Whether this chat may contain text copied from other chats, such as search results."""
    is_recorded: bool = False
    """Whether each of these messages has a record of its sources, as it does from revision 7 on."""

    def with_message(
        self, seq: int, body: bytes, sources: Sequence[tuple[str, int]] | None
    ) -> DerivedMessages:
        """Add a message. `sources` is its record, if it has one."""
        first, *rest = merged([*self.ranges, (seq, seq)])
        if len(rest) >= RANGES_MAX:
            first = first[0], rest.pop(0)[1]
        if sources is None:
            names_other = _FIELD in body or b", other conversation " in body
        else:
            names_other = any(context_id for context_id, _ in sources)
        is_recorded = sources is not None and (self.is_recorded or not self.ranges)
        return DerivedMessages((first, *rest), self.has_others or names_other, is_recorded)


def may_be_derived(body: bytes) -> bool:
    """Quickly check whether a message's JSON might contain text copied from other messages. An
    example is the result of a tool that searches the chat's history. False positives are
    possible."""
    return b"[history: " in body or _FIELD in body


def named_sources(body: bytes, own_id: str) -> set[Source]:
    """Return the `(context id, seq)` of each message that the message `body` draws on. For example,
    a search tool's result draws on the messages that it found.

    `body` is JSON, and `own_id` is the id of its context.
    """
    if not may_be_derived(body):
        return set()
    message = msgspec.json.decode(body)
    if is_profile(own_id):
        return {*entry_sources(message)}
    found = set[Source]()
    for span in text_spans(message["parts"], (RESULT, CALL_AND_RESULT)):
        for text in _results(span.piece.value, 0) if span.kind == RESULT else ():
            named = _NAMED.findall(text)[: 1 if text.startswith(f"{_SIGN}#") else None]
            found.update([Source(other or own_id, int(seq)) for seq, other in named])
    return found


def is_lost(source: Source, erased: Collection[int], own_id: str) -> bool:
    """Return whether a message must be erased because the text that it was based on has been
    erased. For example, a search tool's result is based on the messages that it quotes.

    Args:
        source: The original message.
        erased: The seqs erased from the original's context. 0 stands for all of them.
        own_id: The id of the dependent message's context.
    """
    # A fact in a profile may come from any message up to its source.
    if is_profile(own_id):
        return any(seq <= source.seq for seq in erased)
    return 0 in erased or source.seq in erased


def entry_sources(entry: Mapping[str, Any]) -> list[Source]:
    """Return where a fact about a user was learned, as the newest source message in each chat.
    `entry` is the stored fact, as decoded JSON."""
    found = list[Source]()
    for field in _EARLIER, MADE_FROM:
        with suppress(msgspec.ValidationError):  # An app has written something else there.
            found += msgspec.convert(entry["metadata"].get(field, ()), list[Source])
    return latest_sources(found)


def latest_sources(sources: Iterable[Source]) -> list[Source]:
    """Given (context id, seq) references to messages, return only the newest one for each
    context."""
    seqs: dict[str, int] = {}
    for each in sources:
        seqs[each.context_id] = max(each.seq, seqs.get(each.context_id, 0))
    return [Source(context_id, seq) for context_id, seq in seqs.items()]


def _results(value: Any, depth: int) -> Iterator[str]:
    """Yield the excerpts of old messages that a tool's output (`value`) contains.

    Context Store offers tools with which a model can search the chat history. An SDK may wrap their
    output in objects or JSON strings, so these are unpacked recursively.
    """
    if isinstance(value, str) and value.startswith(_SIGN):
        yield value
    elif isinstance(value, str) and _SIGN in value and depth < _DEPTH_MAX:
        with suppress(msgspec.DecodeError, RecursionError):
            yield from _results(msgspec.json.decode(value), depth + 1)
    elif isinstance(value, dict | list) and depth < _DEPTH_MAX:
        for each in value.values() if isinstance(value, dict) else value:
            yield from _results(each, depth + 1)
