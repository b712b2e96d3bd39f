"""Reads a Codex log: a file in ~/.codex/sessions, with one item or event per line.

The `response_item` lines contain what the model read and wrote. The `event_msg` lines repeat that
content for display, and add token counts and rollbacks.
"""

import re
from collections import defaultdict
from typing import Any

import msgspec

from context_windows.messages.shapes import compact, object_or_empty, string_or_empty
from context_windows.readers import response_items
from context_windows.readers.response_items import OUTPUTS, RESULTS
from context_windows.readers.transcripts import Position, Result, Transcript, objects, timestamp

_SUMMARIES = ("compaction", "compaction_summary")
_APP_TEXT = re.compile(r"<[a-z_]{1,40}[ >]|# AGENTS\.md instructions")
"""Matches the start of a message that has the user's role but was written by Codex, such as
`<environment_context>`."""

_ITEM_FIELDS = (
    *("role", "content", "summary", "encrypted_content"),
    *("name", "call_id", "arguments", "input", "action", "output", "tools", "result"),
)

_USAGE_NAMES = {
    "input_tokens": "input_tokens",
    "output_tokens": "output_tokens",
    "cached_input_tokens": "cache_read_tokens",
    "cache_write_input_tokens": "cache_write_tokens",
    "reasoning_output_tokens": "reasoning_tokens",
}


class _Line(msgspec.Struct):
    type: str = ""
    timestamp: str | None = None
    payload: dict[str, Any] = {}

    def is_event(self, name: str) -> bool:
        return self.type == "event_msg" and self.payload.get("type") == name


def is_line(line: dict[str, Any]) -> bool:
    """Whether the line identifies its file as a Codex log."""
    return "payload" in line and line.get("type") in ("session_meta", "response_item", "event_msg")


def read(records: list[dict[str, Any]]) -> Transcript:
    """Read the lines of a Codex session. Its system prompt becomes the transcript's
    `instructions`."""
    lines = msgspec.convert(records, list[_Line])
    header = next((line.payload for line in lines if line.type == "session_meta"), {})
    transcript = Transcript(created_at=timestamp(lines[0].timestamp))
    transcript.id = string_or_empty(header.get("id"))
    prompt = object_or_empty(header.get("base_instructions"))
    transcript.instructions = string_or_empty(prompt.get("text"))
    transcript.note_unread([header], _Line, "sessions", "id", "base_instructions")
    items = [line.payload for line in lines if line.type == "response_item"]
    transcript.note_unread(items, _Line, "items", *_ITEM_FIELDS)
    _Reader(transcript, lines).read()
    return transcript


class _Reader:
    def __init__(self, transcript: Transcript, lines: list[_Line]) -> None:
        self._transcript, self._lines = transcript, lines
        self._results: dict[str, list[Result]] = defaultdict(list)
        prompts = (line.payload.get("message") for line in lines if line.is_event("user_message"))
        self._typed = set(map(string_or_empty, prompts))
        self._before_prompts: list[Position] = []
        self._model = ""
        self._is_answering = False
        self._before_answer = 0
        """The number of messages in the transcript before the latest assistant message."""
        self._total_usage: Any = None

    def read(self) -> None:
        transcript = self._transcript
        for line in self._lines:
            if line.type == "response_item" and (item := line.payload).get("type") in RESULTS:
                output = response_items.output(transcript, item)
                result = Result(output, timestamp(line.timestamp))
                self._results[string_or_empty(item.get("call_id"))].append(result)
        for number, line in enumerate(self._lines):
            if line.type == "response_item":
                self._add_item(line.payload, timestamp(line.timestamp))
            elif line.type == "turn_context":
                self._model = string_or_empty(line.payload.get("model")) or self._model
            elif line.type == "compacted":
                self._add_compaction(line, self._lines[number + 1 : number + 6])
            elif line.is_event("token_count"):
                self._add_usage(object_or_empty(line.payload.get("info")))
            elif line.is_event("thread_rolled_back"):
                self._roll_back(line.payload.get("num_turns"))
            else:
                transcript.notes["Lines of bookkeeping, which are no messages"] += 1
        self._end_answer()
        transcript.left_out["results without a call"] += sum(map(len, self._results.values()))

    def _add_item(self, item: dict[str, Any], time: str | None) -> None:
        transcript, kind = self._transcript, item.get("type")
        if kind in RESULTS:
            self._end_answer()
        elif kind in OUTPUTS or item.get("role") == "assistant":
            if not self._is_answering:
                self._is_answering, self._before_answer = True, len(transcript.messages)
                transcript.begin(time, model=self._model)
            response_items.add_to_answer(transcript, item)
        elif kind in ("message", "agent_message"):
            self._end_answer()
            if self._is_typed(item):
                self._before_prompts.append(transcript.position)
            self._add_input(transcript, item, time)
        else:
            transcript.left_out[f"items of the type {kind}"] += 1

    def _add_input(self, transcript: Transcript, item: dict[str, Any], time: str | None) -> None:
        """Add a message that the model received. A message from another agent has no role; it is
        stored as a user message, because the model reads it as one."""
        role = string_or_empty(item.get("role")) or "user"
        transcript.begin(time, typed=None if role != "user" or self._is_typed(item) else False)
        for each in response_items.content(transcript, item.get("content")):
            transcript.add_content(role, [each])

    def _is_typed(self, item: dict[str, Any]) -> bool:
        texts = [string_or_empty(block.get("text")) for block in objects(item.get("content"))]
        has_words = any(text in self._typed or not _APP_TEXT.match(text) for text in texts)
        return item.get("role") == "user" and has_words

    def _end_answer(self) -> None:
        self._is_answering = False
        self._transcript.add_results(self._results)

    def _add_usage(self, info: dict[str, Any]) -> None:
        """Attach the usage of a `token_count` event to the latest assistant message. An event with
        an unchanged total only repeats the previous counts, so it is ignored."""
        total, last = info.get("total_token_usage"), object_or_empty(info.get("last_token_usage"))
        if not last or (total and total == self._total_usage):
            return
        self._total_usage = total
        usage = {ours: last[name] for name, ours in _USAGE_NAMES.items() if name in last}
        self._transcript.set_usage(self._before_answer, usage, self._model)
        self._end_answer()

    def _roll_back(self, turns: Any) -> None:
        self._end_answer()
        if type(turns) is int and turns > 0 and (undone := self._before_prompts[-turns:]):
            self._transcript.go_to(undone[0])
            del self._before_prompts[-turns:]
            self._transcript.notes["Rewinds, whose abandoned messages are another branch"] += 1

    def _add_compaction(self, line: _Line, following: list[_Line]) -> None:
        self._end_answer()
        transcript, kept, time = self._transcript, Transcript(), timestamp(line.timestamp)
        transcript.begin(time)
        summary = string_or_empty(line.payload.get("message"))
        items = objects(line.payload.get("replacement_history"))
        for item in items:
            if item.get("type") not in _SUMMARIES:
                self._add_input(kept, item, time)
        replacement = kept.messages
        if not items:  # Older versions kept the user's messages without listing them.
            prompts = (each for each in transcript.branch() if each["role"] == "user")
            replacement = [each for each in prompts if "metadata" not in each]
            replacement.append(transcript.summary_message(summary))
        for message in replacement:
            if summary and message["parts"][0].get("text") == summary:
                message["metadata"] = {"typed": False}
        for item in items:
            if item.get("type") in _SUMMARIES:
                tokens = self._summary_tokens(item, kept, following)
                replacement.append(transcript.summary_message("[encrypted]" + " ..." * tokens))
        transcript.add_compaction(replacement, summary)

    def _summary_tokens(
        self, summary: dict[str, Any], kept: Transcript, following: list[_Line]
    ) -> int:
        """Estimate the tokens of an encrypted summary, assuming four bytes per token.

        If the summary was redacted from the log, its size is derived from the next `token_count`
        event, which is Codex's own estimate of the history after the compaction.
        """
        encrypted = string_or_empty(summary.get("encrypted_content"))
        info = next((x.payload.get("info") for x in following if x.is_event("token_count")), None)
        counts = object_or_empty(object_or_empty(info).get("last_token_usage"))
        total = counts.get("total_tokens")
        if encrypted != "REDACTED" or counts.get("input_tokens") or type(total) is not int:
            return len(encrypted) * 3 // 16  # Base64 has three bytes in four characters.
        others = len(self._transcript.instructions) + len(compact(kept.messages))
        return min(total - others // 4, 100_000)
