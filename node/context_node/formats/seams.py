"""Where a window can be cut, so that the messages on each side are written by themselves.

A seam lies between two messages. The steps of the writer note in a `Seam` the little that later
messages depend on. Invariant: a step that would change anything before the seam raises
`CrossesSeam`. So `find_seams` only has to guess well: a bad guess costs time, never a wrong
request.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from itertools import accumulate
from types import MappingProxyType
from typing import Any, NamedTuple

import msgspec

from context_node.messages.parts import RESULT, part_kind
from context_node.messages.shapes import Message


class CrossesSeam(Exception):
    """A message changes what is written for one before the seam."""


class ChangesWindow(CrossesSeam):
    """The change may reach every earlier message, so an earlier seam does not help."""


class Counts(msgspec.Struct, frozen=True):
    """How often names have occurred, in 8 bytes each. A set of the call ids of one window would
    take ten times as much, and would be copied at each seam."""

    _buckets: tuple[bytes, ...] = ()
    """Digests, by their first byte."""

    def __bool__(self) -> bool:
        return bool(self._buckets)

    def count(self, name: str) -> int:
        if not self._buckets:
            return 0
        digest = _digest(name)
        return self._buckets[digest[0] % _BUCKETS].count(digest)

    def plus(self, names: Iterable[str]) -> "Counts":
        digests = [_digest(name) for name in names]
        if not digests:
            return self
        buckets = list(self._buckets or (b"",) * _BUCKETS)
        for digest in digests:
            buckets[digest[0] % _BUCKETS] += digest
        return Counts(tuple(buckets))

    @property
    def size_bytes(self) -> int:
        return sum(map(len, self._buckets)) + 50 * len(self._buckets)


_BUCKETS = 16


def _digest(name: str) -> bytes:
    return blake2b(name.encode(errors="surrogatepass"), digest_size=8).digest()


class LastTurn(NamedTuple):
    """The last turn before a seam."""

    speaker: str = ""
    """Empty at the beginning of a window."""
    has_calls: bool = False


class Seam(msgspec.Struct):
    """What the messages before a seam mean for those behind it. The steps get a copy, and move it
    behind the messages that they write. Its values are replaced, never changed."""

    has_begun: bool = False
    """Whether a user or the model has spoken. That is so at every seam but the window's start."""
    is_firm: bool = True
    """False if the end of the messages is written in this way only because nothing follows."""
    newest_seq: int = 0
    has_unread_summary: bool = False
    """Whether a provider's summary was replaced, which a newer one undoes."""
    turn: LastTurn = LastTurn()
    template_turn: LastTurn = LastTurn()
    """The same in the shape of a chat template."""
    ends_with: str = ""
    """As in `ProviderWindow`."""
    calls: Counts = Counts()
    """The ids that the calls came with."""
    unanswered_calls: Counts = Counts()
    running_calls: Mapping[str, tuple[str, str]] = MappingProxyType({})
    """Calls that take further results, by the id that they came with: id and name as sent."""
    approvals: Counts = Counts()
    role: str = ""
    """Of the last element of the request, where the dialect needs it."""
    names: Counts = Counts()
    """What the dialect may send once only, such as the ids of UI messages."""
    of_dialect: Any = None
    """Other small facts, in a type of the dialect's own."""

    @property
    def size_bytes(self) -> int:
        tallies = (self.calls, self.unanswered_calls, self.approvals, self.names)
        return sum(each.size_bytes for each in tallies) + 300 * len(self.running_calls)


def find_seams(messages: Sequence[Message], last: int) -> Iterator[int]:
    """Up to three positions in `[1, last]` before which a seam is likely to hold, latest first.

    Most formats allow one where the model begins or ends to speak. Some allow one between two
    messages of one side. There two messages must follow, because a call joins the text before it.
    """
    newest = list(accumulate([message["seq"] or 0 for message in messages[:last]], max))
    changes, has_tried_run = 0, False
    for position in range(last, 0, -1):
        before, after = messages[position - 1], messages[position]
        # A late result stands before older messages, and is announced behind them.
        if (after["seq"] or 0) <= newest[position - 1] or _is_result(after):
            continue
        if (before["role"] in _MODEL) != (after["role"] in _MODEL):
            yield position
            if (changes := changes + 1) == 2:
                return
        elif not has_tried_run and position < len(messages) - 1:
            has_tried_run = True
            yield position


_MODEL = ("assistant", "model")


def _is_result(message: Message) -> bool:
    parts = message["parts"]
    return message["role"] == "tool" or (bool(parts) and part_kind(parts[0]) == RESULT)
