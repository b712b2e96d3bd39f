"""Holds a context's next turn back while a writer judges its finished answer. This module is pure.

A hold is only in the leader's memory. If it expires or is lost, a withdrawal still stops the turn
that has read the answer.
"""

from dataclasses import dataclass

from context_node.state.shard.turns import Turn

VERDICT_S = 3
"""For how many whole seconds a hold lasts, unless its writer ends it."""

_UNJUDGED_STATES = "running", "paused", "abandoned"


@dataclass(slots=True)
class VerdictHold:
    """The hold of one context. It begins when the turn of a writer that has announced it ends."""

    token: str | None = None
    """The writer that has announced a verdict."""
    ticks_left: int = 0

    @property
    def is_active(self) -> bool:
        return self.ticks_left > 0

    def holds_back(self, token: str | None) -> bool:
        return self.is_active and token != self.token

    def announce(self, token: str) -> None:
        """Note that the running turn's writer is going to judge its answer."""
        self.token, self.ticks_left = token, 0

    def note_turn(self, turn: Turn | None) -> None:
        """Note a change of the context's newest turn."""
        if self.token is None or self.is_active:
            return
        if turn is None or turn.token != self.token:
            self.token = None
        elif turn.state not in _UNJUDGED_STATES:
            self.ticks_left = VERDICT_S + 1  # The first tick may come at once.

    def release(self, token: str) -> None:
        if token == self.token:
            self.token, self.ticks_left = None, 0

    def tick(self) -> None:
        if self.ticks_left == 1:
            self.token = None
        self.ticks_left = max(0, self.ticks_left - 1)
