"""Finds the messages that contain text taken from other messages, so that erasing the original
erases the copies too (promise H8 in docs/promises.md).

Two kinds of message do this: the results of the tools with which a model looks up old messages, and
the facts remembered about a user. Both say where their text came from:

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
"""A fact remembered about a user is stored as a message. This is the metadata field in which it
lists the chat messages that it was learned from."""

_EARLIER: Final = "earlier_sources"
"""A legacy metadata field of the facts remembered about a user. Release 0.1 used it to list the
messages from which earlier versions of a fact were learned. It is still read, so that erasing such
a message erases the fact."""

RANGES_MAX: Final = 64
"""A context keeps a list of its messages that copy text from other messages, so that an erasure can
find the copies. This is the maximum number of seq ranges in that list. When it is full, the two
oldest ranges are merged."""

_FIELD: Final = b'"%b":' % MADE_FROM.encode()
_SIGN: Final = "[history: "
_NAMED: Final = re.compile(
    r"^(?:\[history: )?#([1-9]\d{0,11}) [a-z_]+(?:, [\d-]{10})?"
    r"(?:, other conversation ([\w.:~@-]+?))?(?:: |, characters |\])",
    re.MULTILINE,
)
_DEPTH_MAX: Final = 6


class DerivedMessages(msgspec.Struct, frozen=True, array_like=True):
    """Lists the messages of a context that may contain copies of other messages' text, such as the
    results of a history search tool. An erasure looks for copies only in these seq ranges."""

    ranges: tuple[Range, ...] = ()
    has_others: bool = False
    """Whether the context may hold text that was copied from a different context, rather than only
    from its own messages."""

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
    """Return the messages from which the message with this JSON `body` took its text. `own_id` is
    the id of the context that contains it.

    Only remembered facts about a user and the results of history lookup tools have sources. For any
    other message, the set is empty.
    """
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
    """Return whether text that was copied from the message `source` must be erased, because the
    original was.

    `erased` has the seqs that were erased in the source's context, and includes 0 if that whole
    context was. `own_id` is the id of the context that holds the copy.
    """
    # A fact in a profile may come from any message up to its source.
    if is_profile(own_id):
        return any(seq <= source.seq for seq in erased)
    return 0 in erased or source.seq in erased


def entry_sources(entry: Mapping[str, Any]) -> list[Source]:
    """Return the chat messages from which a remembered fact about a user was learned, keeping only
    the newest of each chat. `entry` is the decoded message that stores the fact."""
    found = list[Source]()
    for field in _EARLIER, MADE_FROM:
        with suppress(msgspec.ValidationError):  # An app has written something else there.
            found += msgspec.convert(entry["metadata"].get(field, ()), list[Source])
    return latest_sources(found)


def latest_sources(sources: Iterable[Source]) -> list[Source]:
    """Given references to messages in several contexts, keep only the one with the highest seq for
    each context."""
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
