"""A worker's side of a turn: one or more questions, and the answer to them.

The node has all the rules (docs/api/turns.md). This module only makes its three calls: it begins a
turn, writes to it, and gives the live channel its heartbeats, with any streamed text.
"""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Literal, TypeVar
from urllib.parse import unquote

from contextstore.core.chunks import check_has_text
from contextstore.core.contexts import ContextCalls, MessageName, WindowRead, new_key
from contextstore.core.drafts import Bill, Draft
from contextstore.core.endings import Ending, reasons_in, word_of
from contextstore.core.errors import (
    AccessDenied,
    AnswerError,
    Conflict,
    ContextStoreError,
    NotFound,
    Stopped,
    StorageLimitExceeded,
    TooLarge,
    TurnTaken,
    Unavailable,
)
from contextstore.core.exchange import Pause, Spawn, Steps, logger
from contextstore.core.items import is_by_model, is_response
from contextstore.core.live import TIMEOUT_S, LiveChannel
from contextstore.core.messages import JsonObject, encode, extract_messages
from contextstore.core.pages import ChatRequest
from contextstore.core.responses import Decision, ToolCall, Window, parse_response
from contextstore.core.takeovers import Takeover
from contextstore.core.ui_parts import awaits_approval

IfBusy = Literal["wait", "stop"]

WAIT_S = 2.0
"""How long a request may wait at the node for another worker's turn to end."""
BATCH_CHARS_MAX = 8192

SKIPPED_SAVES_S = 10.0
"""For how long pages get no new parts, after a save has found the store down."""

WAITING_TURN_BYTES = 64 << 10
"""What a turn that waits for the store is taken to hold besides its request."""

T = TypeVar("T")

_REFUSALS = {"too_large": TooLarge, "storage_limit_exceeded": StorageLimitExceeded}
"""The errors for streamed text with which sending it again does not help."""

_POLL_FIELDS = "token", "regenerate", "hold_calls", "recovery", "owner"

Role = Literal["waiting", "streaming", "writing", "left"]
"""What this worker is to its turn. It is `waiting` until it has the token. It is `writing` while a
write is under way, whose response then has the news, and `streaming` between writes."""


class HandOver(BaseException):
    """Ends a worker's part of an answer between two steps. Like a cancellation, it is no error."""


class TurnCalls:
    """The logic behind `Context.turn`. This class does no I/O itself."""

    def __init__(self, context: ContextCalls, answer_s: float, live: LiveChannel) -> None:
        if answer_s <= 0:
            raise ValueError("answer_s must be positive.")
        self.state = "waiting"
        self.answer: str | None = None
        self.messages: list[dict[str, Any]] = []
        self.calls: list[ToolCall] = []
        self.undecided: tuple[ToolCall, ...] = ()
        """The calls at which this worker has paused the turn."""
        self.question_seq = self.seq = 0
        """The stored question, and the draft."""
        self.draft = Draft()
        self.position: JsonObject = {}
        """Says which answer a page is to get as chunks, and what it has of it."""
        self.on_stop: Callable[[], object] = lambda: None
        """Called in the background when the model must not go on, as after a stop."""
        self.on_stall: Callable[[], object] = lambda: None
        """Called in the background after `answer_s` without progress. Heartbeats end then."""
        self.answer_s, self.has_stalled = answer_s, False
        self.unreported = Bill()
        self.is_patient = False
        """Whether its requests outlast an outage of the store, as in the background they can."""
        self.is_leaving = False
        """Whether its worker is shutting down."""
        self.is_handed_over = self._can_hand_over = False
        self._skips_saves_until = 0.0
        self._context, self._live = context, live
        self.path, self._context_id = context.path, unquote(context.path.rpartition("/")[2])
        self.clock = context.exchange.nodes.clock
        self._token = new_key()
        self._path = f"/turns/{self._token}/messages"
        self._window: tuple[WindowRead, Window] | None = None
        """The window that came with the beginning, until the app takes it."""
        self._finish_reason: object = None
        self._active_at = 0.0
        self._sent = 0, 0
        """A draft's seq, and how much of its text the node has."""
        self._is_followed = True  # The first words go out at once, and the response tells.
        self._role: Role = "waiting"
        self._is_dropped = False
        """Set by a finalizer, which must not send anything itself."""
        self._repeat: tuple[JsonObject, WindowRead | None] = {}, None
        """The request with which a worker asks whether its turn has come."""
        self._error: ContextStoreError | None = None

    @property
    def ending(self) -> Ending | None:
        has_ended = self.state not in ("waiting", "running", "paused")
        return self.state if has_ended else None  # type: ignore[return-value]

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
        body |= {"token": self._token, "retry": True, **_named(question)}
        self._can_hand_over = "recovery" in body
        yield from self._begin(body, read, query)
        if "takeover" in body and self._role == "waiting":  # Another worker was faster.
            self._role = "left"
        # A worker that waits may begin the next turn, but it never retries one.
        poll = {name: body[name] for name in _POLL_FIELDS if name in body}
        named = body.get("question", self.question_seq)
        self._repeat = {**poll, "question": named, "retry": False, "wait_s": WAIT_S}, read

    def wait(self) -> Steps[bool]:
        """Wait while other workers are busy. Returns whether this worker is to answer."""
        while self._role == "waiting" and self.state in ("waiting", "running"):
            self.check_not_leaving()
            try:
                yield from self._patiently(partial(self._begin, *self._repeat), self._repeat[0])
            except NotFound:  # The chat was purged during the wait.
                self._note({"state": "stopped", "messages": []})
        if self._role == "waiting":
            self._role = "left"
        yield from self._keep_alive()
        return self._role != "left"

    def _begin(
        self, body: JsonObject, read: WindowRead | None, query: JsonObject | None = None
    ) -> Steps[None]:
        response, window = yield from self._context.post_turn("/turns", body, read, query)
        self.messages = []
        self._note(response)
        self.question_seq = response["question_seq"]
        self._context.incarnation = response.get("incarnation", self._context.incarnation)
        self.position = self.position or response.get("position", {"seq": self.question_seq})
        if "draft" in response:  # It has steps that must not be lost, such as an approved call.
            self.draft = Draft(held=[_to_send_again(response["draft"])], live=None)
        if "token" in response:
            self._take_role("streaming")
        self._window = (read, window) if read and window else None

    def check_running(self) -> None:
        """Raise if the model must not go on: `Stopped` after a stop or once this worker has given
        the turn up, `TurnTaken` if it has lost the turn, or the error that ended its reports."""
        has_given_up = self._role == "left" and self.state == "abandoned"
        if self.state == "stopped" or has_given_up:
            raise Stopped("The answer was stopped.")
        if self.state == "abandoned":
            raise TurnTaken("This worker was silent for too long, and the chat has gone on.")
        if self._error is not None:
            raise self._error

    def check_not_leaving(self) -> None:
        """Raise `HandOver` if another worker is to do the next step."""
        if self.is_leaving and self._can_hand_over:
            raise HandOver

    def write(self, text: str, finish_reason: object) -> Steps[None]:
        """Add streamed text to the draft, without waiting for the network."""
        yield from self.note_progress()
        if text:
            self.draft.last_text("text")["text"] += text
        self._finish_reason = finish_reason or self._finish_reason
        if text and self.draft.held:
            yield from self.save_draft()

    def note_progress(self) -> Steps[None]:
        """Note that the model is alive. Raises if it must not go on."""
        self.check_running()
        yield from self._keep_alive()

    def save_draft(self) -> Steps[None]:
        """Store the draft, which stays open. Its last text then goes on with the heartbeats."""
        draft = self.draft
        body = {"messages": [*draft.held, draft.open_message()], "open": True}
        if draft.held or any("toolCallId" in part for part in draft.parts):
            yield from self._write(body, None, draft)
        elif not (yield from self._show(body, draft)):
            return
        texts = [index for index, part in enumerate(draft.parts) if "text" in part]
        draft.held, draft.live = [], max(texts, default=None)
        self._sent = self.seq, len(draft.live_text)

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
        yield from self._write(body, None)

    def pause_at(self, messages: list[JsonObject], reasons: list[str]) -> Steps[None]:
        """Store a UI message whose calls lack results, and leave the turn."""
        asking = filter(awaits_approval, messages[-1]["parts"])
        pause = [part["toolCallId"] for part in asking] or True
        body = {"messages": messages, "finish_reason": reasons or None, "pause": pause}
        yield from self._write({**body, "open": True}, None)
        self._role = "left"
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

    def start(self, call: ToolCall) -> Steps[None]:
        """Get the right to run a call. This raises if the call must not run."""
        self.check_running()
        yield from self._write({"start": [call.id]}, None)

    def pause(self, calls: Sequence[ToolCall]) -> Steps[None]:
        """Leave the turn until a person has decided about these calls, none of which has run."""
        yield from self._write({"pause": [call.id for call in calls]}, None)
        self._role, self.undecided = "left", tuple(calls)

    def _write(
        self,
        body: JsonObject,
        read: WindowRead | None,
        draft: Draft | None = None,
        timeout_s: float | None = None,
    ) -> Steps[Window | None]:
        """Send one write. After its messages, the draft is a new one, or else `draft`."""
        if self.state == "paused":
            raise Conflict("The turn is paused at a tool call. Begin it with a Decision to go on.")
        yield from self._keep_alive()
        self._take_role("writing")
        self._window = None
        try:
            send = partial(
                self._context.post_turn, self._path, body, read, None, new_key(), timeout_s
            )
            response, window = yield from send() if timeout_s else self._patiently(send, body)
        except ContextStoreError as error:
            if error.code == "turn_ended":
                self.state = error.details["state"]
            self._take_role("streaming")
            raise
        if "draft" in response:
            # The node puts the result of a UI message's call into that message.
            last = body["messages"][-1]
            held = last if is_by_model(last) else _to_send_again(response["draft"])
            draft = Draft(held=[held], live=None)
        if body.get("messages"):
            self.draft, self._finish_reason = draft or Draft(), None
        self._note(response)
        self._active_at = self.clock()
        self._take_role("streaming")
        if self.state in ("stopped", "abandoned"):  # A tool's late result was kept, and no more.
            self.check_running()
        return window

    def _patiently(self, send: Callable[[], Steps[T]], body: JsonObject) -> Steps[T]:
        """Repeat a request until the store is back, as long as memory allows."""
        try:
            return (yield from send())
        except Unavailable:
            size = len(encode(body)) + WAITING_TURN_BYTES
            if not (self.is_patient and self._live.reserve(size)):
                raise
        try:
            while True:
                try:
                    return (yield from send())
                except Unavailable:
                    if self._role == "left":
                        raise
                yield Pause(1.0)
        finally:
            self._live.reserve(-size)

    def _take_role(self, role: Role) -> None:
        # A client that closes makes its threads leave, whatever they are doing.
        if self._role != "left":
            self._role = role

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
        role, self._role = self._role, "left"
        # After `Unavailable` this would only wait again. The node ends the turn by itself.
        if role == "left" or isinstance(error, Unavailable) or self.ending not in (None, "stopped"):
            return
        ending = self._ending_after(error)
        if ending == "abandoned" and self._can_hand_over:
            yield from self._hand_over(role, timeout_s)
            return
        body: JsonObject = {"ending": ending} if ending else {"pause": True}
        # A write that was cancelled may have stored the text already, and refused text would take
        # the ending with it.
        is_refused = isinstance(error, (*_REFUSALS.values(),))
        if role != "writing" and not is_refused and (rest := self._rest(ending)):
            body["messages"] = rest
        if ending == "failed" and (reason := _reason_for_user(error)):
            body["error"] = reason
        try:
            writing = self._context.send("POST", self._path, body=body, timeout_s=timeout_s)
            self._note((yield from writing).json())
        except Conflict as refusal:
            self.state = refusal.details.get("state", self.state)
        except ContextStoreError as failure:
            logger.warning("The end of an answer was not stored: %s", failure.message)
        if self.state == "stopped" and role == "waiting":  # The node says so of any unknown token.
            self.state = "abandoned"
        if self.state == "stopped":
            self.answer = self.text
        elif self.state in ("failed", "abandoned"):
            self.answer = None

    def _hand_over(self, role: Role, timeout_s: float | None) -> Steps[None]:
        """Leave the turn to another worker. For a question that waits, that takes no request."""
        draft, send = (
            self.draft,
            partial(self._context.send, "POST", self._path, timeout_s=timeout_s),
        )
        self.state, self.is_handed_over = "abandoned", True
        if role == "waiting":
            return
        try:
            if role != "writing" and any("toolCallId" in part for part in draft.parts):
                yield from send(
                    body={"messages": [*draft.held, draft.open_message()], "open": True}
                )
            yield from send(body={"hand_over": True})
        except ContextStoreError as failure:
            logger.warning("An answer was not handed over: %s", failure.message)

    def _rest(self, ending: Ending | None) -> list[JsonObject]:
        """Return what the node lacks of an answer that is given up."""
        draft = self.draft
        if ending == "stopped" or ending is None:  # The node has only its draft to fill.
            rest = draft.held[:1] or ([draft.message()] if draft.parts else [])
            return self.unreported.attached_to(rest)[-1:]
        # A retry leaves the message with the ending behind, so that must be no finished step.
        rest = [*draft.held, draft.message()] if draft.held or draft.parts else []
        return self.unreported.attached_to(rest)

    def drop(self) -> None:
        """Let the background give the turn up. It takes no lock, so a finalizer may call it."""
        self._is_dropped = True

    def _ending_after(self, error: object) -> Ending | None:
        if self.state == "stopped" or isinstance(error, Stopped):
            return "stopped"
        if error is not None:  # A cancellation is no decision of the user, so a retry may answer.
            return "failed" if isinstance(error, Exception) else "abandoned"
        if self.text:
            return "stopped"
        # The model has ended without a word, or the app will go on later, as after an approval.
        return "failed" if self._finish_reason else None

    def _note(self, response: JsonObject) -> None:
        self.state, self.seq = response["state"], response.get("seq", 0)
        self.messages += response["messages"]
        self.calls = [parse_response(ToolCall, each) for each in response.get("calls", ())]
        self.answer = response.get("answer", "") if self.ending else None

    def _keep_alive(self) -> Steps[None]:
        self._active_at = self.clock()
        if self._role != "left" and not self.ending:
            yield from self._live.add(self)

    def is_active(self) -> Steps[bool]:
        """Whether the turn needs heartbeats. It does not once the app has left it for too long."""
        if self._is_dropped:
            yield Spawn(self.leave(GeneratorExit()))
        if self._role == "left" or self.ending or self._is_dropped:
            return False
        # A write has a timeout of its own.
        if self._role != "writing" and self.clock() > self._active_at + self.answer_s:
            self.has_stalled = True
            self.on_stall()
            return False
        return True

    def progress(self, is_heartbeat: bool) -> JsonObject | None:
        """Return the turn's next report, or None if that can wait."""
        seq, draft = self.seq, self.draft
        offset = self._sent[1] if self._sent[0] == seq else 0
        is_held = self._role != "streaming" or self._error or not seq
        text = "" if is_held else draft.live_text[offset : offset + BATCH_CHARS_MAX]
        if not (is_heartbeat or (text and self._is_followed) or len(text) == BATCH_CHARS_MAX):
            return None
        names = {"context_id": self._context_id, "token": self._token, "seq": seq or None}
        return {**names, "text": text, "offset": offset, "part": draft.live or 0}

    def note_status(self, status: JsonObject) -> None:
        """Take the node's response to a report."""
        self._is_followed = status.get("followed", False)
        if status["state"] == "running":
            self._sent = status["seq"], status["length"]
            self._is_followed |= not status["length"]
            self.seq = max(self.seq, status["seq"])  # A turn that was revived has a new draft.
        elif (error := status.get("error")) and (refusal := _REFUSALS.get(error["error"])):
            self._error = refusal(error["message"], code=error["error"], details=error["details"])
        elif status["state"] in ("stopped", "abandoned") and self._role == "streaming":
            self._note_loss(status["state"])  # During a write, its response tells.

    def _note_loss(self, state: str) -> None:
        if not self.ending:
            self.state = state
            self.on_stop()

    def renew(self) -> Steps[None]:
        """Send an empty write as the heartbeat, where the live channel cannot pass."""
        try:
            yield from self._context.send("POST", self._path, body={}, timeout_s=TIMEOUT_S)
        except Stopped:
            self.note_status({"state": "stopped"})
        except AccessDenied as error:  # The key was revoked, so nothing more can be stored.
            self._error = error
            self.on_stop()


def _to_send_again(stored: JsonObject) -> JsonObject:
    names = "role", "parts", "metadata", "usage", "source"
    return {name: stored[name] for name in names if name in stored}


def _call_of(part: JsonObject) -> ToolCall:
    """Return a tool part that waits for an approval, with the id that a `Decision` has to name."""
    name = part.get("toolName") or part["type"].removeprefix("tool-")
    return ToolCall(part["approval"]["id"], name, part.get("input"))


def _reason_for_user(error: object) -> str | None:
    """Return why an answer has failed, as far as that can hold no secret."""
    if isinstance(error, AnswerError):
        return str(error)[:2_000]
    if isinstance(error, TimeoutError):
        return "The answer has taken too long. Try again."
    if isinstance(status := getattr(error, "status_code", None), int):
        return f"The model's provider has responded with the status {status}. Try again."
    return None


def _named(question: Any) -> JsonObject:
    """Return the field of a request that gives a new question, a stored one, or decisions."""
    if isinstance(question, Takeover):
        return {"question": question.question_seq, "takeover": True}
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
