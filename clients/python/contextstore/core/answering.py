"""The steps of one answer: ask the model, run its tools, and ask it again. This module does no I/O.

`take_steps` yields what has to be done next, and `responding.py` does it in a task or a thread.
"""

import inspect
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Any

from contextstore.core.contexts import WindowRead
from contextstore.core.endings import Ending
from contextstore.core.errors import TOOL_FAILED, Stopped, ToolError, TurnTaken
from contextstore.core.exchange import Steps, logger
from contextstore.core.messages import JsonObject
from contextstore.core.outputs import Output
from contextstore.core.responses import ToolCall, Window
from contextstore.core.results import error_message, result_message
from contextstore.core.turns import TurnCalls

TOGETHER_MAX = 16
"""How many calls of tools that only read may run at once."""

UNGUARDED = (
    "`respond` cannot hold a call back for an approval unless `run_tool` runs it. Pass `run_tool`,"
    " or use your framework's own approvals."
)


@dataclass(frozen=True)
class Answer:
    """How a question was answered."""

    text: str
    """The text after the last tool call. For a broken answer, the text so far."""
    ending: Ending | None
    """None if the turn is paused at a tool call, until a person has decided."""
    is_new: bool
    """Whether this call has written the answer. A repeated question gets the same answer, and so do
    questions that were answered together. A bot should send only new ones."""
    error: Exception | None = None
    """Why the answer has failed in this call. It is logged too."""
    undecided: tuple[ToolCall, ...] = ()
    """If the turn is paused: the tool calls that wait for a `Decision`."""


@dataclass(frozen=True)
class Job:
    """One call of `respond`."""

    turn: TurnCalls
    question: Any
    options: Mapping[str, Any]
    read: WindowRead
    ask: Callable[[Window[Any]], Any]
    run_tool: Callable[[ToolCall], Any] | None
    needs_approval: Collection[str] | Callable[[ToolCall], bool]
    steps_max: int

    def __post_init__(self) -> None:
        # A string is a collection too, and a coroutine is always true.
        if isinstance(self.needs_approval, str) or inspect.iscoroutinefunction(self.needs_approval):
            raise TypeError("needs_approval takes a list of tool names, or a plain function.")
        if self.needs_approval and self.run_tool is None:
            raise TypeError(UNGUARDED)

    @property
    def begin_fields(self) -> JsonObject:
        """The options of the request that begins the turn."""
        if callable(self.needs_approval):
            return {**self.options, "may_need_approval": True}
        return {**self.options, "needs_approval": [*self.needs_approval] or None}

    def lacks_approval(self, call: ToolCall) -> bool:
        """Whether a person has to decide about a call that the node has handed out."""
        if call.approved:
            return False
        if self.run_tool is None:
            return True
        return callable(self.needs_approval) and bool(self.needs_approval(call))

    def next_calls(self) -> list[ToolCall]:
        """Return the calls to run now: the first, or the leading ones that only read."""
        calls = self.turn.calls[:TOGETHER_MAX]
        if self.lacks_approval(calls[0]):
            return []
        if not calls[0].read_only:
            return calls[:1]
        others = takewhile(lambda call: call.read_only and not self.lacks_approval(call), calls[1:])
        return [calls[0], *others]

    def answer(self, is_new: bool, error: BaseException | None) -> Answer:
        """Describe the answer once its turn was left. `error` has interrupted it, or is None."""
        turn = self.turn
        turn.span.end(error)
        if turn.is_handed_over:  # The worker that finishes it has the new answer.
            return Answer(turn.text, "abandoned", False)
        if isinstance(error, TurnTaken):  # The same, after this worker was frozen or partitioned.
            logger.warning("An answer was given up. %s", error.message)
            return Answer(turn.text, "abandoned", False, error)
        if isinstance(error, Stopped) or not isinstance(error, Exception):
            undecided = turn.undecided if turn.state == "paused" else ()
            return Answer(turn.answer or turn.text, turn.ending, is_new, None, undecided)
        logger.error("An answer has failed.", exc_info=error)
        return Answer(turn.text, turn.ending or "failed", is_new, error)


@dataclass(frozen=True)
class AskModel:
    """Call `ask` with this window, and pass what it yields to `output`. If it does not stream, send
    back its response."""

    window: Window[Any]
    output: Output


@dataclass(frozen=True)
class RunTools:
    """Run calls together. Send back the output or the exception of each, as `Returned`."""

    calls: Sequence[ToolCall]


@dataclass(frozen=True)
class Returned:
    output: Any = None
    error: Exception | None = None


Work = AskModel | RunTools | Steps[Any]
"""The next thing to do. For `Steps`, make their requests to the store, and send back the result."""


def take_steps(job: Job) -> Generator[Work, Any, None]:
    """Answer until the turn has ended or is paused."""
    turn, asked = job.turn, 0
    while turn.state == "running":
        if job.run_tool is None and turn.open_calls and asked:
            yield turn.pause(turn.open_calls)  # The framework has left them without results.
        elif job.run_tool is None and any(map(job.lacks_approval, turn.open_calls)):
            yield turn.pause([*filter(job.lacks_approval, turn.open_calls)])
        elif job.run_tool is not None and turn.open_calls:
            yield from _run_or_pause(job)
        elif asked == job.steps_max:
            yield turn.end([], [], "step_limit")
        else:
            turn.check_not_leaving()
            asked += 1
            yield from _ask_model(job)


def _ask_model(job: Job) -> Generator[Work, Any, None]:
    turn, runs_tools = job.turn, job.run_tool is not None
    window = yield turn.window(job.read)
    if turn.guarded and not runs_tools and window.body.keys() & {"tools", "toolConfig"}:
        raise TypeError(f"These tools need an approval: {', '.join(turn.guarded)}. {UNGUARDED}")
    output = Output(turn, runs_tools, is_resuming=bool(window.waiting_calls))
    try:
        whole = yield AskModel(window, output)
        yield output.finish(whole)
    except Exception:
        yield output.hand_in_results()
        raise


def _run_or_pause(job: Job) -> Generator[Work, Any, None]:
    turn = job.turn
    if not (calls := turn.calls and job.next_calls()):
        own = [*filter(job.lacks_approval, turn.calls)]
        yield turn.pause([*own, *turn.undecided], judged=[call.name for call in own])
        return
    turn.check_not_leaving()
    # The node stores that the calls have started, and so never hands them out again.
    if not (yield turn.start(calls)):
        return
    returned = yield RunTools(calls)
    results = [*map(_message, calls, returned)]
    try:
        while results:
            yield turn.append([results.pop(0)])
    except Stopped:
        for result in results:
            yield turn.hand_in(result)
        raise


def _message(call: ToolCall, returned: Returned) -> JsonObject:
    try:
        if returned.error is not None:
            raise returned.error
        return result_message(call, returned.output)
    except ToolError as error:
        return error_message(call, str(error) or TOOL_FAILED)
    except Exception:
        logger.exception("The tool %s has raised an error.", call.name)
        return error_message(call, TOOL_FAILED)
