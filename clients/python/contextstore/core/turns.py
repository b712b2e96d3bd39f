"""A worker's side of a turn: one or more questions, and the answer to them.

The node has all the rules (docs/api/turns.md). This module only begins a turn and writes to it.
`heartbeats.py` makes the third call, which has the streamed text.
"""

import copy
import dataclasses
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Literal

from contextstore.core import cues
from contextstore.core.accounts import TERMS
from contextstore.core.chunks import check_has_text
from contextstore.core.contexts import ContextCalls, MessageName, WindowRead, new_key
from contextstore.core.cues import Cue
from contextstore.core.drafts import Bill, Draft
from contextstore.core.endings import Ending, reasons_in, word_of
from contextstore.core.errors import (
    Conflict,
    ContextStoreError,
    InvalidRequest,
    NotFound,
    Rejected,
    Stopped,
    StorageLimitExceeded,
    TooLarge,
    Unavailable,
    Withdrawn,
)
from contextstore.core.exchange import Pause, Response, Steps, logger
from contextstore.core.failures import failure_fields, reason_of
from contextstore.core.heartbeats import REFUSALS, Heartbeat
from contextstore.core.items import is_by_model, is_response
from contextstore.core.leases import Lease, Role
from contextstore.core.live import TIMEOUT_S, LiveChannel
from contextstore.core.messages import JsonObject, encode, extract_messages
from contextstore.core.pages import ASKING_AGAIN, ChatRequest
from contextstore.core.passages import REQUEST_BYTES_MAX, for_request
from contextstore.core.refused_results import send_results
from contextstore.core.responses import Decision, ToolCall, Window, parse_response
from contextstore.core.takeovers import Takeover
from contextstore.core.tracing import AnswerSpan
from contextstore.core.ui_parts import awaits_approval, is_approved, is_tool_part, with_denial

IfBusy = Literal["wait", "stop"]

WAIT_S = 2.0
"""How long a request may wait at the node for another worker's turn to end."""

SKIPPED_SAVES_S = 10.0
"""For how long pages get no new parts, after a save has found the store down."""

WINDOW_TRIES = 3
"""How often a turn with a guard asks for a window that the node was too busy to send."""

WAITING_TURN_BYTES = 64 << 10
"""What a turn that waits for the store is taken to hold besides its request."""


_POLL_FIELDS = (
    *("token", "regenerate", "hold_calls", "may_need_approval", "recovery"),
    *("passages", "searches", "guard"),
)


class HandOver(BaseException):
    """Ends a worker's part of an answer between two steps. Like a cancellation, it is no error."""


class TurnCalls:
    """The logic behind `Context.turn`. This class does no I/O itself.

    With `is_patient`, its requests outlast an outage of the store, as in the background they can.
    Unless it `steers`, its windows have no question that has come since the turn began.
    """

    def __init__(
        self,
        context: ContextCalls,
        answer_s: float,
        live: LiveChannel,
        is_patient: bool = False,
        steers: bool = True,
    ) -> None:
        self.lease = Lease()
        self.span = AnswerSpan(context, self.lease)
        self.heartbeat = Heartbeat(
            context, live, self.lease, answer_s, lambda: self.draft, self._give_up
        )
        self.answer: str | None = None
        self.messages: list[dict[str, Any]] = []
        self._listed: list[ToolCall] = []
        """The calls that the node has handed out."""
        self.runs_tools = False
        """Whether this worker runs each call itself. Otherwise the app or its framework does."""
        self.undecided: tuple[ToolCall, ...] = ()
        """The calls that wait for a person's decision."""
        self.started: list[str] = []
        """The ids of the `calls` that the last write has started."""
        self.may_start_early = False
        """Whether a write may start the next calls, because only the node judges them."""
        self.guarded: list[str] = []
        """The tools of which the node hands out no call undecided."""
        self.question_seq = 0
        self.sender = context.checked.user if context.checked else None
        self.query: str | None = None
        """The text of the questions, if the answer needs the passages that this worker has."""
        self.is_searching = False
        """Whether the app is finding those passages. It then sees no other question."""
        self.unchecked: list[JsonObject] = []
        """The messages that the app has to check before the node hands a window out."""
        self.passed: list[str] = []
        """The keys of those that it has passed. They go with the next write."""
        self.rejection: Withdrawn | None = None
        """The app's newest verdict on one of them."""
        self.withdrawal: str | None = None
        """The reason, if somebody else has withdrawn the answer that this worker was writing."""
        self.token_budget: int | None = None
        self.hidden: tuple[int, ...] = ()
        """What refusals have led to, as in `Answer`."""
        self.draft = Draft()
        self.position: JsonObject = {}
        """Says which answer a page is to get as chunks, and what it has of it."""
        self.unreported = Bill()
        self.is_handed_over = False
        self.path, self.clock = context.path, context.exchange.nodes.clock
        self._context, self._live, self._is_patient = context, live, is_patient
        self._steering: JsonObject = {} if steers else {"steer": False}
        """Goes with each write, because the node does not remember it."""
        self._is_leaving = self._can_hand_over = self._is_writer_silent = False
        self._skips_saves_until = 0.0
        self._last_seq = 0
        """The answer's newest message that a response has named."""
        self._is_given_up = False
        self._window: tuple[WindowRead, Window] | None = None
        """The window that came with the beginning, until the app takes it."""
        self._finish_reason: object = None
        self._sources: list[JsonObject] = []
        """The answer's parts that name its passages."""
        self._repeat: tuple[JsonObject, WindowRead | None] = {}, None
        """The request with which a worker asks whether its turn has come."""
        self._early_decision: tuple[JsonObject, WindowRead | None, JsonObject] | None = None
        """A page's request that has to be sent again when the running turn has paused."""

    @property
    def state(self) -> str:
        return self.lease.state

    @property
    def ending(self) -> Ending | None:
        return self.lease.ending

    @property
    def calls(self) -> list[ToolCall]:
        """The calls that may run now."""
        return self._listed or self._held_calls

    @property
    def _held_calls(self) -> list[ToolCall]:
        """The approved calls of a UI message that another `respond` has paused, as the AI SDK's
        does. The node does not list those."""
        held = self.draft.held if self.runs_tools else ()
        parts = [part for message in held for part in message.get("parts", ())]
        return [
            ToolCall(part["toolCallId"], _tool_of(part), part.get("input"), approved=True)
            for part in filter(is_approved, parts)
        ]

    @property
    def open_calls(self) -> list[ToolCall]:
        """The calls without a result, also those that may not run yet."""
        return [*self.calls, *self.undecided]

    @property
    def text(self) -> str:
        """What was streamed since the last step."""
        return self.draft.text

    def ask(
        self, question: Any, read: WindowRead | None, options: Mapping[str, Any]
    ) -> Steps[None]:
        """Store the question, and begin its turn if that is possible now. Call `wait` next.
        `options` are fields of the request, and `recall`."""
        body = {name: value for name, value in options.items() if value is not None}
        query = {"create": "true", "recall": str(body.pop("recall", "")).lower() or None}
        body |= {"token": self.lease.token, "retry": True, **_named(question)}
        self._can_hand_over = "recovery" in body
        if isinstance(question, Cue):
            yield from self._begin_when_free(question, body, read, query)
        else:
            yield from self._begin(body, read, query)
        if "takeover" in body and self.lease.role == "waiting":  # Another worker was faster.
            self.lease.role = "left"
        if self.state == "waiting" and _is_posted_answer(body):
            self._early_decision = body, read, query
        # A worker that waits may begin the next turn, but it never retries one.
        poll = {name: body[name] for name in (*_POLL_FIELDS, *TERMS) if name in body}
        named = body.get("question", self.question_seq)
        self._repeat = {**poll, "question": named, "retry": False, "wait_s": WAIT_S}, read
        # A page that followed a dead writer's answer would only be told to try again.
        while self._is_writer_silent and isinstance(question, ChatRequest):
            yield from self._begin({**self._repeat[0], "follow": True}, read)

    def wait(self) -> Steps[bool]:
        """Wait while other workers are busy. Returns whether this worker is to answer."""
        while self.lease.role == "waiting" and self.state in ("waiting", "running"):
            self.check_not_leaving()
            try:
                yield from self._patiently(partial(self._begin, *self._repeat), self._repeat[0])
            except NotFound:  # The chat was purged during the wait.
                self._note({"state": "stopped", "messages": []})
        if self._early_decision is not None and self.state == "paused":
            self.lease.role = "waiting"
            yield from self._begin(*self._early_decision)
        if self.lease.role == "waiting":
            self.lease.role = "left"
        yield from self.heartbeat.keep_alive()
        return self.lease.role != "left"

    def _begin_when_free(
        self, cue: Cue, body: JsonObject, read: WindowRead | None, query: JsonObject
    ) -> Steps[None]:
        """Send a cue until the node has taken it. Raises `Busy`."""
        until_s = self.clock() + cue.wait_s
        while waits_for := (yield from self._begin(body, read, query)):
            left_s = until_s - self.clock()
            if left_s <= 0 or self._is_leaving:
                raise cue.busy(waits_for)
            yield Pause(cues.PAUSE_S)
            body = body | {"wait_s": min(WAIT_S, left_s)}

    def _begin(
        self, body: JsonObject, read: WindowRead | None, query: JsonObject | None = None
    ) -> Steps[str | None]:
        """Returns what a cue waits for, if the node has not stored it."""
        begin = partial(self._context.post_turn, "/turns", read=read, query=query)
        response, window = yield from send_results(begin, body)
        if "waits_for" in response:
            return str(response["waits_for"])
        self.messages = []
        self._note(response)
        self.question_seq = response.get("question_seq", 0)  # A greeting may come too late.
        self.sender = response.get("sender") if self.sender is None else self.sender
        self.guarded = response.get("needs_approval", [])
        self.query = response.get("query")
        self._is_writer_silent = "silent" in response
        self.position = self.position or response.get("position", {"seq": self.question_seq})
        if "draft" in response:  # It has steps that must not be lost, such as an approved call.
            self.draft = Draft(held=[_to_send_again(response["draft"])], live=None)
        if "token" in response:
            self.lease.take_role("streaming")
        self._window = (read, window) if read and window else None
        return None

    def stop(self) -> Steps[None]:
        """Stop the turn that answers this question, whichever worker writes it."""
        try:
            yield from self._context.send("POST", "/stop", body={"seq": self.question_seq})
        except ContextStoreError as failure:
            logger.warning("A sub-agent's answer was not stopped: %s", failure.message)

    def note_shutdown(self) -> None:
        """Note that this worker is shutting down."""
        self._is_leaving = True

    def check_not_leaving(self) -> None:
        """Raise `HandOver` if another worker is to do the next step."""
        if self._is_leaving and self._can_hand_over:
            raise HandOver

    def write(self, text: str, finish_reason: object) -> Steps[None]:
        """Add streamed text to the draft, without waiting for the network."""
        yield from self.note_progress()
        if text:
            self.draft.last_text("text")["text"] += text
        self._finish_reason = finish_reason or self._finish_reason
        if text and self.draft.held:
            yield from self.save_draft()
        elif text:
            yield from self.heartbeat.note_text()

    def note_progress(self) -> Steps[None]:
        """Note that the model is alive. Raises if it must not go on."""
        self.lease.check_running()
        yield from self.heartbeat.keep_alive()

    def save_draft(self) -> Steps[None]:
        """Store the draft, which stays open. Its last text then goes on with the heartbeats."""
        draft = self.draft
        body = {"messages": [*draft.held, draft.open_message()], "open": True}
        if draft.held or any(map(is_tool_part, draft.parts)):
            yield from self._write(body, None, draft)
        elif not (yield from self._show(body, draft)):
            return
        texts = [index for index, part in enumerate(draft.parts) if "text" in part]
        draft.held, draft.live = [], max(texts, default=None)
        self.heartbeat.note_saved()

    def _show(self, body: JsonObject, draft: Draft) -> Steps[bool]:
        """Try a save that only pages need. The model must not wait while the store is down."""
        if self.clock() < self._skips_saves_until:
            return False
        try:
            yield from self._write(body, None, draft, TIMEOUT_S)
        except Unavailable:
            self._skips_saves_until = self.clock() + SKIPPED_SAVES_S
            return False
        return True

    def add_step(self, messages: list[JsonObject], reasons: list[str]) -> Steps[None]:
        """Store messages after which more may come, even if the last looks like a final answer."""
        body = {"messages": messages, "finish_reason": reasons or None, "more": True}
        yield from self._write(body, None)
        self._check_not_ended()

    def end(
        self, messages: list[JsonObject], reasons: list[str], ending: Ending | None
    ) -> Steps[None]:
        """Store the answer's last messages, if it has any more. Without `ending`, the node decides
        by the last one."""
        body = {"messages": messages or None, "finish_reason": reasons or None, "ending": ending}
        yield from self._write(body | self._starting(), None)

    def add_result(self, result: JsonObject, read: WindowRead | None) -> Steps[None]:
        """Store the result of the last call that runs. The same request starts the next calls, or
        else reads the window."""
        if self._held_calls:  # The node puts it into their message, and sends that back.
            yield from self._write({"messages": [result], "more": True}, None)
            return
        body = {"messages": [*self.draft.held, result]}
        if len(self.open_calls) > 1:
            yield from self._write(body | self._starting(), None)
            return
        read = None if self._is_leaving else read
        window = yield from self._write(body, read)
        self._window = (read, window) if read and window else None

    def _starting(self) -> JsonObject:
        return {"start_next": True} if self.may_start_early and not self._is_leaving else {}

    def pause_at(self, messages: list[JsonObject], reasons: list[str]) -> Steps[None]:
        """Store a UI message whose calls lack results, and leave the turn."""
        asking = filter(awaits_approval, messages[-1]["parts"])
        pause = [part["toolCallId"] for part in asking] or True
        body = {"messages": messages, "finish_reason": reasons or None, "pause": pause}
        yield from self._write({**body, "open": True}, None)
        self.lease.role = "left"
        if self.state == "paused":
            # The node renames an approval whose id an earlier one had.
            stored = self.messages[-1]["parts"]
            self.undecided = tuple(_call_of(part) for part in stored if awaits_approval(part))

    def _check_not_ended(self) -> None:
        if self.ending:  # The response was cut or has failed, so its calls must not run.
            raise Stopped("The answer has ended.")

    def window(self, read: WindowRead) -> Steps[Window]:
        """Return the input of the model's next call."""
        early, self._window = self._window, None
        if self.answer is not None:
            return (yield from self._context.window(read))
        return early[1] if early and early[0] == read else (yield from self.step((), read))

    def checked_window(self, read: WindowRead) -> Steps[Window | None]:
        """As `window`, but never the chat's own. Returns None if messages are `unchecked`."""
        early, self._window = self._window, None
        if early and early[0] == read:
            return early[1]
        for _ in range(WINDOW_TRIES):
            response, window = yield from self._exchange({}, read)
            self._check_not_ended()
            if window or self.unchecked:
                return window
        problem = response.get("window_error", {}).get("message", "")
        raise ContextStoreError(f"The store has no window for the answer's next step. {problem}")

    def reject(self, key: str, verdict: Withdrawn) -> Steps[None]:
        """Reject one of the `unchecked` messages. Raises `Stopped` if it is the turn's question."""
        self.rejection = verdict
        yield from self._write({"reject": {"key": key, "reason": reason_of(verdict)}}, None)

    def append(
        self, messages: Sequence[Any], read: WindowRead | None = None, seen: Window | None = None
    ) -> Steps[Window | None]:
        """Store the model's output or tool results, in place of any streamed text. `seen` is the
        window that the model has read, if that is not the turn's own."""
        body: JsonObject = {}
        if messages:
            # Gemini's last chunk looks like a whole response. A message may have any text.
            if self.draft.text and len(messages) == 1 and is_response(messages[0]):
                check_has_text(messages[0], self.draft.text)
            reasons = reasons_in(messages[-1])
            if not reasons and self._finish_reason:
                reasons = [word_of(self._finish_reason)]
            whole = [*self.draft.held, *extract_messages(messages)]
            body = {"messages": whole, "finish_reason": reasons or None}
            if seen is not None:
                body["window_version"] = seen.version
        return (yield from self._write(body, read))

    def give_passages(self, passages: list[JsonObject], read: WindowRead) -> Steps[None]:
        """Put passages into the window, and begin the draft with their sources. These replace any
        that the draft has from a request that was refused."""
        bytes_max = REQUEST_BYTES_MAX
        while True:
            sent = for_request(passages, bytes_max)
            try:
                response, window = yield from self._exchange({"passages": sent}, read)
                break
            except (TooLarge, InvalidRequest) as error:  # The node or a proxy has a lower limit.
                is_large = isinstance(error, TooLarge) or error.details.get("field") == "body"
                if not (sent and is_large):
                    raise
                bytes_max = len(encode(sent)) // 2
        self._window = (read, window) if window else None
        if (count := response.get("passages", 0)) < len(passages):
            text = "Only %d of %d passages fit the budget and the limits of %s."
            logger.warning(text, count, len(passages), self.path)
        draft = self.draft
        stored = [each for each in self._sources if each not in draft.parts]
        new = [each for each in response.get("sources", ()) if each not in stored]
        if (parts := [*new, *[at for at in draft.parts if at not in self._sources]]) != draft.parts:
            draft.parts, draft.live = parts, None
        self._sources = [*stored, *new]

    def report_refusal(self, refusal: JsonObject, read: WindowRead) -> Steps[bool]:
        """Tell the node why the model's call has failed. Returns whether to call it again."""
        response, window = yield from self._exchange({"refusal": refusal}, read)
        self._window = (read, window) if window else None
        return "ask_again" in response

    def start(self, calls: Sequence[ToolCall]) -> Steps[bool]:
        """Get the right to run calls. Returns False if one has come to need an approval since it
        was listed. This raises if the turn has ended."""
        self.lease.check_running()
        body: JsonObject = {"start": [call.id for call in calls]}
        if self._held_calls:  # The node finds them only in a write of their message.
            body |= {"messages": self.draft.held, "open": True}
        try:
            yield from self._write(body, None, self.draft)
        except InvalidRequest as error:
            if "undecided" not in error.details:
                raise
            yield from self._write({}, None)  # The node lists the calls again, or pauses.
            return False
        return True

    def pause(self, calls: Sequence[ToolCall], judged: Sequence[str] = ()) -> Steps[None]:
        """Leave the turn until a person has decided about these calls, none of which has run.
        `judged` are the tools for which the app's own rule has asked for that."""
        body = {"pause": [call.id for call in calls], "may_need_approval": [*judged] or None}
        yield from self._write(body, None)
        self.lease.role = "left"

    def hand_in(self, result: JsonObject) -> Steps[None]:
        """Store the result of a tool that was running when the turn was stopped."""
        with suppress(Stopped):
            yield from self._write({"messages": [result]}, None)

    def _write(
        self,
        body: JsonObject,
        read: WindowRead | None,
        draft: Draft | None = None,
        timeout_s: float | None = None,
    ) -> Steps[Window | None]:
        return (yield from self._exchange(body, read, draft, timeout_s))[1]

    def _exchange(
        self,
        body: JsonObject,
        read: WindowRead | None,
        draft: Draft | None = None,
        timeout_s: float | None = None,
    ) -> Steps[tuple[JsonObject, Window | None]]:
        """Send one write. After its messages, the draft is a new one, or else `draft`."""
        if self.state == "paused":
            raise Conflict("The turn is paused at a tool call. Begin it with a Decision to go on.")
        yield from self.heartbeat.keep_alive()
        self.lease.take_role("writing")
        self._window, key = None, new_key()

        def post(body: JsonObject) -> Steps[tuple[JsonObject, Window | None]]:
            path = self.lease.path
            send = partial(self._context.post_turn, path, body, read, None, key, timeout_s)
            return send() if timeout_s else self._patiently(send, body)

        try:
            response, window = yield from send_results(post, self._completed(body))
        except ContextStoreError as error:
            if error.code == "turn_ended":
                self.lease.state = error.details["state"]
                self.withdrawal = error.details.get("withdrawn")
            self.lease.take_role("streaming")
            raise
        self.passed = []
        if "draft" in response:
            # The node puts the result of a UI message's call into that message.
            last = body["messages"][-1]
            held = last if is_by_model(last) else _to_send_again(response["draft"])
            draft = Draft(held=[held], live=None)
        if body.get("messages"):
            self.draft, self._finish_reason = draft or Draft(), None
        self._note(response)
        self.heartbeat.note_written()
        self.lease.take_role("streaming")
        if self.state in ("stopped", "abandoned"):  # A tool's late result was kept, and no more.
            self.lease.check_running()
        return response, window

    def _completed(self, body: JsonObject) -> JsonObject:
        """Add what goes with any write."""
        return body | self._steering | ({"passed": self.passed} if self.passed else {})

    def _patiently[T](self, send: Callable[[], Steps[T]], body: JsonObject) -> Steps[T]:
        """Repeat a request until the store is back, as long as memory allows."""
        try:
            return (yield from send())
        except Unavailable:
            size = len(encode(body)) + WAITING_TURN_BYTES
            if not (self._is_patient and self._live.reserve(size)):
                raise
        try:
            while True:
                try:
                    return (yield from send())
                except Unavailable:
                    if self._is_given_up if "withdraw" in body else self.lease.role == "left":
                        raise
                yield Pause(1.0)
        finally:
            self._live.reserve(-size)

    def step(self, messages: Sequence[Any], read: WindowRead) -> Steps[Window]:
        """As `append`, and return the window. After a final answer, that is the chat's own."""
        window = yield from self.append(messages, read)
        return window or (yield from self._context.window(read))

    def finish(self) -> Steps[None]:
        """Store the streamed text, if there is any, as the final answer."""
        if self.text:
            yield from self.append([{"role": "assistant", "content": self.text}])

    def leave(self, error: object = None, timeout_s: float | None = None) -> Steps[None]:
        """Give the turn up, unless it has ended. `error` has interrupted it, or is None."""
        role, self.lease.role = self.lease.role, "left"
        self._is_given_up |= isinstance(error, SystemExit)
        is_over = role == "left" or self.ending not in (None, "stopped")
        # A verdict counts whatever has become of the turn. After `Unavailable`, any other ending
        # would only wait again, and the node ends the turn by itself.
        is_verdict = isinstance(error, Withdrawn) and role != "waiting"
        if (is_over and not is_verdict) or isinstance(error, Unavailable):
            return
        ending = self._ending_after(error)
        if ending == "abandoned" and self._can_hand_over:
            yield from self._hand_over(role, timeout_s)
            return
        body: JsonObject = {"ending": ending} if ending else {"pause": True}
        # A write that was cancelled may have stored the text already, and refused text would take
        # the ending with it.
        is_refused = isinstance(error, (*REFUSALS.values(),))
        if ending == "failed":
            body |= failure_fields(error)
        is_broken = ending == "failed" and "refusal" not in body
        has_rest = role != "writing" and not (is_refused or is_over)
        if has_rest and (rest := self._rest(ending, is_broken)):
            body["messages"] = rest
        if isinstance(error, Rejected) and not self.is_searching:
            body["withdraw"] = "unanswered"  # The guard may mean any question of the window's end.
        try:
            sending = self._send_verdict(body) if is_verdict else self._send_last(body, timeout_s)
            self._note((yield from sending).json())
        except Conflict as refusal:
            self.lease.state = refusal.details.get("state", self.state)
            self.withdrawal = refusal.details.get("withdrawn")
        except ContextStoreError as failure:
            logger.warning("The end of an answer was not stored: %s", failure.message)
        if self.state == "stopped" and role == "waiting":  # The node says so of any unknown token.
            self.lease.state = "abandoned"
        if self.state == "stopped":
            self.answer = "" if self.withdrawal else self.text
            if self._is_patient and timeout_s is None:
                yield from self._read_closed_draft()
        elif self.state in ("failed", "abandoned"):
            self.answer = None

    def _read_closed_draft(self) -> Steps[None]:
        """Get the usage of a stopped draft that the node has closed by itself."""
        seq = self._last_seq
        if seq and all(message["seq"] != seq for message in self.messages):
            as_app = copy.copy(self._context)
            as_app.checked = None  # A user's reads lack a withdrawn answer.
            with suppress(ContextStoreError):  # The chat may be gone.
                self.messages.append((yield from as_app.message(seq, "reference")))

    def _hand_over(self, role: Role, timeout_s: float | None) -> Steps[None]:
        """Leave the turn to another worker. For a question that waits, that takes no request."""
        draft, send = self.draft, partial(self._send_last, timeout_s=timeout_s)
        self.lease.state, self.is_handed_over = "abandoned", True
        if role == "waiting":
            return
        try:
            if role != "writing" and any(map(is_tool_part, draft.parts)):
                yield from send(
                    body={"messages": [*draft.held, draft.open_message()], "open": True}
                )
            yield from send(body={"hand_over": True})
        except ContextStoreError as failure:
            logger.warning("An answer was not handed over: %s", failure.message)

    def _send_verdict(self, body: JsonObject) -> Steps[Response]:
        """Wait for the store, as a finished answer does. Otherwise the text would stay on pages."""
        body = body | {"withdraw_seq": self._last_seq or None}
        try:
            return (yield from self._patiently(partial(self._send_last, body, None), body))
        except InvalidRequest, TooLarge, StorageLimitExceeded:
            if not body.pop("messages", None):
                raise
        return (yield from self._patiently(partial(self._send_last, body, None), body))

    def _send_last(self, body: JsonObject, timeout_s: float | None) -> Steps[Response]:
        """Send a write of a worker that leaves its turn."""
        send = partial(self._context.send, "POST", self.lease.path, timeout_s=timeout_s)
        return send_results(lambda each: send(body=each), self._completed(body))

    def _rest(self, ending: Ending | None, is_broken: bool) -> list[JsonObject]:
        """Return what the node lacks of an answer that is given up. It `is_broken` if it has failed
        without a refusal of its provider."""
        draft = self.draft.with_unfinished_calls() if ending else self.draft
        if is_broken and not self.unreported:
            draft = draft.with_input_usage()
        if ending == "stopped" or ending is None:  # The node has only its draft to fill.
            rest = draft.held[:1] or ([draft.message()] if draft.parts else [])
            return self.unreported.attached_to(rest)[-1:]
        # A retry leaves the message with the ending behind, so that must be no finished step.
        rest = [*draft.held, draft.message()] if draft.held or draft.parts else []
        return self.unreported.attached_to(rest)

    def _give_up(self) -> Steps[None]:
        return self.leave(GeneratorExit())

    def _ending_after(self, error: object) -> Ending | None:
        if isinstance(error, Withdrawn):  # A stop that came first has left the text.
            return "failed"
        if self.state == "stopped" or isinstance(error, Stopped):
            return "stopped"
        if error is not None:  # A cancellation is no decision of the user, so a retry may answer.
            return "failed" if isinstance(error, Exception) else "abandoned"
        if self.text:
            return "stopped"
        # The model has ended without a word, or the app will go on later, as after an approval.
        return "failed" if self._finish_reason else None

    def _note(self, response: JsonObject) -> None:
        self.lease.state, self.lease.seq = response["state"], response.get("seq", 0)
        self.messages += response["messages"]
        seqs = [self.lease.seq, *[message["seq"] for message in response["messages"]]]
        self._last_seq = max(self._last_seq, *seqs)
        self.unchecked = response.get("unchecked", [])
        self._listed = [parse_response(ToolCall, each) for each in response.get("calls", ())]
        self.started = response.get("started", [])
        self.undecided = tuple(parse_response(ToolCall, at) for at in response.get("undecided", ()))
        if self.state == "paused":  # The node pauses by itself at a call that lacks its approval.
            self.lease.role = "left"
        self.answer = response.get("answer", "") if self.ending else None
        self.withdrawal = response.get("withdrawn")
        if budget := response.get("token_budget"):
            self.token_budget = budget
            text = "The provider has refused a window as too large. The budget of %s is now %d."
            logger.warning(text, self.path, budget)
        elif budget == 0:  # It has not helped.
            self.token_budget = None
        if hidden := response.get("hidden"):
            self.hidden += tuple(hidden)
            logger.warning("The provider refuses the messages %s of %s.", hidden, self.path)


def _is_posted_answer(body: JsonObject) -> bool:
    posted = body.get("request", {})
    is_answer = (
        isinstance(message := posted.get("message"), dict) and message.get("role") == "assistant"
    )
    return is_answer and posted["trigger"] not in ASKING_AGAIN


def _to_send_again(stored: JsonObject) -> JsonObject:
    names = "role", "metadata", "usage", "source"
    fields = {name: stored[name] for name in names if name in stored}
    return {**fields, "parts": [*map(with_denial, stored["parts"])]}


def _call_of(part: JsonObject) -> ToolCall:
    """Return a tool part that waits for an approval, with the id that a `Decision` has to name."""
    return ToolCall(part["approval"]["id"], _tool_of(part), part.get("input"))


def _tool_of(part: JsonObject) -> str:
    return str(part.get("toolName") or part["type"].removeprefix("tool-"))


def _named(question: Any) -> JsonObject:
    """Return the field of a request that gives a question, a stored one, a cue, or decisions."""
    if isinstance(question, Takeover):
        return {"question": question.question_seq, "takeover": True}
    if isinstance(question, Cue):
        return {"cue": question.fields()}
    if isinstance(question, ChatRequest):
        return {"request": question.fields()}
    if isinstance(question, MessageName):
        return {"question": question}
    decisions = question if isinstance(question, list | tuple) else [question]
    if decisions and all(isinstance(each, Decision) for each in decisions):
        return {"decisions": [dataclasses.asdict(each) for each in decisions]}
    (message,) = extract_messages([question])
    if not isinstance(message.get("id"), str) or not message["id"]:
        raise ValueError("The question needs an id, the same one when it is sent again.")
    return {"message": message}
