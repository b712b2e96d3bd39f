"""Reads a Claude Code log: a file in ~/.claude/projects, with one content block per line.

Each line names a parent line, but following these links does not give the conversation. They fork
at parallel tool calls, and hooks link to outdated lines, so answers that the model saw would be
lost. Lines are therefore read in file order. Only a rewind starts a new branch; it is recognized as
a prompt that follows the same message as an earlier prompt.
"""

import re
from collections import defaultdict
from typing import Any

import msgspec

from context_windows.messages.shapes import compact, object_or_empty, string_or_empty
from context_windows.readers.attachments import Content, inline_file, with_notes
from context_windows.readers.transcripts import Position, Result, Transcript, objects, timestamp

_APP_TEXTS = (
    *("<local-command-", "<bash-stdout>", "<bash-stderr>", "<task-notification>"),
    *("<teammate-message", "[Request interrupted by user", "Caveat: The messages below"),
)
"""Prefixes of messages that have the user's role but were written by Claude Code."""

_APP_TAG = re.compile(
    r"<(system-reminder|system[_-]instruction|command-name|command-message|ide_[a-z_]{1,30})>"
)
"""Matches the opening tag of an element that Claude Code, or an editor that embeds it, inserts
before the user's text."""

_ACCEPTED_PLAN = "Implement the following plan:"
"""The start of the prompt that Claude Code sends when the user accepts a plan and chooses to clear
the context."""

_CLEARED = "[Old tool result content cleared]"


class _Message(msgspec.Struct):
    content: str | list[dict[str, Any]]
    id: str | None = None
    model: str | None = None
    usage: dict[str, Any] | None = None

    @property
    def blocks(self) -> list[dict[str, Any]]:
        given = self.content
        return [{"type": "text", "text": given}] if isinstance(given, str) else given


class _Line(msgspec.Struct, rename="camel"):
    type: str = ""
    subtype: str | None = None
    uuid: str | None = None
    parent_uuid: str | msgspec.UnsetType | None = msgspec.UNSET
    session_id: str | None = None
    agent_id: str | None = None
    timestamp: str | None = None
    is_sidechain: bool = False
    is_meta: bool = False
    is_compact_summary: bool = False
    message: Any = None
    content: Any = None
    origin: Any = None
    attachment: Any = None
    compact_metadata: Any = None
    microcompact_metadata: Any = None


def is_line(line: dict[str, Any]) -> bool:
    """Whether the line identifies its file as a Claude Code log."""
    if line.get("type") in ("user", "assistant") and "uuid" in line:
        return "content" in object_or_empty(line.get("message")) and "session_id" not in line
    return (
        line.get("type") in ("file-history-snapshot", "queue-operation")
        or {"type", "leafUuid"} <= line.keys()
        or {"type", "parentUuid", "isSidechain"} <= line.keys()
    )


def read(records: list[dict[str, Any]]) -> Transcript:
    """Read the main conversation of a Claude Code log. Lines of sub-agents are skipped, unless the
    file contains only a sub-agent's conversation."""
    lines = msgspec.convert(records, list[_Line])
    for line in lines:
        is_message = line.type in ("user", "assistant")
        line.message = msgspec.convert(line.message, _Message) if is_message else None
    started = next(filter(None, (timestamp(line.timestamp) for line in lines)), None)
    transcript = Transcript(created_at=started)
    messages = [line for line in lines if line.message]
    said = [record for record, line in zip(records, lines, strict=True) if line.message]
    transcript.note_unread(said, _Line, "lines")
    transcript.note_unread([each["message"] for each in said], _Message, "messages", "role", "type")
    is_sub_agent = bool(messages) and all(line.is_sidechain for line in messages)
    if messages:
        transcript.id = _conversation_id(messages, is_sub_agent=is_sub_agent)
    if not is_sub_agent:
        transcript.left_out["lines of sub-agents"] += sum(line.is_sidechain for line in messages)
        lines = [line for line in lines if not line.is_sidechain]
    _Reader(transcript).read(lines)
    return transcript


def _conversation_id(lines: list[_Line], *, is_sub_agent: bool) -> str:
    # A resumed session begins with lines of the earlier session, so the last line decides.
    session = lines[-1].session_id or lines[0].uuid
    # A sub-agent shares the session id of its parent, so the agent id is added.
    agent = (lines[-1].agent_id or lines[0].uuid) if is_sub_agent else None
    return ":".join(filter(None, (session, agent)))


class _Reader:
    def __init__(self, transcript: Transcript) -> None:
        self._transcript = transcript
        self._results: dict[str, list[Result]] = defaultdict(list)
        self._before_line: dict[str | None, Position] = {}
        self._before_prompt: dict[str | None, Position] = {}
        """The transcript's position before each typed prompt, keyed by the uuid of the message that
        the prompt follows. A second prompt with the same key is a rewind."""
        self._message_before: dict[str | None, str | None] = {}
        """Maps the uuid of each line that is not a message to the uuid of the message that it
        follows."""
        self._first_kept: str | None = None
        """The uuid of the first line that the latest compaction kept in addition to its summary."""

    def read(self, lines: list[_Line]) -> None:
        transcript = self._transcript
        for line in self._joined(lines):
            self._follow_parent(line)
            self._before_line[line.uuid] = transcript.position
            transcript.begin(timestamp(line.timestamp))
            self._add(line)
        transcript.left_out["results without a call"] += sum(map(len, self._results.values()))

    def _joined(self, lines: list[_Line]) -> list[_Line]:
        """Merge the lines of each assistant message into one line, and move tool results to
        `_results`. A tool can finish while the model is still streaming, so the log may have
        results between the lines of one message."""
        joined, answers, seen = [], dict[str, _Message](), set[str | None]()
        for line in lines:
            if line.uuid and line.uuid in seen:
                self._transcript.notes["Repeated lines, read once"] += 1
                continue
            seen.add(line.uuid)
            message = line.message
            if line.type == "assistant" and message.id:
                first = answers.setdefault(message.id, message)
                if first is not message:
                    first.content = first.blocks + message.blocks
                    first.usage = message.usage or first.usage  # The last usage is the total.
                    continue
            elif line.type == "user":
                blocks = message.blocks
                message.content = [each for each in blocks if not self._collect_result(each, line)]
                if not message.content:
                    continue
            joined.append(line)
        return joined

    def _collect_result(self, block: dict[str, Any], line: _Line) -> bool:
        """Store the block in `_results` if it is a tool result, and return whether it was
        stored."""
        if block.get("type") != "tool_result":
            return False
        output = _content(block.get("content"))
        result = Result(output, timestamp(line.timestamp), block.get("is_error") is True)
        self._results[string_or_empty(block.get("tool_use_id"))].append(result)
        return True

    def _follow_parent(self, line: _Line) -> None:
        """Use the line's parent to detect two cases: a prompt after a rewind starts a new branch,
        and a prompt that starts a cleared context is recorded as a compaction."""
        if line.parent_uuid is msgspec.UNSET:
            return
        transcript = self._transcript
        parent = self._message_before.get(line.parent_uuid, line.parent_uuid)
        if not line.message:
            if line.subtype != "compact_boundary" and line.uuid:
                self._message_before[line.uuid] = parent
        elif line.type == "user" and not line.is_compact_summary and _is_typed(line):
            text = string_or_empty(line.message.blocks[0].get("text"))
            if parent is None and transcript.messages and text.startswith(_ACCEPTED_PLAN):
                transcript.add_compaction([])
            elif (earlier := self._before_prompt.get(parent)) is not None:
                transcript.go_to(earlier)
                transcript.notes["Rewinds, whose abandoned messages are another branch"] += 1
            self._before_prompt[parent] = transcript.position

    def _add(self, line: _Line) -> None:
        transcript, attachment = self._transcript, object_or_empty(line.attachment)
        if line.type == "assistant":
            self._add_answer(line.message)
        elif line.type == "user" and line.is_compact_summary:
            self._add_summary(with_notes(_content(line.message.content)))
        elif line.type == "user":
            blocks = [_content([block]) for block in line.message.blocks]
            self._add_prompt(blocks, is_typed=_is_typed(line))
        elif line.subtype == "local_command":
            self._add_prompt([[string_or_empty(line.content)]], is_typed=False)
        elif attachment.get("type") == "queued_command":  # sent while the agent was working
            prompt = _content(attachment.get("prompt"))
            self._add_prompt([prompt], is_typed=_has_typed_words(with_notes(prompt)))
        elif line.subtype == "compact_boundary":
            kept = object_or_empty(object_or_empty(line.compact_metadata).get("preservedSegment"))
            self._first_kept = string_or_empty(kept.get("headUuid"))
        elif line.subtype == "microcompact_boundary":
            cleared = object_or_empty(line.microcompact_metadata).get("compactedToolIds")
            self._clear_results(cleared if isinstance(cleared, list) else [])
        elif attachment:
            transcript.left_out["attachments of Claude Code, such as the output of hooks"] += 1
        else:
            transcript.notes["Lines of bookkeeping, which are no messages"] += 1

    def _add_answer(self, message: _Message) -> None:
        transcript, before = self._transcript, len(self._transcript.messages)
        if message.model == "<synthetic>":
            transcript.left_out["answers that no model wrote, such as API errors"] += 1
            return
        transcript.begin(model=message.model)
        for block in message.blocks:
            if block.get("type") == "tool_use":
                name, call_id = string_or_empty(block.get("name")), string_or_empty(block.get("id"))
                transcript.add_call(name, block.get("input") or {}, call_id)
            elif text := string_or_empty(block.get("thinking")):
                transcript.add_text("assistant", text, "reasoning")
            elif block.get("type") in ("thinking", "redacted_thinking"):
                transcript.left_out["blocks of encrypted reasoning"] += 1
            elif "text" in block:
                transcript.add_text("assistant", string_or_empty(block["text"]))
            else:
                transcript.left_out[f"blocks of the type {block.get('type')}"] += 1
        transcript.set_usage(before, message.usage or {}, message.model)
        transcript.add_results(self._results)

    def _add_prompt(self, blocks: list[Content], *, is_typed: bool) -> None:
        self._transcript.begin(typed=None if is_typed else False)
        for block in blocks:
            self._transcript.add_content("user", block)

    def _add_summary(self, summary: str) -> None:
        transcript = self._transcript
        start = self._before_line.get(self._first_kept) if self._first_kept else None
        kept = [] if start is None else transcript.branch(start.seq)
        transcript.add_compaction([transcript.summary_message(summary), *kept], summary)

    def _clear_results(self, call_ids: list[Any]) -> None:
        """Record a compaction in which Claude Code only replaced the results of the given tool
        calls with a placeholder."""
        transcript = self._transcript
        last = transcript.compactions[-1] if transcript.compactions else None
        shown = (
            last.replacement + transcript.branch(last.after_seq) if last else transcript.branch()
        )
        replacement = []
        for message in shown:
            part = message["parts"][0]  # Each tool result is a separate message.
            is_cleared = message["role"] == "tool" and part["tool_call_id"] in call_ids
            changes = {"parts": [{**part, "output": _CLEARED}]} if is_cleared else {}
            replacement.append(message | changes)
        transcript.add_compaction(replacement)


def _content(given: Any) -> Content:
    content: Content = [given] if isinstance(given, str) else []
    for block in objects(given):
        if block.get("type") in ("image", "document"):
            content.append(inline_file(block["type"], block))
        else:
            content.append(string_or_empty(block["text"]) if "text" in block else compact(block))
    return content


def _is_typed(line: _Line) -> bool:
    """Whether the user typed or attached anything in the line."""
    if line.is_meta or object_or_empty(line.origin).get("kind", "human") != "human":
        return False
    texts = [block.get("text") for block in line.message.blocks]
    return any(not isinstance(text, str) or _has_typed_words(text) for text in texts)


def _has_typed_words(text: str) -> bool:
    """Whether the text contains anything that the user typed, rather than only what Claude Code
    inserted. For a slash command, only the arguments count."""
    rest = text.strip()
    while tag := _APP_TAG.match(rest):
        rest = rest.partition(f"</{tag[1]}>")[2].lstrip()
    return rest not in ("", "<command-args></command-args>") and not rest.startswith(_APP_TEXTS)
