"""Stores what one call of `ask` yields, as it comes. This module does no I/O.

There is one rule for all frameworks. Strings are shown, and whole messages are stored in their
place. Or else the items are the AI SDK's UI chunks, which are stored as one message for each step.
"""

import dataclasses
from typing import Any

from contextstore.core.chunks import Chunks
from contextstore.core.contexts import WindowRead
from contextstore.core.drafts import Draft, is_output
from contextstore.core.endings import Ending, reasons_in
from contextstore.core.errors import Stopped
from contextstore.core.exchange import Steps
from contextstore.core.failures import error_of_chunk, without_exceptions
from contextstore.core.items import (
    Data,
    Reasoning,
    Usage,
    is_by_model,
    is_candidate,
    is_message,
    is_response,
    items_in,
    ui_chunks_in,
)
from contextstore.core.messages import JsonObject, extract_messages, json_value
from contextstore.core.raw_streams import MoreText
from contextstore.core.refusals import AskAgain, refusal_by
from contextstore.core.refused_results import size_of
from contextstore.core.responses import ToolCall, Window
from contextstore.core.running_calls import RunningCalls, running_ids
from contextstore.core.turns import TurnCalls
from contextstore.core.ui_parts import STEP_START, UiParts, is_tool_part, is_waiting
from contextstore.core.unseen_tools import is_first_request
from contextstore.core.verdicts import caught_verdict, verdict_in_chunk

FREE_BYTES, BYTES_PER_S = 32 << 10, 2 << 10
"""Each save has the whole draft. So the saves that can wait may add up only to `FREE_BYTES`, or
half as much again as the draft has, plus so much for each second."""

RECEIPT_BYTES = 1 << 10
"""A result up to this size is saved at once. It may be the only record of a payment."""


class Output:
    """Takes the items of one call of `ask`. Call `finish` after the last."""

    def __init__(
        self, turn: TurnCalls, read: WindowRead, window: Window[Any], runs_tools: bool
    ) -> None:
        self.stream: object = None
        """What `ask` has returned, if it streams."""
        self._read, self._window = read, window
        self._turn, self._runs_tools, self._clock = turn, runs_tools, turn.clock
        self._chunks: Chunks | None = None
        """The model's response so far, since the last whole message."""
        self._has_sdk_chunks = False
        self._said_in_call: list[str | Reasoning] = []
        """The words since a call that has no result. Unless they end the run, they are those of a
        model inside its tool."""
        self._ui: UiParts | None = None
        self._marks_steps = False
        """Whether the UI chunks have had a `start-step`."""
        self._reasons: list[str] = []
        """The finish reasons of the newest message."""
        self._has_stored = False
        self._is_resuming = bool(window.waiting_calls)
        """Whether `ask` was given approved calls, and the model has said nothing since."""
        self._error: Exception | None = None
        self._asks_again = False
        self._is_empty = True
        self._has_news = False
        """Whether the draft has changes that only a save can tell the node."""
        self._saved_bytes, self._began_at = 0, self._clock()
        self._running: RunningCalls | None = None
        """After a stop: the calls that `ask` has to finish."""

    @property
    def waits_for_calls(self) -> bool:
        """Whether the turn is stopped, while `ask` may be running a tool."""
        return bool(self._running or self._stopped_calls(self._turn.calls))

    @property
    def has_begun(self) -> bool:
        """Whether the model has said anything, or `ask` was given calls to run."""
        draft = self._turn.draft
        has_steps = self._ui is not None and bool(draft.held)
        has_output = has_steps or any(map(is_output, draft.parts))
        return self._is_resuming or self._has_stored or has_output

    def may_ask_again(self, refusal: JsonObject | None, error: Exception | None) -> Steps[bool]:
        """Report a refusal, unless `ask` may have run a tool. Returns whether to call it again."""
        if refusal is None or self.has_begun or self._turn.state != "running":
            return False
        is_first = self._runs_tools or is_first_request(error, self.stream, self._window.messages)
        if is_first is None:
            is_first = self._ui is not None  # UI chunks show each call.
        # Otherwise the answer's ending tells the node, which keeps its remedy for the next turn.
        return is_first and (yield from self._turn.report_refusal(refusal, self._read))

    def add_quickly(self, item: Any) -> bool:
        """Add more of the text that goes with the heartbeats, which takes no request. Returns False
        for any other item, which `add` takes."""
        turn, parts = self._turn, self._turn.draft.parts
        is_text = type(item) is MoreText or (type(item) is str and not item.startswith("data:"))
        if not is_text or self._chunks is None or self._has_news or self._running is not None:
            return False
        is_live = turn.draft.live == len(parts) - 1 and parts[-1]["type"] == "text"
        has_begun = is_live and parts[-1]["text"]  # The first words take a request.
        if not (has_begun and turn.lease.seq and turn.heartbeat.note_alive()):
            return False
        parts[-1]["text"] += self._chunks.add(item)
        return True

    def add(self, item: Any) -> Steps[None]:
        """Raises `TypeError` for an item of an unknown kind. After a stop it raises `Stopped`, once
        the running calls have returned."""
        if self._running is None:
            calls = self._turn.calls
            try:
                yield from self._add(item)
                return
            except Stopped:
                if not (ids := self._stopped_calls(calls)):
                    raise
            self._running = RunningCalls(ids, self._ui, self._clock)
        self._running.add(item)
        if self._running.are_over:
            raise Stopped("The answer was stopped.")

    def hand_in_results(self) -> Steps[None]:
        """Store the results that have come after a stop. Cancel `ask` first, because a framework
        calls its model again while it waits for this."""
        for result in self._running.results if self._running else ():
            yield from self._turn.hand_in(result)

    def _stopped_calls(self, calls: list[ToolCall]) -> list[str]:
        if self._turn.state != "stopped" or self._runs_tools:
            return []
        draft = self._turn.draft
        parts = [*[part for held in draft.held for part in held.get("parts", ())], *draft.parts]
        return [*[call.id for call in calls], *running_ids(parts)]

    def _add(self, item: Any) -> Steps[None]:
        yield from self._turn.note_progress()
        if item is None:
            return
        self._is_empty &= isinstance(item, Data | Usage)
        if type(item) is MoreText:
            yield from self._add_chunk(item)
        elif isinstance(item, Usage):
            self._turn.unreported.add(dataclasses.asdict(item))
        elif isinstance(item, Data):
            part = {"type": f"data-{item.name}", "data": json_value(item.data)}
            yield from self._add_part(part if item.id is None else {**part, "id": item.id})
        elif (ui_chunks := ui_chunks_in(item)) is not None:
            for chunk in ui_chunks:
                yield from self._add_ui_chunk(chunk)
        elif self._ui is not None:
            self._check_keep_alive(item)
        elif self._turn.open_calls and isinstance(item, str | Reasoning):
            self._said_in_call.append(item)
        elif isinstance(item, Reasoning):
            yield from self._add_text(self._turn.draft.last_text("reasoning"), item.text)
        elif is_candidate(item):
            for each in items_in(item, [call.id for call in self._turn.open_calls]):
                yield from self._add(each)
        elif is_message(item):
            yield from self._add_messages(item)
        else:
            yield from self._add_chunk(item)

    def cut(self) -> None:
        """Note that the model has reached its limit on output."""
        if self._chunks is not None:
            self._chunks.cut()

    def finish(self, whole: Any = None) -> Steps[None]:
        """Store the rest, or the `whole` response of an `ask` that does not stream. Afterwards the
        turn has ended, is paused, has calls without results, or needs another call of the model."""
        if self._running is not None:
            raise Stopped("The answer was stopped.")
        if self._error is not None:
            raise self._error
        if whole is None and self._is_empty:
            raise TypeError("`ask` has yielded no text and no message.")
        if whole is None and self._has_sdk_chunks and self._chunks is not None:
            whole = self._chunks.response()
        if whole is not None:
            yield from self._store(whole, has_more=False)
        elif self._ui is not None:
            yield from self._finish_ui()
        else:
            yield from self._finish_messages()

    # Strings and whole messages.

    def _add_chunk(self, item: Any) -> Steps[None]:
        draft = self._turn.draft
        chunks = draft.chunks = self._chunks = self._chunks or Chunks()
        draft.window_tokens = 0 if self._has_stored else self._window.used_tokens
        self._has_sdk_chunks |= not isinstance(item, str)
        known = len(chunks.reasoning)
        text = chunks.add(item)
        if thought := chunks.reasoning[known:]:
            yield from self._add_text(draft.last_text("reasoning"), thought)
        if text:
            yield from self._add_text(draft.last_text("text"), text)
        if not isinstance(item, str) and is_response(item):
            yield from self._store(chunks.response(), has_more=True)

    def _add_messages(self, item: Any) -> Steps[None]:
        if isinstance(item, list | tuple) and not item:
            return
        # An app with a loop of its own yields a model's chunks, and then its tools' results.
        is_result = not is_by_model(extract_messages([item])[-1])
        if self._has_sdk_chunks and self._chunks is not None and is_result:
            yield from self._store(self._chunks.response(), has_more=True)
        waiting = {call.id for call in self._turn.open_calls}
        yield from self._store(item, has_more=True)
        # With `run_tool`, a call counts as not started until we start it, so a retry would run it.
        if self._runs_tools and waiting - {call.id for call in self._turn.open_calls}:
            raise TypeError("`ask` has run a tool itself, so leave `run_tool` out.")

    def _store(self, whole: Any, has_more: bool) -> Steps[None]:
        """Store whole messages in place of the text that was shown for them."""
        turn, given = self._turn, extract_messages([whole])
        verdict = None if all(map(is_by_model, given)) else caught_verdict()
        messages = [*map(without_exceptions, given)]
        if verdict is not None:  # The results of calls that have run stay, so they go with it.
            turn.draft.held += messages
            raise verdict
        self._reasons = reasons_in(whole[-1] if isinstance(whole, list | tuple) else whole)
        if len(messages) == 1:  # Several may have calls that an SDK has run.
            yield from self._check_not_refused()
        self._is_resuming &= not (turn.draft.text or any(map(is_by_model, messages)))
        data = [part for part in turn.draft.parts if "text" not in part]
        earlier = [Draft(data).message()] if data else []
        messages = [*turn.draft.held, *earlier, *messages]
        self._chunks, self._has_sdk_chunks, self._has_stored = None, False, True
        self._said_in_call = []
        if has_more:
            stored_count = len(turn.messages)
            yield from turn.add_step(messages, self._reasons)
            # The node sends no empty draft back, but that message has yet to get its ending.
            if len(turn.messages) == stored_count and not turn.draft.held:
                turn.draft.held = messages[-1:]
        else:
            yield from turn.end(turn.unreported.attached_to(messages), self._reasons, None)
        self._begin_draft()
        # A provider may end a response in order to be called again, as Claude does in a search.
        self._asks_again = not turn.draft.held and turn.messages[-1]["role"] == "assistant"
        if has_more and not (turn.open_calls or turn.draft.held):  # It is between two steps.
            turn.check_not_leaving()

    def _check_not_refused(self) -> Steps[None]:
        """Raise `AskAgain` if the finish reason is a refusal that another window may mend."""
        if (yield from self.may_ask_again(refusal_by(self._reasons), None)):
            raise AskAgain

    def _finish_messages(self) -> Steps[None]:
        turn, draft = self._turn, self._turn.draft
        if last_words := "".join(item for item in self._said_in_call if isinstance(item, str)):
            draft.last_text("text")["text"] += last_words
        messages = [*draft.held, draft.message()] if draft.parts else draft.held
        if turn.state != "running":
            return
        # The results of approved calls are no answer yet, so the model has to read them.
        has_only_results = self._is_resuming and self._has_stored and not draft.text
        if turn.open_calls or has_only_results or (self._asks_again and not messages):
            if messages := turn.unreported.attached_to(messages):
                yield from turn.add_step(messages, [])
            return
        reasons = [] if draft.text else self._reasons
        ending: Ending | None = None if messages and not draft.parts else "completed"
        yield from turn.end(turn.unreported.attached_to(messages), reasons, ending)

    # UI chunks.

    def _add_ui_chunk(self, chunk: JsonObject) -> Steps[None]:
        ui, draft, kind = self._ui or self._begin_ui(), self._turn.draft, chunk["type"]
        if (verdict := verdict_in_chunk(chunk)) is not None:
            raise verdict
        if self._begins_unmarked_step(chunk):
            self._begin_step(ui)
        if kind.startswith(("text-", "reasoning-")) and kind != "reasoning-file":
            yield from self._add_text(ui.text_part(chunk), chunk.get("delta", ""))
        elif kind.startswith("tool-"):
            ui.add_tool_chunk(chunk)
            self._has_news |= kind != "tool-input-delta"
            # A tool may run now, or has run. A retry must know of that, even if this worker dies.
            yield from self._save(is_urgent=kind == "tool-input-available" or _is_receipt(chunk))
        elif kind == "start-step":
            self._marks_steps = True
            self._begin_step(ui)
        elif kind == "reset-step":
            ui.reset_step()
            yield from self._save(is_urgent=True)
        elif kind == "error":
            self._error = self._error or error_of_chunk(chunk["errorText"])
        elif kind == "abort":
            raise Stopped("The framework has aborted its run.")
        elif kind in ("start", "finish", "finish-step", "message-metadata"):
            _note_metadata(draft, ui.merged_metadata(chunk.get("messageMetadata")))
            self._reasons = [chunk["finishReason"]] if "finishReason" in chunk else self._reasons
        else:
            yield from self._add_part(chunk)

    def _begin_ui(self) -> UiParts:
        """Go on in the step that the node has handed over, as after an approval."""
        draft = self._turn.draft
        if self._runs_tools:
            raise TypeError("A stream of UI chunks runs its own tools, so leave `run_tool` out.")
        if self._chunks is not None or self._has_stored:
            raise TypeError("`ask` may yield strings and messages, or UI chunks, but not both.")
        earlier: JsonObject = draft.held.pop() if draft.held else {"parts": [STEP_START]}
        # A run that was refused may have begun a step, and a text without words.
        kept = [part for part in draft.parts if part != STEP_START and part.get("text") != ""]
        draft.parts = [*earlier["parts"], *kept]
        if "usage" in earlier:  # The message's next form replaces it.
            self._turn.unreported.add(earlier["usage"])
        self._ui = UiParts(draft.parts)
        _note_metadata(draft, self._ui.merged_metadata(earlier.get("metadata")))
        draft.live = None
        return self._ui

    def _begins_unmarked_step(self, chunk: JsonObject) -> bool:
        """Whether the model responds to its results, although no `start-step` has said so.

        Each save has the whole step, so a run that stayed one step would cost its size squared.
        """
        speaks = chunk["type"] in ("text-start", "reasoning-start")
        # A framework that marks its steps may finish a call before the response has its next one.
        calls = chunk["type"] in ("tool-input-start", "tool-input-available")
        if not (speaks or calls):
            return False
        tools = [*filter(is_tool_part, self._turn.draft.parts)]
        repeats_id = any(part["toolCallId"] == chunk.get("toolCallId") for part in tools)
        if calls and self._marks_steps and not repeats_id:
            return False
        # A provider runs its own tools in the middle of one response.
        has_own_tool = any(not part.get("providerExecuted") for part in tools)
        return has_own_tool and not any(map(is_waiting, tools))

    def _begin_step(self, ui: UiParts) -> None:
        """Finish the draft, unless one of its calls or texts is still open."""
        draft = self._turn.draft
        if not any(map(is_output, draft.parts)):
            return
        if ui.has_open_text or any(map(is_waiting, draft.parts)):
            draft.parts.append(STEP_START)
            return
        self._turn.check_not_leaving()
        draft.held.append(draft.message())
        draft.parts = ui.parts = [STEP_START]
        draft.fields, draft.live = {}, None
        self._saved_bytes, self._began_at = 0, self._clock()

    def _finish_ui(self) -> Steps[None]:
        turn, draft = self._turn, self._turn.draft
        assert self._ui is not None
        yield from self._check_not_refused()
        self._ui.end_texts()
        if draft.held and not any(map(is_output, draft.parts)):  # The last step is empty.
            last = draft.held.pop()
            _note_metadata(draft, {**last.get("metadata", {}), **draft.fields.get("metadata", {})})
            draft.fields = {**last, **draft.fields}
            draft.parts = [*last["parts"], *draft.parts[1:]]
        messages = turn.unreported.attached_to([*draft.held, draft.message()])
        if not any(map(is_waiting, draft.parts)):
            yield from turn.end(messages, self._reasons, "completed")
            return
        yield from turn.pause_at(messages, self._reasons)

    def _check_keep_alive(self, item: Any) -> None:
        if not (isinstance(item, str | bytes) and item[:1] in (":", b":")):
            raise TypeError("`ask` may yield strings and messages, or UI chunks, but not both.")

    # The draft.

    def _add_text(self, part: JsonObject, text: str) -> Steps[None]:
        turn, draft = self._turn, self._turn.draft
        part["text"] += text
        is_live = (
            draft.live is not None and draft.parts[draft.live] is part and bool(turn.lease.seq)
        )
        if is_live and not self._saved_bytes:  # The node's own draft has only a text.
            is_live = part["type"] == "text"
        if text and not is_live:
            draft.live, self._has_news = None, True
            # Many short texts, as with citations, share their saves.
            is_first = not any("text" in each for each in draft.parts[-2:-1])
            yield from self._save(is_urgent=is_first and part["text"] == text)
        elif self._has_news:
            yield from self._save()
        elif text:
            yield from turn.heartbeat.note_text()

    def _add_part(self, part: JsonObject) -> Steps[None]:
        self._turn.draft.add_part(part)
        self._has_news = True
        yield from self._save()

    def _save(self, is_urgent: bool = False) -> Steps[None]:
        """Save the draft's news now, if they are urgent or cost little. Otherwise they go with a
        later save."""
        draft, now = self._turn.draft, self._clock()
        if not (self._has_news or is_urgent):
            return
        size = size_of(draft.parts)
        allowed = max(FREE_BYTES, size * 3 // 2) + BYTES_PER_S * (now - self._began_at)
        if is_urgent or self._saved_bytes + size <= allowed:
            self._saved_bytes, self._has_news = self._saved_bytes + size, False
            yield from self._turn.save_draft()

    def _begin_draft(self) -> None:
        self._saved_bytes, self._began_at, self._has_news = 0, self._clock(), False


def _is_receipt(chunk: JsonObject) -> bool:
    is_result = chunk["type"].startswith("tool-output-") and not chunk.get("preliminary")
    return is_result and size_of(chunk.get("output")) <= RECEIPT_BYTES


def _note_metadata(draft: Draft, metadata: JsonObject) -> None:
    if metadata:
        draft.fields["metadata"] = draft.fields.get("metadata", {}) | metadata
