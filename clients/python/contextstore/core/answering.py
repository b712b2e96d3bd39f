"""The steps of one answer: ask the model, run its tools, and ask it again. This module does no I/O.

`take_steps` yields what has to be done next, and `responding.py` does it in a task or a thread.
"""

import inspect
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import takewhile
from typing import Any

from contextstore.core import answer_usage, decision_reasons
from contextstore.core.contexts import WindowRead
from contextstore.core.endings import Ending
from contextstore.core.errors import (
    TOOL_FAILED,
    ContextStoreError,
    Stopped,
    ToolError,
    TurnTaken,
    Withdrawn,
    made_verdicts,
)
from contextstore.core.exchange import Steps, logger
from contextstore.core.failures import reason_of
from contextstore.core.items import Usage
from contextstore.core.messages import JsonObject
from contextstore.core.outputs import Output
from contextstore.core.passages import Passages, as_json
from contextstore.core.refusals import AskAgain, refusal_in
from contextstore.core.responses import ToolCall, UserMessage, Window
from contextstore.core.results import error_message, result_message
from contextstore.core.turns import TurnCalls
from contextstore.core.users import UserId
from contextstore.core.verdicts import caught_verdict, verdict_in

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
    token_budget: int | None = None
    """The chat's lower budget for this model, if its provider has refused a window as too large."""
    hidden: tuple[int, ...] = ()
    """The seqs of earlier messages that are hidden now, because the provider refuses them."""
    id: str | None = field(default=None, compare=False)
    """The id under which pages show the answer. Any call that names a message takes it."""
    sender: UserId | None = field(default=None, compare=False)
    """The user who has asked: the `owner` of the call, the user of `open_chat`, or else the one in
    the account's sums."""
    usage: Usage = field(default=Usage(), compare=False)
    """The tokens of the steps that it has now, without broken attempts, and the last model."""
    usage_estimated: bool = field(default=False, compare=False)
    """Whether the store has counted some of them, because the provider has reported none."""
    usage_by_seq: Mapping[int, Usage] = field(default_factory=dict, compare=False)
    """The same by the seq of each step. For a bill, keep the newest entry for each chat and seq,
    because a retry or an approval reports the finished steps again."""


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
    passages: Passages | Callable[[str], Any] | None = None
    guard: Callable[[UserMessage], Any] | None = None

    def __post_init__(self) -> None:
        # A string is a collection too, and a coroutine is always true.
        if isinstance(self.needs_approval, str) or inspect.iscoroutinefunction(self.needs_approval):
            raise TypeError("needs_approval takes a list of tool names, or a plain function.")
        if self.needs_approval and self.run_tool is None:
            raise TypeError(UNGUARDED)
        if isinstance(self.passages, str | Mapping):
            raise TypeError("passages takes a list, or a function that returns one.")
        if not (self.guard is None or callable(self.guard)):
            raise TypeError("guard takes a function, which raises Rejected to refuse a message.")

    @property
    def begin_fields(self) -> JsonObject:
        """The options of the request that begins the turn."""
        fields = {**self.options, "passages": None if self.passages is None else True}
        fields |= {
            "searches": callable(self.passages) or None,
            "guard": callable(self.guard) or None,
        }
        if callable(self.needs_approval):
            return {**fields, "may_need_approval": True}
        return {**fields, "needs_approval": [*self.needs_approval] or None}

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
        self.turn.span.end(error)
        answer = self._answer(is_new, error)
        answer = replace(answer, token_budget=self.turn.token_budget, hidden=self.turn.hidden)
        steps = answer_usage.newest_forms(self.turn.messages)
        return replace(
            answer,
            id=answer_usage.id_of(steps),
            sender=self.turn.sender,
            usage=answer_usage.usage_of(steps),
            usage_estimated=answer_usage.is_estimated(steps),
            usage_by_seq=answer_usage.usage_by_seq(steps),
        )

    def _answer(self, is_new: bool, error: BaseException | None) -> Answer:
        turn = self.turn
        if turn.withdrawal is not None and not isinstance(error, Withdrawn):
            is_own = turn.rejection is not None and reason_of(turn.rejection) == turn.withdrawal
            error = turn.rejection if is_own else Withdrawn(turn.withdrawal)
        if isinstance(error, Withdrawn):
            return Answer("", "failed", is_new, error)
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
class CallApp:
    """Call the app's guard or its function for passages, and send back what it returns."""

    function: Callable[[Any], Any]
    argument: UserMessage | str


@dataclass(frozen=True)
class RunTools:
    """Run calls together. Send back the output or the exception of each, as `Returned`."""

    calls: Sequence[ToolCall]


@dataclass(frozen=True)
class Returned:
    output: Any = None
    error: Exception | None = None


Work = AskModel | CallApp | RunTools | Steps[Any]
"""The next thing to do. For `Steps`, make their requests to the store, and send back the result."""


def store_question(job: Job) -> Generator[Work, Any]:
    """Store the question, and begin its turn if that is possible now. A decision's reason becomes
    part of a tool's result, so the guard gets it first."""
    question, passed = job.question, list[str]()
    if job.guard is not None:
        for text in decision_reasons.reasons_to_check(question):
            message = {"parts": [{"type": "text", "text": text}], "seq": 0, "metadata": {}}
            entry = {"check": "guard", "text": text, "message": message}
            if (yield from _verdict_on(job, entry)) is None:
                passed.append(text)
        question = decision_reasons.with_only(question, passed)
    yield job.turn.ask(question, job.read, job.begin_fields)


def take_steps(job: Job) -> Generator[Work, Any]:
    """Answer until the turn has ended or is paused. A verdict is raised as the app has made it,
    whatever a framework has wrapped around it."""
    try:
        yield from _take_steps(job)
    except Exception as error:
        if (verdict := verdict_in(error)) is None or verdict is error:
            raise
        raise verdict from None


def _take_steps(job: Job) -> Generator[Work, Any]:
    turn, asked = job.turn, 0
    made_verdicts.set(None)  # If a tool of another answer has begun this one, they are not its own.
    turn.runs_tools = job.run_tool is not None
    turn.may_start_early = turn.runs_tools and not callable(job.needs_approval)
    yield from _check(job)
    passages = yield from _give_passages(job)
    while turn.state == "running":
        if job.run_tool is None and turn.open_calls and asked:
            yield turn.pause(turn.open_calls)  # The framework has left them without results.
        elif job.run_tool is None and any(map(job.lacks_approval, turn.open_calls)):
            yield turn.pause([*filter(job.lacks_approval, turn.open_calls)])
        elif job.run_tool is not None and turn.open_calls:
            yield from _run_or_pause(job, job.read if asked < job.steps_max else None)
        elif asked == job.steps_max:
            yield turn.end([], [], "step_limit")
        else:
            turn.check_not_leaving()
            asked += 1
            while not (yield from _ask_model(job)):
                if passages and turn.token_budget:  # Fewer of them may fit now.
                    yield turn.give_passages(passages, job.read)


def _check(job: Job) -> Generator[Work, Any]:
    """Give each message that the node has listed to the app's function, and note the verdict."""
    turn = job.turn
    listed, rejected, turn.unchecked = turn.unchecked, set[int](), []
    for entry in listed:
        if (seq := entry["message"]["seq"]) in rejected:
            continue
        turn.lease.check_running()
        if (verdict := (yield from _verdict_on(job, entry))) is None:
            turn.passed.append(entry["key"])
        else:
            rejected.add(seq)
            yield turn.reject(entry["key"], verdict)


def _verdict_on(job: Job, entry: JsonObject) -> Generator[Work, Any, Withdrawn | None]:
    stored, text = entry["message"], entry["text"]
    try:
        if entry["check"] == "passages":
            assert callable(job.passages)
            as_json((yield CallApp(job.passages, text)))  # A generator runs only when it is read.
            return None
        assert job.guard is not None
        fields = stored["parts"], stored["seq"], stored.get("id"), stored["metadata"]
        result = yield CallApp(job.guard, UserMessage(text, *fields))
    except Exception as error:
        if (verdict := verdict_in(error)) is None:
            raise
        return verdict
    # A guard that returns its verdict would otherwise let everything pass.
    if result is not None:
        raise TypeError("A guard raises Rejected to refuse a message, and otherwise returns None.")
    return None


def _give_passages(job: Job) -> Generator[Work, Any, list[JsonObject]]:
    found, query = job.passages, job.turn.query
    if found is None or query is None or job.turn.state != "running":
        return []
    job.turn.is_searching = True
    given = (yield CallApp(found, query)) if callable(found) else found
    passages = as_json(given)
    job.turn.is_searching = False
    if passages or callable(found):  # The node must hear that the question has passed.
        yield job.turn.give_passages(passages, job.read)
    return passages


def _window(job: Job) -> Generator[Work, Any, Window[Any]]:
    """Return the model's next input, once all that it has was checked."""
    while True:
        yield from _check(job)
        if (window := (yield job.turn.checked_window(job.read))) is not None:
            return window  # type: ignore[no-any-return]


def _ask_model(job: Job) -> Generator[Work, Any, bool]:
    """Returns False if the provider has refused the window, and the node has another one."""
    turn, runs_tools = job.turn, job.run_tool is not None
    window = yield from _window(job)
    has_own_tools = not runs_tools and bool(window.body.keys() & {"tools", "toolConfig"})
    if turn.guarded and has_own_tools:
        raise TypeError(f"These tools need an approval: {', '.join(turn.guarded)}. {UNGUARDED}")
    made_verdicts.set([])
    output = Output(turn, job.read, window, runs_tools)
    try:
        whole = yield AskModel(window, output)
        if (verdict := caught_verdict()) is not None:
            raise verdict
        yield output.finish(whole)
    except AskAgain:
        return False
    except Exception as error:
        verdict = verdict_in(error)  # At once, before another answer can take it for its own.
        yield output.hand_in_results()
        if (verdict := verdict or caught_verdict()) is not None:
            raise verdict from None
        if (yield output.may_ask_again(refusal_in(error), error)):
            return False
        raise
    return True


def _run_or_pause(job: Job, read: WindowRead | None) -> Generator[Work, Any]:
    """`read` is the window that the model gets next, if it is to be asked again."""
    turn = job.turn
    # Calls that have started run even during a shutdown, or their outcome would be unknown.
    if not (calls := [call for call in turn.calls if call.id in turn.started]):
        if not (calls := turn.calls and job.next_calls()):
            own = [*filter(job.lacks_approval, turn.calls)]
            yield turn.pause([*own, *turn.undecided], judged=[call.name for call in own])
            return
        turn.check_not_leaving()
        # The node stores that the calls have started, and so never hands them out again.
        if not (yield turn.start(calls)):
            return
    returned = yield RunTools(calls)
    results = [*map(_message, calls, returned, strict=False)]
    if verdict := next(filter(None, (verdict_in(each.error) for each in returned)), None):
        for result in results:  # The model must know which calls have run.
            with suppress(ContextStoreError):
                yield turn.hand_in(result)
        raise verdict
    try:
        while results:
            result = results.pop(0)
            yield turn.append([result]) if results else turn.add_result(result, read)
    except Stopped:
        for result in results:
            yield turn.hand_in(result)
        raise


def _message(call: ToolCall, returned: Returned) -> JsonObject:
    if verdict_in(returned.error) is not None:
        return error_message(call, TOOL_FAILED)
    try:
        if returned.error is not None:
            raise returned.error
        return result_message(call, returned.output)
    except ToolError as error:
        return error_message(call, str(error) or TOOL_FAILED)
    except Exception:
        logger.exception("The tool %s has raised an error.", call.name)
        return error_message(call, TOOL_FAILED)
