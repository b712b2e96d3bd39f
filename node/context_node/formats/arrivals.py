"""Announces results that stand earlier in the window than they came.

A late result stands with its call. If the model has answered since, nothing at the end of the
window asks it to read the result, and many providers refuse a window that ends with an answer.
"""

from collections.abc import Sequence

from context_node.formats.seams import CrossesSeam, Seam
from context_node.formats.turns import ASSISTANT, SYSTEM, USER, Omissions, Turn
from context_node.messages.parts import TEXT, Piece
from context_node.messages.shapes import Message


class Arrivals:
    """The late results of a window that a model has not answered yet.

    Invariant: an announcement stays as it is when the answer to it is appended.
    """

    def __init__(self, messages: Sequence[Message], seam: Seam, omitted: Omissions) -> None:
        self._omitted = omitted
        self._moved: set[int] = set()
        """The seqs of the messages behind which older ones stand."""
        self.pending: list[Piece] = []
        """Late results, until the next message decides about their announcement."""
        lowest: int | None = None
        newest = seam.newest_seq
        for message in reversed(messages):
            seq = message["seq"]
            if seq is None:
                continue
            if lowest is not None and seq > lowest:
                self._moved.add(seq)
            else:
                lowest = seq
            if seq > newest:
                newest = seq
        if seam.has_begun and lowest is not None and lowest <= seam.newest_seq:
            raise CrossesSeam
        seam.newest_seq = newest

    def note(self, result: Piece, last: Turn) -> None:
        """Note a result that has found its call. `last` is the newest turn."""
        is_late = result.message["seq"] in self._moved
        if is_late:
            self.pending.append(result)
        if is_late or not (last.results and last.results[-1] is result):
            self._omitted.add_message(result.message, "result moved to its call", result.position)

    def announce(
        self, turns: list[Turn], following: Message | None = None, speaker: str = ASSISTANT
    ) -> None:
        """Add a user's turn for the results that came before the message `following`, or for all.
        None is needed where the user speaks next, or where the model reads results anyway."""
        if not self.pending or speaker == SYSTEM:
            return
        seq = None if following is None else following["seq"]
        if following is not None and (seq is None or seq in self._moved):
            return
        arrived = [each for each in self.pending if seq is None or each.message["seq"] < seq]
        self.pending = [each for each in self.pending if each not in arrived]
        last = next((turn for turn in reversed(turns) if turn.speaker != SYSTEM), None)
        is_said = last is not None and last.speaker == ASSISTANT and not last.calls
        if arrived and speaker == ASSISTANT and is_said:
            turns.append(_announcement(arrived))
            self._omitted.add_message(turns[-1].message, "a note on the late result added")


def _announcement(results: Sequence[Piece]) -> Turn:
    names = ", ".join(dict.fromkeys(each.name for each in results))
    part = {"type": "text", "text": f"[new result of {names}, see above]"}
    seq = results[-1].message["seq"]
    message: Message = {"seq": seq, "role": USER, "parts": [part], "metadata": {}}
    return Turn(USER, message, [Piece(TEXT, part, message, 0, part["text"])])
