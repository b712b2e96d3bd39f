"""Results of systems that took turns, and how much better the first one is."""

import statistics
from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Spread:
    """The median of some turns, with the least and the greatest one."""

    median: float
    least: float
    most: float


def spread(values: Sequence[float]) -> Spread:
    return Spread(statistics.median(values), min(values), max(values))


@dataclass(frozen=True, slots=True)
class StepTurn:
    """An agent's steps in one turn of a system. All fields are averages of a step."""

    app_ms: float
    """CPU time of the app."""
    servers_ms: float
    """CPU time of all servers."""
    waited_ms: float
    """From the append until the app has the window."""
    messages: float
    """In the window."""

    @property
    def cpu_ms(self) -> float:
        return self.app_ms + self.servers_ms


@dataclass(slots=True)
class StepComparison:
    """The turns of some ways to take the same steps."""

    size: str
    format: str
    turns: dict[str, list[StepTurn]]

    def figure(self, way: str, name: str) -> Spread:
        """The spread of a field of `StepTurn`."""
        return spread([getattr(turn, name) for turn in self.turns[way]])

    def advantage(self, ours: str, other: str) -> Spread:
        """How many times less CPU time `ours` needs, turn by turn."""
        pairs = zip(self.turns[ours], self.turns[other], strict=True)
        return spread([theirs.cpu_ms / mine.cpu_ms for mine, theirs in pairs])
