"""Finds the messages that copy text from other messages, so that erasing the original erases the
copies too (H8).

There are two kinds: the results of the tools with which a model looks up old messages, and the
facts remembered about a user. Both name their sources:

    named_sources(body, "chat-2")    # {Source("chat-2", 3), Source("chat-1", 12)}
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec

from context_node.state.api.searches import Source
from context_node.state.messages.texts import passages
from context_node.state.shard.sharing import is_profile
from context_windows.messages.parts import CALL_AND_RESULT, RESULT
from context_windows.window.ranges import Range, merged

MADE_FROM: Final = "made_from"
"""The metadata field in which a fact in a user's profile lists its source messages."""

_EARLIER: Final = "earlier_sources"
"""The metadata field in which release 0.1 listed the source messages of a remembered fact's earlier
versions. It is still read, so that erasures find such facts."""

RANGES_MAX: Final = 64
"""The maximum number of seq ranges in which a context tracks its messages that copy text from other
messages. Beyond it, the two oldest ranges are merged."""

_FIELD: Final = b'"%b":' % MADE_FROM.encode()
_SIGN: Final = "[history: "
_NAMED: Final = re.compile(
    r"^(?:\[history: )?#([1-9]\d{0,11}) [a-z_]+(?:, [\d-]{10})?"
    r"(?:, other conversation ([\w.:~@-]+?))?(?:: |, characters |\])",
    re.MULTILINE,
)
_DEPTH_MAX: Final = 6


class DerivedMessages(msgspec.Struct, frozen=True, array_like=True):
    """The seq ranges in which a context may have messages that copy text from other messages."""

    ranges: tuple[Range, ...] = ()
    has_others: bool = False
    """Whether any of these messages may have copied its text from another context."""

    def with_message(self, seq: int, body: bytes) -> "DerivedMessages":
        first, *rest = merged([*self.ranges, (seq, seq)])
        if len(rest) >= RANGES_MAX:
            first = first[0], rest.pop(0)[1]
        names_other = _FIELD in body or b", other conversation " in body
        return DerivedMessages((first, *rest), self.has_others or names_other)


def may_be_derived(body: bytes) -> bool:
    """Check, without parsing, whether a message may contain text from other messages. False
    positives are possible."""
    return b"[history: " in body or _FIELD in body


def named_sources(body: bytes, own_id: str) -> set[Source]:
    """Return the messages from which a message took its text, if it is a remembered fact or the
    result of a tool that looks up old messages. `own_id` is the id of the message's own context."""
    if not may_be_derived(body):
        return set()
    message = msgspec.json.decode(body)
    if is_profile(own_id):
        return {*entry_sources(message)}
    found = set[Source]()
    for passage in passages(message["parts"], (RESULT, CALL_AND_RESULT)):
        for text in _results(passage.piece.value, 0) if passage.kind == RESULT else ():
            named = _NAMED.findall(text)[: 1 if text.startswith(f"{_SIGN}#") else None]
            found.update([Source(other or own_id, int(seq)) for seq, other in named])
    return found


def is_lost(source: Source, erased: Collection[int], own_id: str) -> bool:
    """Return whether a message in context `own_id`, which took its text from `source`, must be
    erased too. `erased` has the seqs that were erased in the source's context, where 0 means
    all."""
    # A fact in a profile may come from any message up to its source.
    if is_profile(own_id):
        return any(seq <= source.seq for seq in erased)
    return 0 in erased or source.seq in erased


def entry_sources(entry: Mapping[str, Any]) -> list[Source]:
    """Return the source messages of a fact in a user's profile."""
    found = list[Source]()
    for field in _EARLIER, MADE_FROM:
        with suppress(msgspec.ValidationError):  # An app has written something else there.
            found += msgspec.convert(entry["metadata"].get(field, ()), list[Source])
    return latest_sources(found)


def latest_sources(sources: Iterable[Source]) -> list[Source]:
    """Reduce a list of source messages to the newest one of each context."""
    seqs: dict[str, int] = {}
    for each in sources:
        seqs[each.context_id] = max(each.seq, seqs.get(each.context_id, 0))
    return [Source(context_id, seq) for context_id, seq in seqs.items()]


def _results(value: Any, depth: int) -> Iterator[str]:
    """Yield the strings in a tool's output that quote old messages, which begin with "[history: ".
    Nested objects and JSON strings are searched too, because SDKs wrap outputs."""
    if isinstance(value, str) and value.startswith(_SIGN):
        yield value
    elif isinstance(value, str) and _SIGN in value and depth < _DEPTH_MAX:
        with suppress(msgspec.DecodeError, RecursionError):
            yield from _results(msgspec.json.decode(value), depth + 1)
    elif isinstance(value, dict | list) and depth < _DEPTH_MAX:
        for each in value.values() if isinstance(value, dict) else value:
            yield from _results(each, depth + 1)
