"""Traces copied text to its source, so that erasing a message erases its copies too (see
docs/promises.md, H8).

Copies occur in the results of a model's history searches, and in the facts remembered about a user.
Both cite their sources by context id and seq:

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
"""The metadata key under which release 0.1 listed the messages behind earlier versions of a
remembered fact.

It is still read, so that erasing one of those messages also erases the fact.
"""

RANGES_MAX: Final = 64
"""The maximum number of seq ranges with which a context tracks its derived messages. Beyond this,
the two oldest ranges are merged.

A derived message contains text taken from another message. It is tracked so that it can be erased
along with the original.
"""

_FIELD: Final = b'"%b":' % MADE_FROM.encode()
_SIGN: Final = "[history: "
_NAMED: Final = re.compile(
    r"^(?:\[history: )?#([1-9]\d{0,11}) [a-z_]+(?:, [\d-]{10})?"
    r"(?:, other conversation ([\w.:~@-]+?))?(?:: |, characters |\])",
    re.MULTILINE,
)
_DEPTH_MAX: Final = 6


class DerivedMessages(msgspec.Struct, frozen=True, array_like=True):
    """Tracks which messages may quote other messages, as the results of a search tool do. When a
    message is erased, only these need to be checked for copies of its text."""

    ranges: tuple[Range, ...] = ()
    has_others: bool = False
    """Whether this chat may contain text copied from other chats, such as search results."""

    def with_message(self, seq: int, body: bytes) -> "DerivedMessages":
        first, *rest = merged([*self.ranges, (seq, seq)])
        if len(rest) >= RANGES_MAX:
            first = first[0], rest.pop(0)[1]
        names_other = _FIELD in body or b", other conversation " in body
        return DerivedMessages((first, *rest), self.has_others or names_other)


def may_be_derived(body: bytes) -> bool:
    """Quickly check whether a message's JSON may hold text taken from other messages, such as a
    history search result or a remembered fact. False positives are possible."""
    return b"[history: " in body or _FIELD in body


def named_sources(body: bytes, own_id: str) -> set[Source]:
    """Return the messages that a stored message cites as the source of its text.

    For example, a search tool's result cites the messages that it found, and a fact remembered
    about a user cites where it was said. Ordinary messages cite nothing.

    `body` is the message's JSON, and `own_id` is the id of its context.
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
    """Return whether a message must be erased because the message that it was derived from has
    been.

    Args:
        source: The original message.
        erased: The seqs erased from the original's context. 0 stands for the whole context.
        own_id: The id of the context that holds the derived message.
    """
    # A fact in a profile may come from any message up to its source.
    if is_profile(own_id):
        return any(seq <= source.seq for seq in erased)
    return 0 in erased or source.seq in erased


def entry_sources(entry: Mapping[str, Any]) -> list[Source]:
    """Return where a remembered fact about a user was learned: the newest source message in each
    chat. `entry` is the stored fact, as decoded JSON."""
    found = list[Source]()
    for field in _EARLIER, MADE_FROM:
        with suppress(msgspec.ValidationError):  # An app has written something else there.
            found += msgspec.convert(entry["metadata"].get(field, ()), list[Source])
    return latest_sources(found)


def latest_sources(sources: Iterable[Source]) -> list[Source]:
    """Reduce a list of message references to one per context: the one with the highest seq."""
    seqs: dict[str, int] = {}
    for each in sources:
        seqs[each.context_id] = max(each.seq, seqs.get(each.context_id, 0))
    return [Source(context_id, seq) for context_id, seq in seqs.items()]


def _results(value: Any, depth: int) -> Iterator[str]:
    """Yield the excerpts of old messages that a history lookup tool returned to the model. `value`
    is the tool's output, which an SDK may have wrapped in objects or JSON strings."""
    if isinstance(value, str) and value.startswith(_SIGN):
        yield value
    elif isinstance(value, str) and _SIGN in value and depth < _DEPTH_MAX:
        with suppress(msgspec.DecodeError, RecursionError):
            yield from _results(msgspec.json.decode(value), depth + 1)
    elif isinstance(value, dict | list) and depth < _DEPTH_MAX:
        for each in value.values() if isinstance(value, dict) else value:
            yield from _results(each, depth + 1)
