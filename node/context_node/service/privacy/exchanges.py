"""Picks a user's messages, and the answers to them, from a chat's history."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from context_node.service.older_data import messages as older
from context_node.state.api.marks import STEP_OF, Marks
from context_windows.formats.senders import sender_of
from context_windows.messages.parts import RESULT, part_kind

Message = Mapping[str, Any]
"""A stored message, decoded."""


@dataclass(slots=True)
class Exchanges:
    """Give it each message in the order of the seqs, and a fork's gaps too.

    A step of a turn names its questions and their sender. An answer that was appended without a
    turn has no record, and belongs to the message that it follows in the window.
    """

    user: str
    questions: set[str]
    """The ids of the user's questions. It may begin with those that an earlier pass has erased."""
    seqs: set[int] = field(default_factory=set)
    _gaps: set[int] = field(default_factory=set)
    """The tombstones that stand where the steps of the user's answers would."""
    _parents: dict[int, int] = field(default_factory=dict)
    _late: dict[int, int] = field(default_factory=dict)

    def note(self, message: Message, precedes: int = 0) -> None:
        """`precedes` is the later question before which the window shows it, if there is one."""
        seq, step_of = message["seq"], message.get(STEP_OF, {})
        parent = self._parents[seq] = message.get("parent", seq - 1)
        turn = Marks.of(message["metadata"], step_of).turn
        name = message.get("id") or f"seq-{seq}"
        if message.get("erased"):
            if message["role"] != "user" and (parent in self.seqs or parent in self._gaps):
                self._gaps.add(seq)
        elif sender_of(message).user == self.user or (turn is None and name in self.questions):
            self.questions.add(name)
            self.seqs.add(seq)
        elif turn is not None:
            if step_of.get("user") == self.user:  # Its question may be erased already.
                self.questions.update(filter(None, [turn, step_of.get("joined")]))
            self.seqs.update([seq] if turn in self.questions else ())
        elif is_step(message) and self._follows_own(message, precedes):
            self.seqs.add(seq)

    def _follows_own(self, message: Message, precedes: int) -> bool:
        if "copy_of" in message or older.is_copy(message):  # Its place says nothing.
            return (message.get("copy_of") or older.origin_in_id(message)) in self._gaps
        seq = message["seq"]
        previous = self._parents[seq]
        if message["role"] != "assistant" and previous in self._late:  # It goes with its call.
            precedes = self._late[previous]
        if precedes:
            self._late[seq] = precedes
            previous = self._parents[precedes]
        while previous in self._late:
            previous = self._parents[previous]
        return previous in self.seqs


def is_step(message: Message) -> bool:
    """Whether a message can be a part of an answer. Some formats give results the role `user`."""
    has_results = any(part_kind(part) == RESULT for part in message["parts"])
    return has_results or message["role"] in ("assistant", "tool")
