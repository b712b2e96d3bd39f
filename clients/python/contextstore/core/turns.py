"""One turn of a chat, safe to repeat: its question is stored once and answered once.

The messages of a turn have the question's id in their metadata, as other questions may come in
between. A regenerated answer is a turn of its own, with a name that the app gives it.

A worker that answers a question claims it with an idempotency key, which only one worker can use.
Time is cut into slots of `answer_s`, counted from the turn's newest message on. To take a turn
over, a worker claims two slots in a row. So no other worker has begun to answer for at least one
slot. A worker that leaves uses a second key for each claim, and that slot can be claimed again.

A draft is the text that the model is still writing, saved as an open message. The next append takes
its place. A draft is no step of the turn: after a failure, the next worker answers on a new branch.
"""

import uuid
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import datetime, timezone
from email.utils import parsedate_to_datetime
from functools import partial
from hashlib import sha256
from typing import Any, TypeVar

from contextstore.core.contexts import ContextCalls, MessageName, WindowRead
from contextstore.core.errors import Conflict, NotFound, TurnTaken, WindowNotRead
from contextstore.core.exchange import Pause, Steps
from contextstore.core.messages import JsonObject, extract_messages, with_metadata
from contextstore.core.responses import Appended, Window

T = TypeVar("T")
Written = TypeVar("Written", bound=Appended | Window)
POLL_INTERVAL_S = 0.5
"""Time between two polls for the answer of another worker."""
PAGE = 200
MARK = "turn"
"""The field of a message's metadata with the id of the question that it answers."""
DRAFT = "incomplete"
"""The field of a draft's metadata. It stays if the answer is interrupted."""
SAVE_INTERVAL_S = 0.1
"""Minimum time between two saves of a draft."""


class TurnCalls:
    """A question with the messages that answer it."""

    def __init__(
        self,
        context: ContextCalls,
        question: Any,
        answer_s: float,
        replaces: MessageName | None = None,
        regenerate: str | None = None,
        recall: bool | None = None,
    ) -> None:
        """`question` is a message with an id, or with `regenerate` the name of a stored message.
        `answer_s` is the longest time that a worker needs from one message to the next. `replaces`
        is the question that this one edits. `regenerate` names a further answer. `recall` is as in
        an append."""
        self._question: JsonObject | MessageName = question
        if regenerate is None or not isinstance(question, int | str):
            (self._question,) = extract_messages([question])
            if not isinstance(self._question.get("id"), str) or not self._question["id"]:
                raise ValueError("The question needs an id, the same one when it is sent again.")
        if answer_s <= 0:
            raise ValueError("answer_s must be positive.")
        self.answer: str | None = None
        """The text of the answer; None while there is none."""
        self.messages: list[dict[str, Any]] = []
        """The stored messages that follow the question in this turn."""
        self._context = context
        self._options = {"replaces": replaces, "recall": recall}
        self._regenerate = regenerate
        self._id = ""
        """Of the turn; known once it has begun."""
        self._owner = uuid.uuid4().hex
        self._answer_s = answer_s
        self._claims: list[str] = []
        """The keys with which this worker has claimed the turn."""
        self._interrupted: Callable[[], Steps[object]] | None = None
        """The write in progress. If its caller is cancelled, it may have taken effect or not."""
        self._newest: dict[str, Any] = {}
        """The newest message of the turn, at first the question."""
        self._read_seq = 0
        """The last message of the context that was read."""
        self._erased: set[int] = set()
        """The seqs of the tombstones that were read. They do not name their turn."""
        self._is_hidden = False
        """Whether the question was hidden or cleared when the turn began."""
        self._must_switch = regenerate is not None
        """Whether the active branch may not be the one on which the turn goes on."""
        self._age_s = 0.0
        """The time since the newest message of the turn, by the server's clock."""
        self._draft = ""
        """The text that this worker has written since its last append."""
        self._window: Window | None = None
        """The window that the draft answers."""
        self._save_at = 0.0
        """The earliest time for the next save of the draft."""
        self._stored_draft: JsonObject | None = None
        """A draft after the newest message of the turn, as it was last read."""
        self._has_moved_on = False
        """Whether a later question follows `_stored_draft` on its branch."""

    @property
    def _name(self) -> str:
        return "turn-" + sha256(self._id.encode()).hexdigest()[:24]

    def begin(self) -> Steps[None]:
        """Store the question, and wait while another worker answers it."""
        if isinstance(self._question, dict):
            question_id = self._question["id"]
            seq = (yield from self._context.append([self._question], **self._options)).seq
        else:
            stored = yield from _question_of(self._context, self._question)
            question_id, seq = stored.get("id") or f"seq-{stored['seq']}", stored["seq"]
        self._id = question_id if self._regenerate is None else f"{question_id} {self._regenerate}"
        self._read_seq = seq - 1
        yield from self._poll()
        if self.answer is None and seq in self._erased:
            raise Conflict("This question was erased. Send another one, with a new id.")
        if self.answer is None and self._is_hidden:
            raise Conflict(
                "This question is hidden from the model, or cleared. Call unhide or unclear first,"
                " or send it with a new id."
            )
        while self.answer is None and not (yield from self._write(self._is_claimed)):
            yield Pause(POLL_INTERVAL_S)
            yield from self._poll()
        if self.answer is None and self._claims != [self._key(0, 0)]:
            yield from self._poll()  # The worker before this one may have left a draft.
        if self.answer is None and self._stored_draft and self._has_moved_on:
            yield from self.leave()
            self.answer = answer_in([self._stored_draft])
        if self.answer is None and (self._must_switch or self._stored_draft):
            yield from self._context.switch_branch(head=self._newest["seq"])

    def write(self, text: str, window: Window | None) -> Steps[None]:
        """Add text to the draft, and save it unless that was done a moment ago."""
        self._draft += text
        self._window = window or self._window
        clock = self._context.exchange.nodes.clock
        if self._draft and clock() >= self._save_at:
            yield from self._save_draft(is_open=True)
            self._save_at = clock() + SAVE_INTERVAL_S

    def finish(self) -> Steps[None]:
        """Append the draft as the answer, if there is one."""
        if self._draft:
            yield from self.append([{"role": "assistant", "content": self._draft}], self._window)

    def append(self, messages: Iterable[Any], window: Window | None) -> Steps[None]:
        """Append the next messages of the turn. Raises `TurnTaken` if another worker did."""
        yield from self._continue(messages, partial(self._context.append, window=window))

    def step(
        self, messages: Iterable[Any], read: WindowRead, window: Window | None
    ) -> Steps[Window]:
        """As `append`, and get the window."""
        return self._continue(messages, partial(self._context.step, read=read, window=window))

    def _continue(
        self, messages: Iterable[Any], send: Callable[..., Steps[Written]]
    ) -> Steps[Written]:
        key = f"{self._name}-{self._newest['seq']}"
        marked = [with_metadata(each, {MARK: self._id}) for each in extract_messages(messages)]
        if self._draft:
            marked = _as_revision(marked, self._draft_id())
        return self._write(lambda: self._append(send(marked, key=key, create=False)))

    def leave(self) -> Steps[None]:
        """Let another worker answer. An interrupted write is repeated first, to learn which claims
        this worker has."""
        if self._interrupted is not None:
            with suppress(Conflict, WindowNotRead):
                yield from self._write(self._interrupted)
        if self._draft:
            with suppress(Conflict, NotFound):  # It was sealed, or the context was purged.
                yield from self._save_draft(is_open=False)
            self._draft = ""
        if self.answer is None:
            for key in self._claims:
                yield from self._context.claim(_release_key(key), self._owner)

    def _save_draft(self, is_open: bool) -> Steps[Appended]:
        draft = {
            "id": self._draft_id(),
            "role": "assistant",
            "content": self._draft,
            "metadata": {MARK: self._id, DRAFT: True},
            "open": is_open,
        }
        return self._context.append([draft], window=self._window, create=False)

    def _draft_id(self) -> str:
        return f"answer-{self._owner}-{self._newest['seq']}"

    def _write(self, steps: Callable[[], Steps[T]]) -> Steps[T]:
        """Take steps that are safe to repeat."""
        self._interrupted = steps
        try:
            result = yield from steps()
        except Exception:
            self._interrupted = None
            raise
        self._interrupted = None
        return result

    def _append(self, steps: Steps[Written]) -> Steps[Written]:
        try:
            result = yield from steps
        except WindowNotRead:
            yield from self._note_appended()
            raise
        except Conflict as error:
            if error.code != "idempotency_conflict":
                raise
            raise TurnTaken(
                "Another worker has continued this turn. Begin it again to get the answer.",
                code=error.code,
                status=error.status,
                details=error.details,
                request_id=error.request_id,
            ) from error
        appended = result.appended if isinstance(result, Window) else result
        if appended is not None and appended.seq in self._erased:
            # The server takes each append with this key for a retry, so the turn cannot go on.
            raise Conflict("The answer to this question was erased. Use regenerate for another.")
        yield from self._note_appended()
        return result

    def _note_appended(self) -> Steps[None]:
        self._draft, self._window, self._save_at = "", None, 0.0
        yield from self._poll()
        self._claims = [self._key(0, 0)]

    def _is_claimed(self) -> Steps[bool]:
        """Try to become the worker that answers."""
        slot = int(self._age_s / self._answer_s)
        if slot == 0:
            # After the first message of a tool loop its worker is at work.
            return (yield from self._claim(0, is_taken=bool(self.messages)))
        return (yield from self._claim(slot - 1)) and (yield from self._claim(slot))

    def _claim(self, slot: int, is_taken: bool = False) -> Steps[bool]:
        key, attempt = self._key(slot, 0), 0
        while is_taken or not (yield from self._context.claim(key, self._owner)):
            if not (yield from self._context.is_claimed(_release_key(key))):
                return False
            is_taken, attempt = False, attempt + 1
            key = self._key(slot, attempt)
        self._claims.append(key)
        return True

    def _key(self, slot: int, attempt: int) -> str:
        return f"{self._name}-{self._newest['seq']}-{slot}-{attempt}"

    def _poll(self) -> Steps[None]:
        """Read the messages since the last poll, and a draft again, as it may have changed."""
        if self._stored_draft:
            self._read_seq = self._stored_draft["seq"] - 1
        self._stored_draft, self._has_moved_on = None, False
        while True:
            page = yield from self._context.get(
                "/messages", {"after_seq": self._read_seq, "limit": PAGE, "branch": "all"}
            )
            body = page.json()
            own = [each for each in body["messages"] if each["metadata"].get(MARK) == self._id]
            self._erased.update(each["seq"] for each in body["messages"] if each.get("erased"))
            if not self._newest:
                self._newest = body["messages"][0]
                self._is_hidden = bool(self._newest.get("hidden"))
            for each in body["messages"]:
                self._note(each)
            later = [each for each in body["messages"] if each["seq"] > self._newest["seq"]]
            if body["head_seq"] < body["last_seq"] or any("parent" in each for each in later):
                self._must_switch = True
            if body["messages"]:
                self._read_seq = body["messages"][-1]["seq"]
            if body["next"] is None or (self.answer is not None and not own):
                break
        self._age_s = _seconds_between(self._newest["inserted_at"], page.headers.get("Date"))

    def _note(self, message: JsonObject) -> None:
        """Take in the next message of the context."""
        if message["metadata"].get(MARK) != self._id:
            parent = message.get("parent", message["seq"] - 1)
            if self._stored_draft and parent == self._stored_draft["seq"]:
                self._has_moved_on = True
        elif message["metadata"].get(DRAFT):
            self._stored_draft, self._has_moved_on = message, False
        else:
            self.messages.append(message)
            self._newest, self._stored_draft = message, None
            self.answer = answer_in(self.messages)


def _question_of(context: ContextCalls, name: MessageName) -> Steps[JsonObject]:
    """A stored question, or the one that a message answers. Raises `NotFound`."""
    message = yield from context.message(name, "reference")
    if not _is_question(message) and isinstance(turn_id := message["metadata"].get(MARK), str):
        with suppress(NotFound):  # Other questions may stand between the two.
            return (yield from context.message(turn_id, "reference"))
    while not _is_question(message):
        if not (parent := message.get("parent", message["seq"] - 1)):
            raise NotFound(f"The message {name} follows no question, so it cannot be regenerated.")
        message = yield from context.message(parent, "reference")
    return message


def _is_question(message: Mapping[str, Any]) -> bool:
    return message["role"] == "user" and not any(map(_is_tool, message["parts"]))


def _as_revision(messages: list[JsonObject], id: str) -> list[JsonObject]:
    """The messages, of which the first takes the place of the open message `id`."""
    first, *others = messages
    if isinstance(first.get("data"), dict):  # LangChain
        return [{**first, "data": {**first["data"], "id": id}}, *others]
    if first.get("id") and "type" in first and "stop_reason" not in first:
        # OpenAI needs the ids of its items back. A blank message is in no window.
        return [{"id": id, "role": "assistant", "content": ""}, *messages]
    return [{**first, "id": id}, *others]


def _release_key(key: str) -> str:
    """The key that says that the worker with this claim has left."""
    return f"{key}-left"


def answer_in(messages: Iterable[Mapping[str, Any]]) -> str | None:
    """The text that the model wrote after its last tool call. None if it has more to say."""
    texts: list[str] | None = None
    is_paused = False  # Claude's `pause_turn` ends with a tool that Anthropic runs.
    for message in messages:
        for part in message["parts"]:
            is_paused = part["type"].endswith(("_tool_use", "_tool_result"))
            if _is_tool(part):
                texts = None
            elif message["role"] == "assistant":
                texts = texts or []
                if part["type"] == "text":
                    texts.append(part["text"])
    return None if texts is None or is_paused else "".join(texts)


def _is_tool(part: Mapping[str, Any]) -> bool:
    """Whether a part is a tool call or its result."""
    kind: str = part["type"]
    return kind.startswith(("tool_", "tool-", "dynamic-tool"))


def _seconds_between(earlier: str, later: str | None) -> float:
    """From a time of a message to a `Date` header; 0 without one."""
    if later is None:
        return 0.0
    begin = datetime.strptime(earlier, "%Y-%m-%dT%H:%M:%S.%fZ").replace(tzinfo=timezone.utc)
    return max(0.0, (parsedate_to_datetime(later) - begin).total_seconds())
