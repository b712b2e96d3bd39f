"""Stores a question and its answer (a *turn*) exactly once, even if the app retries or runs several
workers.

One worker locks the question and answers it, while the others wait. If that worker fails, another
takes over. Idempotency keys prevent duplicates even if two workers both believe that they hold the
lock.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from hashlib import sha256
from typing import Any, TypeVar

from contextstore.core.contexts import ContextCalls, MessageName, WindowRead, new_key
from contextstore.core.drafts import Draft
from contextstore.core.endings import ENDING, Ending, ending_for, is_final, reason_in
from contextstore.core.errors import (
    Conflict,
    ContextStoreError,
    NotFound,
    Stopped,
    TurnTaken,
    Unavailable,
    WindowNotRead,
)
from contextstore.core.exchange import Pause, Signal, Steps, logger
from contextstore.core.leases import Lease
from contextstore.core.messages import JsonObject, extract_messages, with_metadata
from contextstore.core.responses import Appended, Window

T = TypeVar("T")
Written = TypeVar("Written", bound=Appended | Window)
POLL_INTERVAL_S = 0.5
"""Seconds between polls while waiting for another process or task of the app to finish answering a
user's message."""
PAGE = 200
MARK = "turn"
"""The metadata key under which an answer stores the id of its question. The order of messages
cannot show this, because other questions may arrive in between."""
DRAFT = "incomplete"
"""The metadata key that flags a partial answer, saved while the model was still streaming. The flag
disappears when the answer is completed, but stays if it is interrupted."""
TAKEN = "Another worker has continued this turn. Begin it again to get the answer."


class TurnCalls:
    """The logic behind `Context.turn`, which stores a user's question and the answer to it. This
    class does no I/O itself."""

    def __init__(
        self,
        context: ContextCalls,
        question: Any,
        answer_s: float,
        replaces: MessageName | None = None,
        regenerate: str | None = None,
        recall: bool | None = None,
        *,
        new_signal: Callable[[], Signal],
        timeout_s: float,
    ) -> None:
        """Set up a turn: one user message (`question`) and the answer to it. See `Context.turn` for
        the arguments. No request is sent until `begin` is called."""
        self._question: JsonObject | MessageName = question
        if regenerate is None or not isinstance(question, int | str):
            (self._question,) = extract_messages([question])
            if not isinstance(self._question.get("id"), str) or not self._question["id"]:
                raise ValueError("The question needs an id, the same one when it is sent again.")
        if answer_s <= 0:
            raise ValueError("answer_s must be positive.")
        self.answer: str | None = None
        """The text of the model's answer to this turn's question, or None if there is no answer
        yet."""
        self.ending: Ending | None = None
        """How the answer ended, such as `completed`, `stopped` or `failed`. None if that is not
        known yet."""
        self.messages: list[dict[str, Any]] = []
        """The messages of the model's answer that have been stored so far, including tool calls and
        their results."""
        self._context = context
        self._options = {"replaces": replaces, "recall": recall}
        self._regenerate = regenerate
        self._id = ""
        """The id of the question being answered, plus a suffix if the answer is being regenerated.
        It is saved in the answer's metadata, so that the answer can be found again. Empty until
        `begin` is called."""
        self._new_signal = new_signal
        self._new_lease = partial(
            Lease, context, new_signal=new_signal, idle_s=answer_s, timeout_s=timeout_s
        )
        self._lease = self._new_lease("")  # It gets its name with the turn.
        self._interrupted: Callable[[], Steps[object]] | None = None
        """A function that retries the write in progress, or None between writes.

        If the app's task is cancelled during a write, the response is lost. The cleanup code then
        retries the write to get a response.
        """
        self._newest: dict[str, Any] = {}
        """The most recent finished message of this turn. It starts as the user's question, and is
        replaced as each assistant message or tool result is stored."""
        self._read_seq = 0
        """The seq up to which the chat has been searched for an existing answer to the user's
        question. The next poll continues from here."""
        # Erasing also removes a message's metadata, so only the seq still identifies it.
        self._erased: set[int] = set()
        """The seqs of the erased messages that this client has seen in the chat. They reveal
        whether this turn's question or answer has been erased."""
        self._is_hidden = False
        """Whether the user's question is hidden from the model, and so cannot be answered."""
        self._must_switch = regenerate is not None
        """Whether to switch the chat back to the question being answered, or to its answer so far,
        before calling the model. This keeps the model from seeing its old answer when it
        regenerates one. It is also needed if an edit has created another branch."""
        self._draft: Draft | None = None
        """The message that the model is currently streaming, which is saved in the background as it
        grows. None while no message is streaming."""
        self._window: Window | None = None
        """The window that was sent to the model, kept so that the saved answer can record what the
        model saw."""
        self._finish_reason: object = None
        self._stored_draft: JsonObject | None = None
        """The unfinished answer that an earlier attempt left in the store, for example because its
        worker died. None if there is none."""
        self._has_moved_on = False
        """Whether the chat has continued since an earlier attempt to answer was interrupted.

        If so, a retry must not replace the partial answer, because replacing a message also removes
        everything after it from the conversation.
        """

    @property
    def _name(self) -> str:
        return "turn-" + sha256(self._id.encode()).hexdigest()[:24]

    def begin(self) -> Steps[None]:
        """Store the user's question, and take a lock so that only one of the app's workers answers
        it. If another worker has the lock, wait until that worker answers or gives up."""
        seq = yield from self._load_question()
        yield from self._check_answerable(seq)
        while self.answer is None and not self._lease.is_held:
            if not (yield from self._write(self._lease.acquire)):
                yield Pause(POLL_INTERVAL_S)
            # Poll even after acquiring the lease, because its last holder may have just finished.
            yield from self._poll()
        stored = self._stored_draft
        if self.answer is None and self._lease.is_stopped:  # A stop came while this worker waited.
            self.answer, self.ending = answer_in([stored] if stored else []) or "", "stopped"
        elif self.answer is None and stored and self._has_moved_on:
            # A new answer would start a branch without the later messages, so keep the partial one.
            self.answer, self.ending = answer_in([stored]), stored["metadata"].get(ENDING)
        if self.answer is not None:
            yield from self._lease.release()
        elif self._must_switch or self._stored_draft:
            yield from self._context.switch_branch(head=self._newest["seq"])

    def _load_question(self) -> Steps[int]:
        """Return the seq of the user's question, storing the question first if it is new. Also
        fetch any answer that has already been stored for it."""
        if isinstance(self._question, dict):
            self._set_id(self._question["id"])
            seq = yield from self._write(self._ask)
        else:
            asked = yield from _question_of(self._context, self._question)
            self._set_id(asked.get("id") or f"seq-{asked['seq']}")
            seq, self._read_seq = asked["seq"], asked["seq"] - 1
            yield from self._poll()
        return seq

    def _check_answerable(self, seq: int) -> Steps[None]:
        """Check that the model can see the user's message `seq`, unless it already has an answer.
        Raises `Conflict` if the message was erased or hidden."""
        if self.answer is None and (seq in self._erased or self._is_hidden):
            yield from self._lease.release()
            if seq in self._erased:
                raise Conflict("This question was erased. Send another one, with a new id.")
            raise Conflict(
                "This question is hidden from the model, or cleared. Call unhide or unclear first,"
                " or send it with a new id."
            )

    def write(self, text: str, window: Window | None, finish_reason: object) -> Steps[None]:
        """Add text to the streaming answer, without waiting for the network.

        `window` is the window that the model was given. `finish_reason` is the provider's reason
        for ending the answer, such as `length`. Either may be None.
        """
        lease = self._lease
        lease.touch()
        if lease.error is not None:
            raise lease.error
        self._finish_reason = finish_reason or self._finish_reason
        if self._draft is not None:
            self._draft.window = window or self._draft.window
            self._draft.add(text)
        elif lease.is_stopped:
            raise Stopped("The answer was stopped.")
        elif text:
            draft = Draft(self._context, lease, {MARK: self._id, DRAFT: True}, self._new_signal)
            draft.window = window or self._window
            draft.add(text)
            self._draft = draft
            yield from draft.begin()
        else:
            self._window = window or self._window
            lease.listen(True)  # The user may stop a model that is still thinking.

    def append(self, messages: Sequence[Any], window: Window | None) -> Steps[None]:
        """Append model output or tool results to the chat while answering a user's message. Raises
        `TurnTaken` if another process or task of the app has taken over answering."""
        yield from self._continue(messages, partial(self._context.append, window=window))

    def step(
        self, messages: Sequence[Any], read: WindowRead, window: Window | None
    ) -> Steps[Window]:
        """Store a model's output or tool results, and return the window for the next model call.

        `window` is the one used for the previous call. `read` has the options for the new one, such
        as its format.
        """
        return self._continue(messages, partial(self._context.step, read=read, window=window))

    def finish(self) -> Steps[None]:
        """Store the streamed text, if there is any, as the final answer."""
        if (draft := self._draft) is not None:
            yield from self.append([{"role": "assistant", "content": draft.text}], draft.window)

    def leave(self, error: object = None) -> Steps[None]:
        """Stop answering the user's message. Any partial answer is saved, and the lock that keeps
        other processes of the app from answering is released.

        `error` is the exception that interrupted the answer, if any.
        """
        try:
            if not isinstance(error, Unavailable):  # Otherwise this would only wait again.
                yield from self._leave(self._ending_after(error))
        finally:
            self._lease.drop()
            if (draft := self._draft) is not None:
                draft.close()
            if isinstance(error, Stopped) and self.answer is None:
                self.answer = draft.text if draft else ""
            self._draft = None

    def _ending_after(self, error: object) -> Ending | None:
        if isinstance(error, Exception) and not isinstance(error, Stopped):
            return "failed"
        if error is not None or self._draft or self._lease.is_stopped:
            return "stopped"  # A disconnect cancels the task, or closes the generator.
        # The model has ended without a word, or the app will go on later, as after an approval.
        return "failed" if self._finish_reason else None

    def _leave(self, ending: Ending | None) -> Steps[None]:
        if self._interrupted is not None:  # Its response tells whether this worker has the lease.
            with suppress(Conflict, WindowNotRead):
                yield from self._write(self._interrupted)
        if (draft := self._draft) is not None:
            yield from draft.settle()
            try:
                if ending and draft.ending is None and self._lease.is_held:
                    yield from draft.seal(ending)
            except Unavailable:
                raise
            except ContextStoreError as error:  # The release seals the text that the node has.
                logger.warning("The end of an answer was not stored: %s", error.message)
        if self.answer is None:
            self.ending = ending or self.ending
        yield from self._lease.release(ending if self.answer is None else None)

    def _set_id(self, question_id: str) -> None:
        self._id = question_id if self._regenerate is None else f"{question_id} {self._regenerate}"
        self._lease = self._new_lease(f"{self._name}:{new_key()}")

    def _extras(self, response: JsonObject) -> dict[str, Any]:
        """Return extra HTTP options for a request that stores a user's question or part of its
        answer.

        To save round trips, the options ask the node to also:

        - lock the question, so that only this client answers it;
        - include the stored messages in its reply.

        The reply will be copied into the dict `response`.
        """
        # These are headers, because a node of 0.2 would reject an unknown field in the body.
        headers = {"Context-Lease": self._lease.id, "Prefer": "return=representation"}
        return {"headers": headers, "on_response": response.update}

    def _ask(self) -> Steps[int]:
        response: JsonObject = {}
        options = {**self._options, **self._extras(response)}
        seq = (yield from self._context.append([self._question], **options)).seq
        self._read_seq = max(self._read_seq, seq - 1)
        if response.get("lease", "lost") != "lost":
            yield from self._lease.hold()
        yield from self._poll(response.get("page"))
        return seq

    def _continue(
        self, given: Sequence[Any], send: Callable[..., Steps[Written]]
    ) -> Steps[Written]:
        messages = [with_metadata(each, {MARK: self._id}) for each in extract_messages(given)]
        if is_last := is_final(messages[-1]):
            ending = ending_for(reason_in(given[-1]) or self._finish_reason)
            messages[-1] = with_metadata(messages[-1], {ENDING: ending})
        self._lease.touch()
        self._lease.listen(False)
        if self._draft is not None:
            yield from self._draft.settle()
        # All workers derive the same key for this position in the turn, so only one append
        # succeeds.
        keyed = partial(send, key=f"{self._name}-{self._newest['seq']}", create=False)
        result = yield from self._write(lambda: self._append(messages, keyed, is_last))
        if self.answer is not None:
            yield from self._lease.release()
        elif self._lease.is_stopped:
            raise Stopped("The answer was stopped.")
        elif is_last:  # The node has released the lease, but the model has more to say.
            yield from self._lease.acquire()
        return result

    def _write(self, steps: Callable[[], Steps[T]]) -> Steps[T]:
        """Perform a write to the server, and remember it for a retry if it is cancelled midway.

        `steps` makes the request, and must be idempotent. Its result is returned.
        """
        self._interrupted = steps
        try:
            result = yield from steps()
        except Exception:
            self._interrupted = None
            raise
        self._interrupted = None
        return result

    def _append(
        self, messages: list[JsonObject], send: Callable[..., Steps[Written]], is_last: bool
    ) -> Steps[Written]:
        draft = self._draft
        if draft and draft.ending == "stopped":
            raise Stopped("The answer was stopped.")
        if self.answer is None and (self._lease.may_be_lost or (draft and draft.ending)):
            yield from self._reacquire_lease()
        is_revision = draft is not None and draft.ending is None
        sent = _as_revision(messages, draft.id) if draft and is_revision else messages
        response: JsonObject = {}
        try:
            result = yield from send(sent, **self._extras(response))
        except WindowNotRead:
            yield from self._note_appended(response, is_last)
            raise
        except Conflict as error:
            if error.code != "idempotency_conflict":
                raise
            # The draft was ended elsewhere and cannot be replaced. Unless it was stopped, store the
            # answer as a new message.
            if draft and is_revision and draft.id in error.details.get("ids", ()):
                yield from draft.check()
                draft.ending = draft.ending or "abandoned"
                return (yield from self._append(messages, send, is_last))
            raise TurnTaken(
                TAKEN,
                code=error.code,
                status=error.status,
                details=error.details,
                request_id=error.request_id,
            ) from error
        yield from self._note_appended(response, is_last)
        if response["seq"] in self._erased:
            # The server takes each append with this key for a retry, so the turn cannot go on.
            raise Conflict("The answer to this question was erased. Use regenerate for another.")
        return result

    def _reacquire_lease(self) -> Steps[None]:
        """Take back the lock that lets only one worker answer a user's message. It may have expired
        during the model call. Raises `TurnTaken` if another worker has taken over."""
        newest, draft = self._newest["seq"], self._draft
        is_acquired = yield from self._lease.acquire()
        yield from self._poll()
        if not is_acquired or self._newest["seq"] != newest:
            yield from self._lease.release()
            raise TurnTaken(TAKEN)
        if draft and draft.seq in self._erased:
            raise Conflict("This answer was erased. Use regenerate for another.")
        stored = self._stored_draft
        if stored is None or ENDING not in stored["metadata"]:
            return
        if draft and stored.get("id") == draft.id and stored["metadata"][ENDING] == "stopped":
            draft.ending = "stopped"
            raise Stopped("The answer was stopped.")
        if self._has_moved_on:
            raise TurnTaken("This answer was marked as abandoned, and the chat has moved on.")
        # The node has closed the partial answer, which can no longer be replaced. It stays on its
        # own branch, and the whole answer is stored on a new one.
        yield from self._context.switch_branch(head=newest)
        if draft is not None:
            draft.ending = "abandoned"

    def _note_appended(self, response: JsonObject, is_last: bool) -> Steps[None]:
        self._lease.is_stopped |= response.get("lease") == "stopped"
        yield from self._poll(response.get("page"))
        self._draft = self._window = self._finish_reason = None
        if is_last:
            self._lease.drop()

    def _poll(self, page: JsonObject | None = None) -> Steps[None]:
        """Read the chat's new messages to find out whether the user's question has been answered.

        `page` is the first page of those messages, if the caller already has it.
        """
        # A draft changes in place, so it must be read again.
        if self._stored_draft:
            self._read_seq = self._stored_draft["seq"] - 1
        self._stored_draft, self._has_moved_on = None, False
        while True:
            query = {"after_seq": self._read_seq, "limit": PAGE, "branch": "all"}
            body, page = page or (yield from self._context.get("/messages", query)).json(), None
            own = [each for each in body["messages"] if each["metadata"].get(MARK) == self._id]
            self._erased.update(each["seq"] for each in body["messages"] if each.get("erased"))
            if not self._newest:
                self._newest = body["messages"][0]
                self._is_hidden = bool(self._newest.get("hidden"))
            for each in body["messages"]:
                if each["seq"] > self._newest["seq"]:
                    self._note(each)
            later = [each for each in body["messages"] if each["seq"] > self._newest["seq"]]
            if body["head_seq"] < body["last_seq"] or any("parent" in each for each in later):
                self._must_switch = True
            if body["messages"]:
                self._read_seq = body["messages"][-1]["seq"]
            if body["next"] is None or (self.answer is not None and not own):
                break
        self._lease.seq = self._newest["seq"]

    def _note(self, message: JsonObject) -> None:
        """Remember a message read from the chat if it belongs to the answer to the current
        question, whether that answer is finished or not. Otherwise, note whether the chat has
        continued past an unfinished answer."""
        metadata, parent = message["metadata"], message.get("parent", message["seq"] - 1)
        is_own = metadata.get(MARK) == self._id
        if is_own and not metadata.get(DRAFT):
            self.messages.append(message)
            self._newest, self._stored_draft = message, None
            self.answer, self.ending = answer_in(self.messages), metadata.get(ENDING)
        elif is_own or (parent == self._newest["seq"] and _is_empty_answer(message)):
            self._stored_draft, self._has_moved_on = message, False
        elif self._stored_draft and parent == self._stored_draft["seq"]:
            if _is_empty_answer(self._stored_draft):
                # Windows leave out an empty answer, so the real one can still be added later.
                self._stored_draft = None  # No window has it, so the answer can follow later.
            else:
                self._has_moved_on = True


def _is_empty_answer(message: JsonObject) -> bool:
    """Return whether a message is the empty placeholder for an answer that was interrupted before
    it had any text."""
    return ENDING in message["metadata"] and message["parts"] == [{"type": "text", "text": ""}]


def _question_of(context: ContextCalls, name: MessageName) -> Steps[JsonObject]:
    """Return the user's question that a message answers. `name` is the message's seq or id. A
    message that is itself a question is returned as is. Raises `NotFound` if there is no such
    message or question."""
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
    """Prepare a finished answer (`messages`) so that appending it overwrites the draft that was
    saved under `id` during streaming."""
    first, *others = messages
    if isinstance(first.get("data"), dict):  # LangChain
        return [{**first, "data": {**first["data"], "id": id}}, *others]
    if first.get("id") and "type" in first and "stop_reason" not in first:
        # OpenAI's Responses API needs its own ids back, so they cannot be changed. Overwrite the
        # partial answer with a blank message instead, which windows leave out.
        return [{"id": id, "role": "assistant", "content": ""}, *messages]
    return [{**first, "id": id}, *others]


def answer_in(messages: Iterable[Mapping[str, Any]]) -> str | None:
    """Return the final answer in `messages`: the text that the model wrote after its last tool
    call. Returns None if there is none yet, so that the model must be called again."""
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
    """Whether a content block of a message is a tool call or a tool result."""
    kind: str = part["type"]
    return kind.startswith(("tool_", "tool-", "dynamic-tool"))
