"""Answers questions in tasks or threads that the store's client owns.

A web framework ends a request's work when its tab closes. An answer must go on, so that a reloaded
page can join it. So `respond` hands the whole turn to this module, and the request only follows it.
"""

import asyncio
import atexit
import contextvars
import inspect
import socket
import threading
import time
import weakref
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Generator,
    Iterable,
    Iterator,
    Sequence,
)
from concurrent.futures import Future, InvalidStateError
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from functools import cache
from typing import Any, Protocol

from contextstore.core import lazy_results, stream_bytes
from contextstore.core.answering import (
    Answer,
    AskModel,
    CallApp,
    Job,
    Returned,
    RunTools,
    Work,
    store_question,
    take_steps,
)
from contextstore.core.background import Background
from contextstore.core.cancelling import cancel_run
from contextstore.core.chunks import STREAM_ADVICE
from contextstore.core.contexts import current_answer
from contextstore.core.errors import Stopped, Withdrawn
from contextstore.core.exchange import Steps, logger
from contextstore.core.failures import Stalled
from contextstore.core.leases import current_lease, when_parent_stops
from contextstore.core.outputs import Output
from contextstore.core.raw_streams import is_untouched
from contextstore.core.responses import ToolCall
from contextstore.core.running_calls import RETURN_S
from contextstore.core.tracing import untraced
from contextstore.core.turns import HandOver, TurnCalls

LEAVE_S = 2.0
"""How long a client that closes waits for the store to mark the answers that it gives up."""

NOT_TAKEN_OVER = "The function that takes over an answer has raised an error."

CLOSED = "The store's client is closed. Create it once, and close it when your app shuts down."


class AsyncReply:
    """An answer that is being written in the background. You need not keep or await it."""

    def __init__(
        self,
        question_seq: int,
        task: asyncio.Task[Answer],
        sse: Callable[[], AsyncIterator[bytes]],
        stop: Callable[[], None],
    ) -> None:
        self.question_seq = question_seq
        """The seq of the stored question."""
        self._task, self._sse, self._stop = task, sse, stop

    def sse(self) -> AsyncIterator[bytes]:
        """Return the answer as the body of a response to the AI SDK's `useChat`, whichever worker
        writes it. Closing it does not stop the answer.

            StreamingResponse(reply.sse(), headers=contextstore.SSE_HEADERS)
        """
        return self._sse()

    async def result(self) -> Answer:
        """Wait until the answer has ended. Cancelling this wait does not stop the answer. But if a
        tool of another answer waits here, a stop of that answer stops this one too."""
        with when_parent_stops(self._stop):
            return await asyncio.shield(self._task)


class Reply:
    """An answer that is being written in the background. You need not keep it or wait for it."""

    def __init__(
        self,
        question_seq: int,
        answer: Future[Answer],
        sse: Callable[[], Iterator[bytes]],
        stop: Callable[[], None],
    ) -> None:
        self.question_seq = question_seq
        """The seq of the stored question."""
        self._answer, self._sse, self._stop = answer, sse, stop

    def sse(self) -> Iterator[bytes]:
        """Return the answer as the body of a response to the AI SDK's `useChat`, whichever worker
        writes it. Closing it does not stop the answer.

            Response(reply.sse(), headers=contextstore.SSE_HEADERS)
        """
        return self._sse()

    def result(self) -> Answer:
        """Wait until the answer has ended. If a tool of another answer waits here, a stop of that
        answer stops this one too."""
        with when_parent_stops(self._stop):
            return self._answer.result()


class _AsyncRun(Protocol):
    async def __call__[T](self, steps: Steps[T]) -> T: ...


class _Run(Protocol):
    def __call__[T](self, steps: Steps[T]) -> T: ...


class AsyncResponder:
    """Runs each answer in a task."""

    def __init__(self, shutdown_s: float) -> None:
        self._shutdown_s = shutdown_s
        self._tasks: set[asyncio.Task[Any]] = set()
        self._turns: weakref.WeakSet[TurnCalls] = weakref.WeakSet()
        self._claiming: set[asyncio.Task[None]] = set()
        self.is_closed = False

    async def start(
        self, run: _AsyncRun, job: Job, sse: Callable[[], AsyncIterator[bytes]]
    ) -> AsyncReply:
        """Return when the question is stored. Raises what the store has said against it."""
        if self.is_closed:
            raise RuntimeError(CLOSED)
        stored: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._turns.add(job.turn)
        task = self._spawn(self._answer(run, job, stored))
        task.add_done_callback(lambda _: stored.cancel())
        task.add_done_callback(lambda _: job.turn.span.end(None))  # It may be cancelled twice.
        await stored

        def stop() -> None:
            self._spawn(run(job.turn.stop()))

        return AsyncReply(job.turn.question_seq, task, sse, stop)

    def keep_claiming(self, claim: Callable[[], Awaitable[object]]) -> None:
        """Call `claim` again and again, until this is closed."""

        async def repeat() -> None:
            while True:
                await claim()

        with untraced():
            self._claiming.add(asyncio.create_task(repeat()))

    def start_takeover(self, work: Callable[[], Awaitable[None]]) -> Callable[[], Awaitable[None]]:
        """Run an app's function in the background. Returns a function that waits for its end."""
        task = self._spawn(_logged(work))
        return lambda: asyncio.shield(task)

    def _spawn[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        self._tasks.add(task := asyncio.create_task(work))
        task.add_done_callback(self._tasks.discard)
        return task

    async def close(self) -> None:
        """Wait for the running answers, and give up those that take too long. Those that another
        worker can take over are handed over after their present step."""
        self.is_closed = True
        while self._claiming:
            self._claiming.pop().cancel()
        for turn in self._turns:
            turn.note_shutdown()
        for timeout_s in self._shutdown_s, LEAVE_S, LEAVE_S:
            if self._tasks:
                for late in (await asyncio.wait(self._tasks, timeout=timeout_s))[1]:
                    late.cancel()

    async def _answer(self, run: _AsyncRun, job: Job, stored: asyncio.Future[None]) -> Answer:
        turn, is_new, error = job.turn, False, None
        try:
            await self._follow(run, job, store_question(job))
        except Exception as refusal:
            if stored.done():  # The request is gone, so only the log can tell.
                return job.answer(False, refusal)
            stored.set_exception(refusal)
            return Answer("", "failed", False, refusal)
        with suppress(asyncio.InvalidStateError):
            stored.set_result(None)
        task = asyncio.current_task()
        assert task is not None
        try:
            with turn.heartbeat.stalling.calling(task.cancel):
                if is_new := await run(turn.wait()):
                    await self._do_all(run, job)
        except (Exception, asyncio.CancelledError, HandOver) as interruption:
            error = _stalled(job) if turn.heartbeat.has_stalled else interruption
        await run(turn.leave(error))
        return job.answer(is_new, error)

    async def _do_all(self, run: _AsyncRun, job: Job) -> None:
        job.turn.span.start()
        current_lease.set(job.turn.lease)
        await self._follow(run, job, take_steps(job))

    async def _follow(self, run: _AsyncRun, job: Job, steps: Generator[Work, Any]) -> None:
        work = _next_work(steps)
        while work is not None:
            try:
                result = await self._do(run, job, work)
            except Exception as error:
                work = _next_work(steps, error=error)
            else:
                work = _next_work(steps, result)

    async def _do(self, run: _AsyncRun, job: Job, work: Work) -> Any:
        match work:
            case AskModel():
                return await self._ask_until_stopped(run, job, work)
            case CallApp(function, argument):
                return await _called(function, argument)
            case RunTools([call]):
                return [await _run_async(job, call)]
            case RunTools(calls):
                return await asyncio.gather(*[_run_async(job, call) for call in calls])
            case _:
                return await run(work)

    async def _ask_until_stopped(self, run: _AsyncRun, job: Job, work: AskModel) -> Any:
        """A stop cancels only `ask`. A call of `run_tool` finishes, so that its result is known."""
        asking = asyncio.create_task(self._ask(run, job, work))

        def cancel() -> None:
            delay_s = RETURN_S if work.output.waits_for_calls else 0
            timer = asyncio.get_running_loop().call_later(delay_s, asking.cancel)
            asking.add_done_callback(lambda _: timer.cancel())

        try:
            with job.turn.lease.stopping.calling(cancel):
                job.turn.lease.check_running()
                return await asking
        except asyncio.CancelledError:
            job.turn.lease.check_running()
            raise
        finally:
            asking.cancel()

    async def _ask(self, run: _AsyncRun, job: Job, work: AskModel) -> Any:
        """Call `ask`, and pass on what it yields. Returns its response if it does not stream."""
        current_answer.set(job.turn.path)
        async with AsyncExitStack() as stack:
            given = await _awaited(job.ask(work.window))
            if hasattr(given, "__aenter__"):  # Leaving it closes the connection to the model.
                given = await stack.enter_async_context(given)
            elif hasattr(given, "aclose"):
                stack.push_async_callback(given.aclose)
            if not hasattr(given, "__aiter__"):
                return _whole(given)
            work.output.stream = given
            items = stream_bytes.read_async(given) if is_untouched(given) else aiter(given)
            with _unless_cut(work.output):
                async for item in items:
                    try:
                        if not work.output.add_quickly(item):
                            await run(work.output.add(item))
                    except BaseException:
                        await cancel_run(items)
                        raise
            return None


class Responder:
    """Runs each answer in a thread."""

    def __init__(self, shutdown_s: float) -> None:
        self._shutdown_s = shutdown_s
        self._jobs: dict[threading.Thread, tuple[_Run, Job]] = {}
        self._takeovers: weakref.WeakSet[threading.Thread] = weakref.WeakSet()
        self.is_closed = False
        _responders.add(self)

    def start(self, run: _Run, job: Job, sse: Callable[[], Iterator[bytes]]) -> Reply:
        """Return when the question is stored. Raises what the store has said against it."""
        if self.is_closed:
            raise RuntimeError(CLOSED)
        self._follow(run, job, store_question(job))
        _finish_at_exit()
        answer: Future[Answer] = Future()
        arguments = self._answer, run, job, answer
        # A daemon, because a model that never responds must not keep the process alive.
        thread = threading.Thread(
            target=contextvars.copy_context().run, args=arguments, name="contextstore", daemon=True
        )
        self._jobs[thread] = run, job
        thread.start()

        def stop() -> None:
            Background().start(lambda: run(job.turn.stop()))

        return Reply(job.turn.question_seq, answer, sse, stop)

    def keep_claiming(self, claim: Callable[[], object]) -> None:
        """Call `claim` again and again, until this is closed."""

        def repeat() -> None:
            try:
                while not self.is_closed:
                    claim()
            except Exception:
                if not self.is_closed:  # Otherwise its connection was closed under it.
                    raise

        with untraced():
            threading.Thread(target=repeat, name="contextstore", daemon=True).start()

    def start_takeover(self, work: Callable[[], None]) -> Callable[[], None]:
        """Run an app's function in the background. Returns a function that waits for its end."""

        def logged() -> None:
            try:
                work()
            except Exception:
                logger.exception(NOT_TAKEN_OVER)

        _finish_at_exit()
        thread = threading.Thread(target=logged, name="contextstore", daemon=True)
        thread.start()
        self._takeovers.add(thread)
        return thread.join

    def close(self) -> None:
        """Wait for the running answers, and give up those that take too long. Those that another
        worker can take over are handed over after their present step."""
        self.is_closed = True
        for _, job in list(self._jobs.values()):
            job.turn.note_shutdown()
        self._join(self._shutdown_s)
        for run, job in list(self._jobs.values()):
            run(job.turn.leave(SystemExit(), LEAVE_S))
            job.turn.span.end(None)  # Its thread may never return.
            job.turn.lease.stopping.send()
        self._join(LEAVE_S)

    def _join(self, timeout_s: float) -> None:
        until_s = time.monotonic() + timeout_s
        for thread in [*self._jobs, *self._takeovers]:
            if thread.is_alive() and thread is not threading.current_thread():
                thread.join(max(0.0, until_s - time.monotonic()))

    def _answer(self, run: _Run, job: Job, answer: Future[Answer]) -> None:
        turn, is_new = job.turn, False
        error: BaseException | None = None
        # A thread cannot be cancelled, so another one ends the turn.
        giving_up = threading.Thread(target=self._give_up, args=(run, job, answer), daemon=True)

        def give_up_once() -> None:
            if not giving_up.ident:
                giving_up.start()

        try:
            with turn.heartbeat.stalling.calling(give_up_once):
                if is_new := run(turn.wait()):
                    self._do_all(run, job)
        except Exception as interruption:
            error = _cause(job, interruption)
        except HandOver as handover:
            error = handover
        try:
            run(turn.leave(error))
        finally:
            if not giving_up.ident:
                with suppress(InvalidStateError):
                    answer.set_result(job.answer(is_new, error))
            del self._jobs[threading.current_thread()]

    def _give_up(self, run: _Run, job: Job, answer: Future[Answer]) -> None:
        error = _stalled(job)
        try:
            run(job.turn.leave(error))
            job.turn.lease.stopping.send()
        finally:
            with suppress(InvalidStateError):
                answer.set_result(job.answer(True, error))

    def _do_all(self, run: _Run, job: Job) -> None:
        job.turn.span.start()
        current_lease.set(job.turn.lease)
        self._follow(run, job, take_steps(job))

    def _follow(self, run: _Run, job: Job, steps: Generator[Work, Any]) -> None:
        work = _next_work(steps)
        while work is not None:
            try:
                result = self._do(run, job, work)
            except Exception as error:
                work = _next_work(steps, error=error)
            else:
                work = _next_work(steps, result)

    def _do(self, run: _Run, job: Job, work: Work) -> Any:
        match work:
            case AskModel():
                return contextvars.copy_context().run(self._ask, run, job, work)
            case CallApp(function, argument):
                return _plain(function(argument))
            case RunTools(calls):
                return _run_together(job, calls)
            case _:
                return run(work)

    def _ask(self, run: _Run, job: Job, work: AskModel) -> Any:
        """Call `ask`, and pass on what it yields. Returns its response if it does not stream."""
        current_answer.set(job.turn.path)
        with ExitStack() as stack:
            given = _plain(job.ask(work.window))
            if hasattr(given, "__enter__"):  # Leaving it closes the connection to the model.
                given = stack.enter_context(given)
            elif inspect.isgenerator(given):
                stack.callback(given.close)
            if not hasattr(given, "__next__"):
                return _whole(given)
            work.output.stream = given
            stack.enter_context(job.turn.lease.stopping.calling(lambda: _hang_up(given)))
            job.turn.lease.check_running()
            with _unless_cut(work.output):
                for item in stream_bytes.read(given) if is_untouched(given) else given:
                    if not work.output.add_quickly(item):
                        run(work.output.add(item))
            return None


_responders: weakref.WeakSet[Responder] = weakref.WeakSet()


@cache
def _finish_at_exit() -> None:
    """Exit handlers run in reverse order. So this is called at the first answer, when the app has
    set up what answers use, such as the exporter of their spans."""
    atexit.register(_finish_answers)


def _finish_answers() -> None:
    """Django and Flask have no hook for a shutdown, so the end of the process has to do."""
    for responder in list(_responders):
        responder.close()


def _next_work(
    steps: Generator[Work, Any], result: Any = None, error: Exception | None = None
) -> Work | None:
    """Report how the last work went, and return the next, or None at the end."""
    try:
        return steps.send(result) if error is None else steps.throw(error)
    except StopIteration:
        return None


def _stalled(job: Job) -> TimeoutError:
    answer_s = job.turn.heartbeat.answer_s
    return Stalled(
        f"Neither the model nor a tool has made progress for {answer_s:g} seconds. If they may take"
        " that long, raise answer_s."
    )


def _cause(job: Job, error: Exception) -> Exception:
    """Return why an answer has ended. Ending the model's call from outside makes its SDK raise."""
    if isinstance(error, Withdrawn):
        return error
    try:
        job.turn.lease.check_running()
    except Exception as cause:
        return cause
    return error if job.turn.ending is None else Stopped("The answer has ended.")


@contextmanager
def _unless_cut(output: Output) -> Iterator[None]:
    """Treat the error with which OpenAI's stream helper reports the limit on output as an end."""
    try:
        yield
    except Exception as error:
        if type(error).__name__ != "LengthFinishReasonError":
            raise
        output.cut()


async def _logged(work: Callable[[], Awaitable[None]]) -> None:
    try:
        await work()
    except Exception:
        logger.exception(NOT_TAKEN_OVER)


async def _run_async(job: Job, call: ToolCall) -> Returned:
    assert job.run_tool is not None
    try:
        output = await _called(job.run_tool, call)
        return Returned(await lazy_results.read_async(output))
    except Exception as error:
        return Returned(error=error)


async def _called[T](function: Callable[[T], Any], argument: T) -> Any:
    """A plain function gets a thread, as in FastAPI, because it would block all other answers."""
    if inspect.iscoroutinefunction(function):
        return await function(argument)
    return await _awaited(await asyncio.to_thread(function, argument))


def _run_together(job: Job, calls: Sequence[ToolCall]) -> list[Returned]:
    """The first runs in this thread. The threads of a pool would hold up the process's exit."""
    returned = [Returned(error=RuntimeError("The tool has ended its thread."))] * len(calls)

    def run(index: int) -> None:
        assert job.run_tool is not None
        try:
            output = _plain(job.run_tool(calls[index]))
            returned[index] = Returned(lazy_results.read(output))
        except Exception as error:
            returned[index] = Returned(error=error)

    threads = [
        threading.Thread(target=contextvars.copy_context().run, args=(run, index), daemon=True)
        for index in range(1, len(calls))
    ]
    for thread in threads:
        thread.start()
    run(0)
    for thread in threads:
        thread.join()
    return returned


async def _awaited(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


def _plain(result: Any) -> Any:
    # LiteLLM's streams can be read in both ways.
    is_async_stream = hasattr(result, "__aiter__") and not hasattr(result, "__next__")
    if inspect.isawaitable(result) or is_async_stream:
        getattr(result, "close", lambda: None)()
        raise TypeError("`Store` runs plain functions. For async ones, use `AsyncStore`.")
    return result


def _whole(response: Any) -> Any:
    if response is None or hasattr(response, "__next__") or hasattr(response, "__enter__"):
        raise TypeError(
            "Return the model's response, its stream, or its text. `AsyncStore` needs the async"
            " client of your SDK."
        )
    # Bedrock's response has its events in a field.
    stream: Any = response.get("stream") if isinstance(response, dict) else response
    if hasattr(stream, "__iter__") and hasattr(stream, "close"):
        stream.close()
        raise TypeError(f"`respond` cannot read this SDK's stream. {STREAM_ADVICE}")
    return {"role": "assistant", "content": response} if isinstance(response, str) else response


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
