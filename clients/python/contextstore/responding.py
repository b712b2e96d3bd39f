"""Answers questions in tasks or threads that the store's client owns.

A web framework ends a request's work when its tab closes. An answer must go on, so that a reloaded
page can join it. So `respond` hands the whole turn to this module, and the request only follows it.
"""

import asyncio
import atexit
import contextvars
import inspect
import json
import socket
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

from contextstore.core.chunks import Chunks
from contextstore.core.contexts import WindowRead
from contextstore.core.endings import Ending
from contextstore.core.errors import Stopped
from contextstore.core.exchange import Steps, logger
from contextstore.core.messages import JsonObject, json_value
from contextstore.core.responses import ToolCall, Window
from contextstore.core.turns import TurnCalls

T = TypeVar("T")

LEAVE_S = 2.0
"""How long a client that closes waits for the store to mark the answers that it gives up."""

CLOSED = "The store's client is closed. Create it once, and close it when your app shuts down."


@dataclass(frozen=True)
class Answer:
    """How a question was answered."""

    text: str
    """The text after the last tool call. For a broken answer, the text so far."""
    ending: Ending | None
    """None if the turn is paused at a tool call, because there is no `run_tool`."""
    is_new: bool
    """Whether this call has written the answer. A repeated question gets the same answer, and so do
    questions that were answered together. A bot should send only new ones."""
    error: Exception | None = None
    """Why the answer has failed in this call. It is logged too."""


@dataclass(frozen=True)
class Job:
    """One call of `respond`."""

    turn: TurnCalls
    question: Any
    options: Mapping[str, Any]
    read: WindowRead
    ask: Callable[[Window[Any]], Any]
    run_tool: Callable[[ToolCall], Any] | None
    steps_max: int

    def answer(self, is_new: bool, error: BaseException | None) -> Answer:
        turn = self.turn
        if isinstance(error, Stopped) or not isinstance(error, Exception):
            return Answer(turn.answer or turn.text, turn.ending, is_new)
        logger.error("An answer has failed.", exc_info=error)
        return Answer(turn.text, turn.ending or "failed", is_new, error)

    def check_step(self, step: int) -> None:
        """Raise unless the model may be called again, after this many calls."""
        self.turn.check_running()
        if step >= self.steps_max:
            raise RuntimeError(f"The model was called {step} times in one turn; raise steps_max.")


class AsyncReply:
    """An answer that is being written in the background. You need not keep or await it."""

    def __init__(self, question_seq: int, task: "asyncio.Task[Answer]") -> None:
        self.question_seq = question_seq
        """The seq of the stored question."""
        self._task = task

    async def result(self) -> Answer:
        """Wait until the answer has ended. Cancelling this wait does not stop the answer."""
        return await asyncio.shield(self._task)


class Reply:
    """An answer that is being written in the background. You need not keep it or wait for it."""

    def __init__(self, question_seq: int, answer: "Future[Answer]") -> None:
        self.question_seq = question_seq
        """The seq of the stored question."""
        self._answer = answer

    def result(self) -> Answer:
        """Wait until the answer has ended."""
        return self._answer.result()


class _AsyncRun(Protocol):
    async def __call__(self, steps: Steps[T]) -> T: ...


class _Run(Protocol):
    def __call__(self, steps: Steps[T]) -> T: ...


class AsyncResponder:
    """Runs each answer in a task."""

    def __init__(self, shutdown_s: float) -> None:
        self._shutdown_s = shutdown_s
        self._tasks: set[asyncio.Task[Answer]] = set()
        self._is_closed = False

    async def start(self, run: _AsyncRun, job: Job) -> AsyncReply:
        """Return when the question is stored. Raises what the store has said against it."""
        if self._is_closed:
            raise RuntimeError(CLOSED)
        stored: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._tasks.add(task := asyncio.create_task(self._answer(run, job, stored)))
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: stored.cancel())
        await stored
        return AsyncReply(job.turn.question_seq, task)

    async def close(self) -> None:
        """Wait for the running answers, and give up those that take too long."""
        self._is_closed = True
        for timeout_s in self._shutdown_s, LEAVE_S, LEAVE_S:
            if self._tasks:
                for late in (await asyncio.wait(self._tasks, timeout=timeout_s))[1]:
                    late.cancel()

    async def _answer(self, run: _AsyncRun, job: Job, stored: "asyncio.Future[None]") -> Answer:
        turn, is_new, error = job.turn, False, None
        try:
            await run(turn.ask(job.question, job.read, job.options))
        except Exception as refusal:
            if stored.done():  # The request is gone, so only the log can tell.
                return job.answer(False, refusal)
            stored.set_exception(refusal)
            return Answer("", "failed", False, refusal)
        with suppress(asyncio.InvalidStateError):
            stored.set_result(None)
        try:
            if is_new := await run(turn.wait()):
                await self._take_steps(run, job)
        except (Exception, asyncio.CancelledError) as interruption:
            error = interruption
        await run(turn.leave(error))
        return job.answer(is_new, error)

    async def _take_steps(self, run: _AsyncRun, job: Job) -> None:
        turn, step = job.turn, 0
        while turn.answer is None:
            for call in turn.calls:
                if job.run_tool is None:
                    return
                job.turn.check_running()
                output = await _awaited(await _started(job.run_tool, call))
                await run(turn.append([_result(call, output)]))
            job.check_step(step)
            window, step = await run(turn.window(job.read)), step + 1
            asking = asyncio.create_task(self._ask(run, job, window))
            turn.on_stop = asking.cancel
            try:
                job.turn.check_running()
                response = await asking
            except asyncio.CancelledError:
                job.turn.check_running()
                raise
            finally:
                asking.cancel()
            await run(turn.append([response]))

    async def _ask(self, run: _AsyncRun, job: Job, window: Window[Any]) -> Any:
        """Call the model, pass its text on, and return its whole response."""
        async with AsyncExitStack() as stack:
            given, chunks = await _awaited(job.ask(window)), Chunks()
            if hasattr(given, "__aenter__"):  # Leaving it closes the connection to the model.
                given = await stack.enter_async_context(given)
            elif hasattr(given, "aclose"):
                stack.push_async_callback(given.aclose)
            if not hasattr(given, "__aiter__"):
                return _whole(given)
            with _unless_cut(chunks):
                async for chunk in given:
                    await run(job.turn.write(chunks.add(chunk), None))
            return chunks.response()


class Responder:
    """Runs each answer in a thread."""

    def __init__(self, shutdown_s: float) -> None:
        self._shutdown_s = shutdown_s
        self._jobs: dict[threading.Thread, tuple[_Run, Job]] = {}
        self._is_closed = False
        _responders.add(self)

    def start(self, run: _Run, job: Job) -> Reply:
        """Return when the question is stored. Raises what the store has said against it."""
        if self._is_closed:
            raise RuntimeError(CLOSED)
        run(job.turn.ask(job.question, job.read, job.options))
        answer: Future[Answer] = Future()
        arguments = self._answer, run, job, answer
        # A daemon, because a model that never responds must not keep the process alive.
        thread = threading.Thread(
            target=contextvars.copy_context().run, args=arguments, name="contextstore", daemon=True
        )
        self._jobs[thread] = run, job
        thread.start()
        return Reply(job.turn.question_seq, answer)

    def close(self) -> None:
        """Wait for the running answers, and give up those that take too long."""
        self._is_closed = True
        self._join(self._shutdown_s)
        for run, job in list(self._jobs.values()):
            run(job.turn.leave(SystemExit(), LEAVE_S))
            job.turn.on_stop()
        self._join(LEAVE_S)

    def _join(self, timeout_s: float) -> None:
        until_s = time.monotonic() + timeout_s
        for thread in list(self._jobs):
            if thread.is_alive() and thread is not threading.current_thread():
                thread.join(max(0.0, until_s - time.monotonic()))

    def _answer(self, run: _Run, job: Job, answer: "Future[Answer]") -> None:
        turn, is_new, error = job.turn, False, None
        try:
            if is_new := run(turn.wait()):
                self._take_steps(run, job)
        except Exception as interruption:
            # Ending the model's call from outside makes its SDK raise.
            error = interruption if turn.ending is None else Stopped("The answer has ended.")
        try:
            run(turn.leave(error))
        finally:
            answer.set_result(job.answer(is_new, error))
            del self._jobs[threading.current_thread()]

    def _take_steps(self, run: _Run, job: Job) -> None:
        turn, step = job.turn, 0
        while turn.answer is None:
            for call in turn.calls:
                if job.run_tool is None:
                    return
                job.turn.check_running()
                run(turn.append([_result(call, _plain(job.run_tool(call)))]))
            job.check_step(step)
            window, step = run(turn.window(job.read)), step + 1
            run(turn.append([self._ask(run, job, window)]))

    def _ask(self, run: _Run, job: Job, window: Window[Any]) -> Any:
        """Call the model, pass its text on, and return its whole response."""
        with ExitStack() as stack:
            given, chunks = _plain(job.ask(window)), Chunks()
            if hasattr(given, "__enter__"):  # Leaving it closes the connection to the model.
                given = stack.enter_context(given)
            elif inspect.isgenerator(given):
                stack.callback(given.close)
            if not hasattr(given, "__next__"):
                return _whole(given)
            job.turn.on_stop = lambda: _hang_up(given)
            stack.callback(setattr, job.turn, "on_stop", lambda: None)
            job.turn.check_running()
            with _unless_cut(chunks):
                for chunk in given:
                    run(job.turn.write(chunks.add(chunk), None))
            return chunks.response()


_responders: weakref.WeakSet[Responder] = weakref.WeakSet()


@atexit.register
def _finish_answers() -> None:
    """Django and Flask have no hook for a shutdown, so the end of the process has to do."""
    for responder in list(_responders):
        responder.close()


@contextmanager
def _unless_cut(chunks: Chunks) -> Iterator[None]:
    """Treat the error with which OpenAI's stream helper reports the limit on output as an end."""
    try:
        yield
    except Exception as error:
        if type(error).__name__ != "LengthFinishReasonError":
            raise
        chunks.cut()


async def _started(run_tool: Callable[[ToolCall], Any], call: ToolCall) -> Any:
    """A plain function gets a thread, as in FastAPI, because it would block all other answers."""
    if inspect.iscoroutinefunction(run_tool):
        return run_tool(call)
    return await asyncio.to_thread(run_tool, call)


async def _awaited(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


def _plain(result: Any) -> Any:
    if inspect.isawaitable(result) or hasattr(result, "__aiter__"):
        getattr(result, "close", lambda: None)()
        raise TypeError("`Store` runs plain functions. For async ones, use `AsyncStore`.")
    return result


def _whole(response: Any) -> Any:
    if response is None or hasattr(response, "__next__") or hasattr(response, "__enter__"):
        raise TypeError(
            "Return the model's response, its stream, or its text. `AsyncStore` needs the async"
            " client of your SDK."
        )
    return {"role": "assistant", "content": response} if isinstance(response, str) else response


def _result(call: ToolCall, output: Any) -> JsonObject:
    """The tool has run, so a value that JSON lacks, such as a `Decimal`, must not fail the turn."""

    def as_json(value: Any) -> Any:
        try:
            return json_value(value)
        except TypeError:
            return str(value)

    text = output
    if not isinstance(output, str):
        text = json.dumps(output, default=as_json, ensure_ascii=False, separators=(",", ":"))
    return {"role": "tool", "tool_call_id": call.id, "content": text}


def _hang_up(stream: Iterable[Any]) -> None:
    """Wake a thread that waits for a silent model. Closing its stream would not, so this shuts the
    socket down that httpx exposes. HTTP/2 shares that socket with other calls, so it is left."""
    # OpenAI's `stream()` helpers keep their response private.
    response = getattr(stream, "response", None) or getattr(stream, "_response", None)
    extensions = getattr(response, "extensions", {})
    if "network_stream" in extensions and extensions.get("http_version") == b"HTTP/1.1":
        with suppress(OSError):
            connection = extensions["network_stream"].get_extra_info("socket")
            socket.socket.shutdown(connection, socket.SHUT_RDWR)
