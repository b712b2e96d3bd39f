"""An event loop in virtual time that runs several processes. Each can be killed or paused between
any two of its callbacks.

A callback belongs to the process in whose context it was scheduled. Invariants:

- The same seed runs the same callbacks in the same order.
- A dead process runs nothing more, not even a `finally`.
- A paused process runs nothing, but its timers fall due.
- Time advances a little with every callback, and jumps to the next timer when no process is ready.
"""

import asyncio
import heapq
import random
from asyncio import events
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar, copy_context
from typing import Any
from zlib import crc32

OWNER: ContextVar[Process | None] = ContextVar("owner", default=None)
"""The process that runs now."""

BEGIN_S = 1000.0
"""Time at which every loop starts."""

CALLBACK_S = 20e-6
"""Average duration of a callback."""


class Process:
    """A simulated process, which is killed or paused as a whole. Its death calls each function in
    `on_death` once."""

    def __init__(self, loop: SimulatedLoop, name: str) -> None:
        self.name = name
        self.is_dead = False
        self.is_paused = False
        self.ready: deque[events.Handle] = deque()
        self.on_death: list[Callable[[], None]] = []
        self._loop = loop
        self.context: Context = copy_context()
        self.context.run(OWNER.set, self)

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run a coroutine in this process."""
        return self._loop.create_task(work, context=self.context.copy())

    def call_at(self, when: float, callback: Callable[..., Any], *arguments: Any) -> None:
        """Run a callback in this process, not before `when`."""
        self._loop.call_at(when, callback, *arguments, context=self.context)

    def kill(self) -> None:
        """End the process: none of its callbacks runs any more."""
        if self.is_dead:
            return
        self.is_dead = True
        self._loop.forget(self)
        for callback in self.on_death:
            callback()

    def pause(self) -> None:
        self.is_paused = True
        self._loop.forget(self)

    def resume(self) -> None:
        self.is_paused = False
        if self.ready and not self.is_dead:
            self._loop.note_ready(self)


class SimulatedLoop(asyncio.BaseEventLoop):
    """Calls `on_event(process)` after every callback. `trace` is a checksum of all callbacks and
    their times."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.random = random.Random(seed)
        self.events = 0
        self.trace = 0
        self.on_event: Callable[[Process | None], None] = lambda _process: None
        self.errors: list[dict[str, Any]] = []
        """Uncaught exceptions of live processes, as asyncio reports them."""
        self._now_s = BEGIN_S
        self._outside = Process(self, "outside")
        """Owns the callbacks that no simulated process scheduled."""
        self._runnable: list[Process] = []
        self._pace_s = CALLBACK_S * self.random.choice((0.2, 1.0, 4.0))
        self._timers: list[tuple[float, int, events.TimerHandle]] = []
        self._timer_numbers = 0
        self._milestones: list[tuple[int, asyncio.Future[None]]] = []
        self._tasks: list[asyncio.Task[Any]] = []
        self._tasks_left = 0
        self.set_task_factory(_make_task)  # type: ignore[arg-type]

    def time(self) -> float:
        return self._now_s

    # --- asyncio's interface ------------------------------------------------------------------

    def _call_soon(self, callback: Any, args: Any, context: Context | None) -> events.Handle:
        handle = events.Handle(callback, args, self, context)
        self._enqueue(handle)
        return handle

    def call_soon(self, callback: Any, *args: Any, context: Context | None = None) -> events.Handle:  # type: ignore[override]
        handle = events.Handle(callback, args, self, context)
        self._enqueue(handle)
        return handle

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Any, *args: Any, context: Context | None = None
    ) -> events.Handle:
        return self.call_soon(callback, *args, context=context)

    def call_at(  # type: ignore[override]
        self, when: float, callback: Any, *args: Any, context: Context | None = None
    ) -> events.TimerHandle:
        timer = events.TimerHandle(when, callback, args, self, context)
        self._timer_numbers += 1
        heapq.heappush(self._timers, (when, self._timer_numbers, timer))
        timer._scheduled = True  # type: ignore[attr-defined]
        return timer

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Any, *args: Any, context: Context | None = None
    ) -> events.TimerHandle:
        return self.call_at(self._now_s + delay, callback, *args, context=context)

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        """Run `func` in one piece, up to 2 ms later, instead of in a thread."""
        done: asyncio.Future[Any] = self.create_future()

        def work() -> None:
            if done.cancelled():
                return
            try:
                done.set_result(func(*args))
            except BaseException as error:
                done.set_exception(error)

        self.call_later(self.random.random() * 0.002, work)
        return done

    def _timer_handle_cancelled(self, handle: events.TimerHandle) -> None:
        pass

    def _write_to_self(self) -> None:
        pass

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        owner = OWNER.get()
        if owner is None or not owner.is_dead:
            self.errors.append({"owner": owner.name if owner else "outside", **context})

    async def passed(self, events: int) -> None:
        """Return when `events` callbacks have run since the start."""
        waiting = self.create_future()
        self._milestones.append((events, waiting))
        await waiting

    # --- processes ----------------------------------------------------------------------------

    def _enqueue(self, handle: events.Handle) -> None:
        process = handle._context.get(OWNER) or self._outside  # type: ignore[attr-defined]
        if process.is_dead:
            return
        process.ready.append(handle)
        if len(process.ready) == 1 and not process.is_paused:
            self._runnable.append(process)

    def note_ready(self, process: Process) -> None:
        if process not in self._runnable:
            self._runnable.append(process)

    def forget(self, process: Process) -> None:
        if process in self._runnable:
            self._runnable.remove(process)

    def keep(self, task: asyncio.Task[Any]) -> None:
        """Keep a reference to a task until it or the run ends."""
        self._tasks.append(task)
        if len(self._tasks) > 2 * self._tasks_left + 1_000:
            self._tasks = [each for each in self._tasks if not each.done()]
            self._tasks_left = len(self._tasks)

    def drop_all(self) -> None:
        """Drop all callbacks, timers and tasks that have not run."""
        self._tasks.clear()
        for process in self._runnable:
            process.ready.clear()
        self._runnable.clear()
        self._timers.clear()

    # --- running ------------------------------------------------------------------------------

    def _run_once(self) -> None:
        self._enqueue_due_timers()
        runnable = self._runnable
        if not runnable:
            if not self._timers:
                raise AssertionError("deadlock: no callback is ready and no timer is set")
            self._now_s = max(self._now_s, self._timers[0][0])
            return
        index = int(self.random.random() * len(runnable)) if len(runnable) > 1 else 0
        process = runnable[index]
        handle = process.ready.popleft()
        if not process.ready:
            del runnable[index]
        if handle._cancelled:
            return
        self._now_s += self._pace_s * self.random.random() * 2
        self.events += 1
        self._trace(process, handle)
        token = OWNER.set(process)
        handle._run()
        OWNER.reset(token)
        self.on_event(process)
        if self._milestones and self.events >= self._milestones[0][0]:
            self._milestones.pop(0)[1].set_result(None)

    def _enqueue_due_timers(self) -> None:
        timers, now = self._timers, self._now_s
        while timers and timers[0][0] <= now:
            timer = heapq.heappop(timers)[2]
            timer._scheduled = False  # type: ignore[attr-defined]
            if not timer._cancelled:
                self._enqueue(timer)

    def _trace(self, process: Process, handle: events.Handle) -> None:
        callback: Any = handle._callback  # type: ignore[attr-defined]
        name = getattr(callback, "__qualname__", "") or type(callback).__name__
        self.trace = crc32(f"{process.name} {name} {self._now_s!r}".encode(), self.trace)

    def note(self, text: str) -> None:
        """Add a text to the trace."""
        self.trace = crc32(text.encode(), self.trace)


def _make_task(
    loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, Any], **options: Any
) -> asyncio.Task[Any]:
    # Python 3.14 also gives the options that older versions set themselves, such as the name.
    task = asyncio.Task(work, loop=loop, **options)
    # Tasks of dead processes never end. The loop keeps them, as destroying one would run its
    # `finally`.
    task._log_destroy_pending = False  # type: ignore[attr-defined]
    assert isinstance(loop, SimulatedLoop)
    loop.keep(task)
    return task


def run_simulated(loop: SimulatedLoop, work: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine to its end on `loop`. Other tasks stop where they are."""
    events.set_event_loop(loop)
    try:
        return loop.run_until_complete(work)
    finally:
        events.set_event_loop(None)
        loop.close()
