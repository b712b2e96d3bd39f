"""A worker's hold on a turn, which its requests and its heartbeat both keep current."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Literal

from contextstore.core.contexts import new_key
from contextstore.core.endings import Ending
from contextstore.core.errors import ContextStoreError, Stopped, TurnTaken

Role = Literal["waiting", "streaming", "writing", "left"]
"""What this worker is to its turn. It is `waiting` until it has the token. It is `writing` while a
write is under way, whose response then has the news, and `streaming` between writes."""


class Signal:
    """Passes news from the background to the code that is running, in any thread."""

    def __init__(self) -> None:
        self._listeners: list[Callable[[], object]] = []

    @contextmanager
    def calling(self, listener: Callable[[], object]) -> Iterator[None]:
        """Call `listener` for each `send` during the block."""
        self._listeners.append(listener)
        try:
            yield
        finally:
            self._listeners.remove(listener)

    def send(self) -> None:
        for listener in [*self._listeners]:
            listener()


class Lease:
    """What a worker knows of its right to write a turn."""

    def __init__(self) -> None:
        self.token = new_key()
        self.state = "waiting"
        """The turn's state, as the node has last reported it."""
        self.seq = 0
        """The turn's draft."""
        self.role: Role = "waiting"
        self.error: ContextStoreError | None = None
        """Why the node takes no more streamed text."""
        self.stopping = Signal()
        """Sent when the model must not go on, as after a stop."""

    @property
    def path(self) -> str:
        """Where its writes go, below the context."""
        return f"/turns/{self.token}/messages"

    @property
    def ending(self) -> Ending | None:
        has_ended = self.state not in ("waiting", "running", "paused")
        return self.state if has_ended else None  # type: ignore[return-value]

    @property
    def is_held(self) -> bool:
        """Whether the worker still writes the turn, or waits for it."""
        return self.role != "left" and not self.ending

    def take_role(self, role: Role) -> None:
        # A client that closes makes its threads leave, whatever they are doing.
        if self.role != "left":
            self.role = role

    def note_loss(self, state: str) -> None:
        """Note that the turn was stopped or abandoned."""
        if not self.ending:
            self.state = state
            self.stopping.send()

    def check_running(self) -> None:
        """Raise if the model must not go on: `Stopped` after a stop or once this worker has given
        the turn up, `TurnTaken` if it has lost the turn, or the error that ended its reports."""
        has_given_up = self.role == "left" and self.state == "abandoned"
        if self.state == "stopped" or has_given_up:
            raise Stopped("The answer was stopped.")
        if self.state == "abandoned":
            raise TurnTaken("This worker was silent for too long, and the chat has gone on.")
        if self.error is not None:
            raise self.error


current_lease: ContextVar[Lease | None] = ContextVar("current_lease", default=None)
"""While `respond` runs an app's `ask` or one of its tools: the lease of that answer."""


@contextmanager
def when_parent_stops(stop: Callable[[], object]) -> Iterator[None]:
    """If the block runs inside another answer, call `stop` once that must not go on."""
    if (parent := current_lease.get()) is None:
        yield
        return
    with parent.stopping.calling(stop):
        if parent.ending:
            stop()
        yield
