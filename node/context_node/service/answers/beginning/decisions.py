"""Decides what a request gets whose question is stored already. This module is pure.

A poll, a repeat and a retry all name the same question. A request that only waits may begin the
first answer, but it never begins a second attempt. None of them lifts a pause.
"""

from dataclasses import dataclass
from typing import Literal

from context_node.state.api.views import TurnState

Action = Literal["report", "repeat", "regenerate", "reopen", "begin", "retry", "wait"]
"""- `report`: return the answer as it is, and change nothing.
- `repeat`: return it to its own writer, whose first response was lost.
- `regenerate`: start another answer on a new branch.
- `reopen`: store the request's form of an open UI message, and go on from there.
- `begin`: start a turn after all that is stored of the answer.
- `retry`: start a turn that replaces the broken end of the answer.
- `wait`: let the question wait for the running turn.
"""


@dataclass(frozen=True, slots=True)
class Standing:
    """Where a stored question stands."""

    state: TurnState | None
    """The state of its turn. None if no turn has begun or ended its answer."""
    has_steps: bool = False
    """Whether any message answers it."""
    is_on_page: bool = True
    """Whether it is on the active branch, and no other turn has passed it."""
    ends_chat: bool = True
    """Whether its answer can be replaced without taking another message off the page."""
    may_branch: bool = False
    """Whether a person has asked for the retry, and accepts that such messages leave the page."""
    is_busy: bool = False
    """Whether a turn of the context is running."""
    lacks_variant: bool = False
    """Whether the request asks for another answer, under a name that none has yet."""
    is_own: bool = False
    """Whether its turn is the newest, and was begun with the request's token."""
    has_next_form: bool = False
    """Whether the request brings the next form of its open UI message."""
    has_old_form: bool = False
    """Whether the request brings a message that the answer has already."""

    @property
    def reported_state(self) -> TurnState:
        """The state that a caller hears, also if the answer was appended without a turn."""
        return self.state or ("paused" if self.has_old_form else "stopped")


def decide(standing: Standing, only_waits: bool) -> Action:
    """Return what to do for a request."""
    if standing.lacks_variant:
        return "regenerate"
    if standing.is_own:
        return "repeat"
    if standing.has_next_form:
        return "reopen"
    if standing.has_old_form:
        return "report"

    is_replaceable = standing.ends_chat or standing.may_branch
    match standing.state:
        case "failed" | "abandoned" | "step_limit" if is_replaceable and not only_waits:
            return "retry"
        case None if standing.is_on_page and not (only_waits and standing.has_steps):
            return "wait" if standing.is_busy else "begin"
        case _:
            return "report"
