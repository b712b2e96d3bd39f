"""A worker's side of a turn: one or more questions, and the answer to them.

The node has all the rules (docs/api/turns.md). This module only makes its three calls: it begins a
turn, writes to it, and gives the live channel its heartbeats, with any streamed text.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal
from urllib.parse import unquote

from contextstore.core.contexts import ContextCalls, MessageName, WindowRead, new_key
from contextstore.core.endings import Ending, reason_in
from contextstore.core.errors import (
    Conflict,
    ContextStoreError,
    InvalidRequest,
    NotFound,
    Stopped,
    StorageLimitExceeded,
    TooLarge,
    Unavailable,
)
from contextstore.core.exchange import Spawn, Steps, logger
from contextstore.core.live import TIMEOUT_S, LiveChannel
from contextstore.core.messages import JsonObject, extract_messages
from contextstore.core.responses import ToolCall, Window, parse_response

IfBusy = Literal["wait", "stop"]

WAIT_S = 2.0
"""How long a request may wait at the node for another worker's turn to end."""
BATCH_CHARS_MAX = 8192

_REFUSALS = {"too_large": TooLarge, "storage_limit_exceeded": StorageLimitExceeded}
"""The errors for streamed text with which sending it again does not help."""

OLD_NODE = "The node has no turns yet. Upgrade the nodes and finalize, before you upgrade the app."


class TurnCalls:
    """The logic behind `Context.turn`. This class does no I/O itself."""

    def __init__(self, context: ContextCalls, answer_s: float, live: LiveChannel) -> None:
        if answer_s <= 0:
            raise ValueError("answer_s must be positive.")
        self.state = "waiting"
        self.answer: str | None = None
        self.messages: list[dict[str, Any]] = []
        self.calls: list[ToolCall] = []
        self.question_seq = self.seq = 0
        """The stored question, and the draft."""
        self.text = ""
        """What was streamed since the last write."""
        self.on_stop: Callable[[], object] = lambda: None
        """Called in the background when the node reports a stop."""
        self._context, self._answer_s, self._live = context, answer_s, live
        self.path, self._context_id = context.path, unquote(context.path.rpartition("/")[2])
        self._clock = context.exchange.nodes.clock
        self._token = new_key()
        self._path = f"/turns/{self._token}/messages"
        self._window: tuple[WindowRead, Window] | None = None
        """The window that came with the beginning, until the app takes it."""
        self._finish_reason: object = None
        self._active_at = 0.0
        self._sent = 0, 0
        """A draft's seq, and how much of its text the node has."""
        self._is_followed = True  # The first words go out at once, and the response tells.
        self._is_writing = self._has_left = False
        self._is_own = self._is_dropped = False
        self._repeat: tuple[JsonObject, WindowRead | None] = {}, None
        """The request with which a worker asks whether its turn has come."""
        self._error: ContextStoreError | None = None

    @property
    def ending(self) -> Ending | None:
        has_ended = self.state not in ("waiting", "running", "paused")
        return self.state if has_ended else None  # type: ignore[return-value]

    def ask(
        self, question: Any, read: WindowRead | None, options: Mapping[str, Any]
    ) -> Steps[None]:
        """Store the question, and begin its turn if that is possible now. Call `wait` next.
        `options` are fields of the request, and `recall`."""
        body = {name: value for name, value in options.items() if value is not None}
        query = {"create": "true", "recall": str(body.pop("recall", "")).lower() or None}
        body |= {"token": self._token, **_named(question)}
        try:
            yield from self._begin(body, read, query)
        except InvalidRequest as error:
            raise InvalidRequest(OLD_NODE) if error.code == "route_not_found" else error from None
        if "message" in body:
            body["question"] = body.pop("message")["id"]
        self._repeat = {**body, "wait_s": WAIT_S}, read

    def wait(self) -> Steps[bool]:
        """Wait while other workers are busy. Returns whether this worker is to answer."""
        while not self._is_own and self.state in ("waiting", "running") and not self._has_left:
            try:
                yield from self._begin(*self._repeat)
            except NotFound:  # The chat was purged during the wait.
                self._note({"state": "stopped", "messages": []})
        self._has_left |= not self._is_own
        yield from self._keep_alive()
        return not self._has_left

    def _begin(
        self, body: JsonObject, read: WindowRead | None, query: JsonObject | None = None
    ) -> Steps[None]:
        response, window = yield from self._context.post_turn("/turns", body, read, query)
        self.messages = []
        self._note(response)
        self.question_seq, self._is_own = response["question_seq"], "token" in response
        self._window = (read, window) if read and window else None

    def check_running(self) -> None:
        """Raise `Stopped` if the node has reported a stop, or this worker has given the turn up."""
        if self.state == "stopped" or (self._has_left and self.state == "abandoned"):
            raise Stopped("The answer was stopped.")

    def write(self, text: str, finish_reason: object) -> Steps[None]:
        """Add streamed text to the draft, without waiting for the network."""
        self.check_running()
        if self._error is not None:
            raise self._error
        self.text += text
        self._finish_reason = finish_reason or self._finish_reason
        yield from self._keep_alive()

    def window(self, read: WindowRead) -> Steps[Window]:
        """Return the input of the model's next call."""
        early, self._window = self._window, None
        if self.answer is not None:
            return (yield from self._context.window(read))
        return early[1] if early and early[0] == read else (yield from self.step((), read))

    def append(
        self, messages: Sequence[Any], read: WindowRead | None = None
    ) -> Steps[Window | None]:
        """Store the model's output or tool results, in place of any streamed text."""
        body: JsonObject = {}
        if messages:
            reason = reason_in(messages[-1]) or self._finish_reason
            body["messages"] = extract_messages(messages)
            body["finish_reason"] = reason and str(getattr(reason, "value", reason))
        yield from self._keep_alive()
        self._is_writing, self._window = True, None
        try:
            writing = self._context.post_turn(self._path, body, read, key=new_key())
            response, window = yield from writing
        except ContextStoreError as error:
            self._is_writing = False
            self.state = error.details["state"] if error.code == "turn_ended" else self.state
            raise
        if messages:
            self.text, self._finish_reason = "", None
        self._note(response)
        self._is_writing = False
        if self.state == "stopped":  # A tool's result was kept, but the model must not go on.
            raise Stopped("The answer was stopped.")
        return window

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
        has_left, self._has_left = self._has_left, True
        # After `Unavailable` this would only wait again. The node ends the turn by itself.
        if has_left or isinstance(error, Unavailable) or self.ending not in (None, "stopped"):
            return
        ending = self._ending_after(error)
        body: JsonObject = {"ending": ending} if ending else {"pause": True}
        # A write that was cancelled may have stored the text already, and refused text would take
        # the ending with it.
        if self.text and not (self._is_writing or isinstance(error, (*_REFUSALS.values(),))):
            body["messages"] = [{"role": "assistant", "content": self.text}]
        try:
            writing = self._context.send("POST", self._path, body=body, timeout_s=timeout_s)
            self._note((yield from writing).json())
        except Conflict as refusal:
            self.state = refusal.details.get("state", self.state)
        except ContextStoreError as failure:
            logger.warning("The end of an answer was not stored: %s", failure.message)
        if self.state == "stopped" and not self._is_own:  # The node says so of any unknown token.
            self.state = "abandoned"
        if self.state == "stopped":
            self.answer = self.text
        elif self.state in ("failed", "abandoned"):
            self.answer = None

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
        self._active_at = self._clock()
        if not (self._has_left or self.ending):
            yield from self._live.add(self)

    def is_active(self) -> Steps[bool]:
        """Whether the turn needs heartbeats. It does not once the app has left it for too long."""
        if self._is_dropped:
            yield Spawn(self.leave(GeneratorExit()))
        is_idle = self._clock() > self._active_at + self._answer_s
        return not (self._has_left or self.ending or self._is_dropped or is_idle)

    def progress(self, is_heartbeat: bool) -> JsonObject | None:
        """Return the turn's next report, or None if that can wait."""
        seq = self.seq
        offset = self._sent[1] if self._sent[0] == seq else 0
        is_held = self._is_writing or self._error or self._has_left or not seq
        text = "" if is_held else self.text[offset : offset + BATCH_CHARS_MAX]
        if not (is_heartbeat or (text and self._is_followed) or len(text) == BATCH_CHARS_MAX):
            return None
        names = {"context_id": self._context_id, "token": self._token, "seq": seq or None}
        return {**names, "text": text, "offset": offset}

    def note_status(self, status: JsonObject) -> None:
        """Take the node's response to a report."""
        self._is_followed = status.get("followed", False)
        if status["state"] == "running":
            self._sent = status["seq"], status["length"]
            self._is_followed |= not status["length"]
            self.seq = max(self.seq, status["seq"])  # A turn that was revived has a new draft.
        elif (error := status.get("error")) and (refusal := _REFUSALS.get(error["error"])):
            self._error = refusal(error["message"], code=error["error"], details=error["details"])
        elif status["state"] == "stopped" and not (
            self._is_writing or self._has_left or self.ending
        ):
            self.state = "stopped"  # During a write, its response tells.
            self.on_stop()

    def renew(self) -> Steps[None]:
        """Send an empty write as the heartbeat, where the live channel cannot pass."""
        try:
            yield from self._context.send("POST", self._path, body={}, timeout_s=TIMEOUT_S)
        except Stopped:
            self.note_status({"state": "stopped"})


def _named(question: Any) -> JsonObject:
    """Return the field of a request that gives a new question, or names a stored one."""
    if isinstance(question, MessageName):
        return {"question": question}
    (message,) = extract_messages([question])
    if not isinstance(message.get("id"), str) or not message["id"]:
        raise ValueError("The question needs an id, the same one when it is sent again.")
    return {"message": message}
