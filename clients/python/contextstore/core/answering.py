"""The steps of one answer: ask the model, run its tools, and ask it again. This module does no I/O.

`take_steps` yields what has to be done next, and `responding.py` does it in a task or a thread.
"""

import inspect
import json
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from contextstore.core.contexts import WindowRead
from contextstore.core.endings import Ending
from contextstore.core.errors import Stopped, ToolError, TurnTaken
from contextstore.core.exchange import Steps, logger
from contextstore.core.messages import JsonObject, json_value
from contextstore.core.outputs import Output
from contextstore.core.responses import ToolCall, Window
from contextstore.core.turns import TurnCalls

TOOL_FAILED = "The call has failed with an error."
"""What the model reads if a tool raises. An exception's own text may have secrets."""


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
    """If this call has paused the turn: the tool calls that wait for a `Decision`."""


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

    def must_wait(self, calls: Sequence[ToolCall]) -> bool:
        """Whether the turn has to pause before these calls. A framework gets them all at once."""
        return any(map(self.lacks_approval, calls if self.run_tool is None else calls[:1]))

    def lacks_approval(self, call: ToolCall) -> bool:
        """Whether a person has to decide before this call may run."""
        if call.approved:
            return False
        if self.run_tool is None:
            return True
        if callable(self.needs_approval):
            return bool(self.needs_approval(call))
        return call.name in self.needs_approval

    def answer(self, is_new: bool, error: BaseException | None) -> Answer:
        """Describe the answer once its turn was left. `error` has interrupted it, or is None."""
        turn = self.turn
        if turn.is_handed_over:  # The worker that finishes it has the new answer.
            return Answer(turn.text, "abandoned", False)
        if isinstance(error, TurnTaken):  # The same, after this worker was frozen or partitioned.
            logger.warning("An answer was given up. %s", error.message)
            return Answer(turn.text, "abandoned", False, error)
        if isinstance(error, Stopped) or not isinstance(error, Exception):
            return Answer(turn.answer or turn.text, turn.ending, is_new, None, turn.undecided)
        logger.error("An answer has failed.", exc_info=error)
        return Answer(turn.text, turn.ending or "failed", is_new, error)


@dataclass(frozen=True)
class AskModel:
    """Call `ask` with this window, and pass what it yields to `output`. If it does not stream, send
    back its response."""

    window: Window[Any]
    output: Output


@dataclass(frozen=True)
class RunTool:
    """Run a call. Send back its output, or throw its exception in."""

    call: ToolCall


Work = AskModel | RunTool | Steps[Any]
"""The next thing to do. For `Steps`, make their requests to the store, and send back the result."""


def take_steps(job: Job) -> Generator[Work, Any, None]:
    """Answer until the turn has ended or is paused."""
    turn, asked = job.turn, 0
    while turn.state == "running":
        if job.run_tool is None and turn.calls and asked:
            yield turn.pause(turn.calls)  # The framework has left them without results.
        elif turn.calls and job.must_wait(turn.calls):
            yield turn.pause([call for call in turn.calls if job.lacks_approval(call)])
        elif turn.calls and job.run_tool is not None:
            turn.check_not_leaving()
            yield from _run_call(turn, turn.calls[0])
        elif asked == job.steps_max:
            raise RuntimeError(f"The model was called {asked} times in one turn; raise steps_max.")
        else:
            turn.check_not_leaving()
            asked += 1
            window = yield turn.window(job.read)
            is_resuming = bool(window.waiting_calls)
            output = Output(turn, runs_tools=job.run_tool is not None, is_resuming=is_resuming)
            whole = yield AskModel(window, output)
            yield output.finish(whole)


def _run_call(turn: TurnCalls, call: ToolCall) -> Generator[Work, Any, None]:
    # The node stores that the call has started, and so never hands it out again.
    yield turn.start(call)
    try:
        result = _result(call, (yield RunTool(call)))
    except ToolError as error:
        result = _error_result(call, str(error) or TOOL_FAILED)
    except Exception:
        logger.exception("The tool %s has raised an error.", call.name)
        result = _error_result(call, TOOL_FAILED)
    yield turn.append([result])


def _result(call: ToolCall, output: Any) -> JsonObject:
    """The tool has run, so a value that JSON lacks, such as a `Decimal`, must not fail the turn."""

    def as_json(value: Any) -> Any:
        try:
            return json_value(value)
        except TypeError:
            return str(value)

    text = output
    if not isinstance(output, str):
        try:
            text = json.dumps(output, default=as_json, ensure_ascii=False, separators=(",", ":"))
        except (TypeError, ValueError):  # It has a cycle, or keys that are no strings.
            text = str(output)
    return {"role": "tool", "tool_call_id": call.id, "content": text}


def _error_result(call: ToolCall, text: str) -> JsonObject:
    part = {"type": "tool_result", "tool_call_id": call.id, "output": text, "is_error": True}
    return {"role": "tool", "parts": [part]}
