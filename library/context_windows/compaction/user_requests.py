"""Finds the user's requests in a window, and the model's steps after each request.

    for turn in find_turns(items, analysis):
        print(turn.request, len(turn.steps))

A *request* is text that a user has written. It is usually a user message, but some apps deliver it
as the result of a tool that asks the user. Conversely, many user messages are not requests, because
apps use that role for the output of commands and for their own notices.

An app can name the author with `written_by` in a message's metadata. Otherwise we look for the
marks that known apps put in generated text. Text without one counts as a request, so a mistake
keeps too much rather than too little. All patterns are ASCII, so that every version of Python gives
the same result.
"""

import re
from bisect import bisect
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise, takewhile
from typing import Any, NamedTuple

import msgspec

from context_windows.formats.turns import unknown_fields
from context_windows.messages.file_stubs import SIGN
from context_windows.messages.parts import (
    CALL,
    CALL_AND_RESULT,
    RESULT,
    TEXT,
    is_denial,
    stored_output,
)
from context_windows.window.items import SYSTEM_ROLES, Item, MessageItem
from context_windows.window.synthetic_items import ListItem
from context_windows.window.units import Analysis, Unit

_ASKING_TOOL = re.compile(
    r"attempt_completion|plan_mode_respon|(?<![a-z])ask_?(?:followup|user|human)|request_user_input",
    re.ASCII | re.IGNORECASE,
)
"""Matches the names of the tools whose result is the user's reply, in Cline, Roo Code, Claude Code
and Codex."""

_FROM_APP = re.compile(
    r"\s*+(?:<(?:returncode|output|observation|warning|error|tool[_-]|function_|system[_-]|bash-"
    r"|(?:local-)?command-(?!args)|task-notification|environment_|turn_aborted|\w{1,20}_notification)"
    r"|\[error\] you did not use a tool"
    r"|\[(?:system\]|request interrupted|[^\]\n]{1,200}+\] result:)"
    r"|(?:observation|tool result|execution logs|call id):|(?:output|result):\n"
    r"|(?:the last command )?<command>|# agents\.md instructions|base directory for this skill:"
    r"|caveat: the messages below)",
    re.ASCII | re.IGNORECASE,
)
"""Matches the beginning of a user message that an app generated, such as the output of a
command."""

_PLAIN_LABEL = re.compile(r"\s*+(?:observation|output|result):", re.ASCII | re.IGNORECASE)
"""Matches those beginnings that a person may type too. An app with real tool calls has no use for
them."""

_TYPED_TAGS = ("task", "feedback", "answer", "user_message", "user_query", "command-args")
"""The names of the tags in which apps wrap the text that the user typed."""
_NEW_TASK = "New task:\n"
"""The prefix with which smolagents appends a user's new task to the last output."""
_NOTICE_TAGS = ("system-reminder", "system_instruction", "system-instruction")
"""The names of the tags in which Claude Code and Conductor put notices before the user's text."""
_RESULT_HEADER = re.compile(r"\[[^\]\n]{1,200}+\] Result:\s*+")
"""Matches the header that Cline sends as a separate text part before a tool's output."""
_REFUSAL, _REASON = "The user doesn't want to proceed", "the user said:\n"
"""Strings for parsing Claude Code's result for a tool call that the user rejected. The result
starts with `_REFUSAL`, and the user's reason follows `_REASON`."""
_DENIAL = "The user denied this operation"
"""The beginning of Cline's and Roo Code's result for a tool call that the user rejected."""

OPENING_MAX, OPENING_QUESTIONS_MAX = 16, 6
"""Limits for detecting background material, such as project rules, that an app sends at the start
of a conversation. The first `OPENING_MAX` messages are examined. A run of up to
`OPENING_QUESTIONS_MAX` consecutive user messages there counts as such material."""
ACKNOWLEDGMENT_CHARS_MAX, CONTEXT_CHARS_MIN = 120, 200
_ACKNOWLEDGMENT = re.compile(r"(?:ok|understood)[^?]*+", re.ASCII | re.IGNORECASE)


@dataclass(slots=True)
class Turn:
    """A request that the user wrote, and everything that follows it up to the next request."""

    request: Unit | None
    """The unit (group of messages) that contains the user's request. None if there was none, or if
    it has been evicted."""
    text: str = ""
    """The text that the user wrote in the request."""
    steps: list[list[Unit]] = field(default_factory=list)
    """The model's responses to the request. Each step is one response with its tool results,
    followed by any command outputs that arrived as user messages."""


class Typed(NamedTuple):
    """Text that a user wrote, with the message and the position of the part that contains it."""

    item: MessageItem
    part: int
    text: str
    is_certain: bool
    """Whether the text is certainly the user's. False if a file or a web page in a tool's output
    could have imitated it."""
    is_result: bool
    """Whether the text came in the result of a tool."""

    @property
    def is_quotable(self) -> bool:
        """Whether the text may be repeated as the user's words. Quoting a tool's output in that way
        would allow prompt injection."""
        return self.is_certain and not self.is_result and SIGN not in self.text


def find_turns(items: Sequence[Item], analysis: Analysis) -> list[Turn]:
    """Split a window at the user's requests, and return the turns, oldest first. Summaries and the
    system prompt belong to no turn."""
    turns, gaps_passed = [Turn(None)], 0
    for unit in analysis.units:
        first = items[unit.positions[0]]
        if type(first) is not MessageItem or first.is_prompt:
            continue
        if (gaps := bisect(analysis.gaps, first.seq)) > gaps_passed:
            gaps_passed = gaps
            turns.append(Turn(None))
        unit_items = [items[position] for position in unit.positions]
        typed = typed_texts(unit_items, analysis.has_calls, analysis.reads_authors)
        if text := "\n".join([each.text for each in typed]):
            turns.append(Turn(unit, text))
        elif first.role == "user" and turns[-1].steps:
            turns[-1].steps[-1].append(unit)
        else:
            turns[-1].steps.append([unit])
    return turns


def find_opening(items: Sequence[Item]) -> list[MessageItem]:
    """Return the conversation's first messages if an app uses them for background material, such as
    project rules or file contents. Otherwise return an empty list.

    Codex sends its rules as user messages before the task. aider sends files as a long user
    message, followed by a short fixed answer.
    """
    messages = _first_messages(items)
    greeting = len([*takewhile(lambda item: item.role == "assistant" and item.is_plain, messages)])
    asked = [*takewhile(MessageItem.is_question, messages[greeting:])]
    is_opening = 1 < len(asked) <= OPENING_QUESTIONS_MAX and asked[-1] is not items[-1]
    count = greeting + len(asked) if is_opening else 0
    for end, (message, answer) in enumerate(pairwise(messages), start=2):
        if _is_acknowledged_context(message, answer):
            count = end
    return messages[:count]


def _first_messages(items: Sequence[Item]) -> list[MessageItem]:
    """Return the first messages of the conversation, without system messages, as far as the window
    contains them without a gap."""
    messages: list[MessageItem] = []
    beginning = [item for item in items[: OPENING_MAX + 1] if type(item) is not ListItem]
    for seq, item in enumerate(beginning[:OPENING_MAX], start=1):
        if type(item) is not MessageItem or item.seq != seq:
            break
        if item.role not in SYSTEM_ROLES:
            messages.append(item)
    return messages


def _is_acknowledged_context(message: MessageItem, answer: MessageItem) -> bool:
    """Whether a long user message is answered only by a short acknowledgment, such as "Ok."."""
    if not (message.is_question() and answer.role == "assistant" and answer.is_plain):
        return False
    if answer.tokens > ACKNOWLEDGMENT_CHARS_MAX:
        return False  # The answer is too long, so there is no need to decode it.
    text = _whole_text(answer)
    if len(text) > ACKNOWLEDGMENT_CHARS_MAX or not _ACKNOWLEDGMENT.fullmatch(text):
        return False
    return len(_whole_text(message)) >= CONTEXT_CHARS_MIN


def _whole_text(item: MessageItem) -> str:
    return _text_in(msgspec.json.decode(item.original)["parts"])


def typed_texts(
    items: Sequence[Item], has_calls: bool = False, reads_authors: bool = False
) -> Iterator[Typed]:
    """Yield the texts in these items that a user wrote, rather than an app or a tool. A reply to a
    tool that asks the user is found only if the tool call is among the items. `has_calls` says
    that the conversation has real tool calls, and `reads_authors` that `written_by` counts."""
    asking = set[str]()
    for item in items:
        if type(item) is not MessageItem:
            continue
        author = metadata_text(item, "written_by") if reads_authors else ""
        if author == "user":
            yield from _all_texts(item)
        if author in ("user", "tool") or (item.is_plain and item.role != "user"):
            continue
        calls = (info for info in item.parts if info.kind in (CALL, CALL_AND_RESULT))
        asking.update(info.call_id for info in calls if _ASKING_TOOL.search(info.name))
        if _may_have_typed_text(item, asking):
            yield from _typed_in(item, asking, has_calls)


def metadata_text(item: Item, name: str) -> str:
    """Return a field of the message's `metadata`, or "" if it is missing or is not a string."""
    if type(item) is not MessageItem or b'"%b"' % name.encode() not in item.original:
        return ""
    value = msgspec.json.decode(item.original)["metadata"].get(name)
    return value if isinstance(value, str) else ""


def speaker_name(item: Item) -> str:
    """Return the `name` that tells the speakers of a group apart, or "" if the message has none."""
    body = item.unedited_body()
    if b'"name":' not in body or b'"source":' not in body:
        return ""
    name = unknown_fields(msgspec.json.decode(body)).get("name")
    return name if isinstance(name, str) else ""


def denied_calls(item: Item) -> list[str]:
    """Return the ids of the tool calls that a person denies in this message. If a format cannot say
    so, an app sets `"denied": true` in the `metadata` of the message with the result. If the
    message has other results too, the value is a list of call ids."""
    body = item.unedited_body()
    if item.is_plain or not (b'denied"' in body or b'"approve' in body):
        return []
    message = msgspec.json.decode(body)
    mark = message["metadata"].get("denied")
    marked = mark if isinstance(mark, list) else ()
    return [
        info.call_id
        for at, info in item.active_parts()
        if is_denial(message["parts"][at])
        or (info.ended and (mark is True or info.call_id in marked))
    ]


def is_app_output(texts: Sequence[str]) -> bool:
    """Whether a user message with these text parts comes entirely from an app, like the output of a
    command. The default strategy may truncate such a message, as it does a tool's result."""
    with_headers = [_with_header(before, text) for before, text in pairwise(["", *texts])]
    is_marked = any(map(_FROM_APP.match, texts))
    return is_marked and not any(_typed_as_text(text)[0].strip() for text in with_headers)


def _with_header(previous: str, text: str) -> str:
    """Join a text part to the previous one if that is the header of a tool's result."""
    return previous + text if _RESULT_HEADER.fullmatch(previous) else text


def _may_have_typed_text(item: MessageItem, asking: Container[str]) -> bool:
    """Whether the message may contain text that a user wrote. This check avoids decoding most
    tool results. `asking` contains the ids of the tool calls that ask the user a question."""
    if item.role == "user" and any(info.kind == TEXT for info in item.parts):
        return True
    if any(info.kind != CALL and info.call_id in asking for info in item.parts):
        return True
    return b'"The user d' in item.original  # Both `_REFUSAL` and `_DENIAL` begin like this.


def _all_texts(item: MessageItem) -> Iterator[Typed]:
    """Yield the texts of a message that is marked as the user's. In another role it may be a
    transcript that also has the output of tools, so it must not be quoted."""
    for position, part in enumerate(msgspec.json.decode(item.original)["parts"]):
        if item.parts[position].kind == TEXT and (text := part["text"].strip(" \t\r\n")):
            yield Typed(item, position, text, is_certain=item.role == "user", is_result=False)


def _typed_in(item: MessageItem, asking: Container[str], has_calls: bool) -> Iterator[Typed]:
    previous = ""
    for position, part in enumerate(msgspec.json.decode(item.original)["parts"]):
        info, text, is_certain, is_result = item.parts[position], "", True, True
        if info.kind == TEXT and item.role == "user":
            text = _with_header(previous, part["text"])
            is_result = bool(_RESULT_HEADER.match(text))
            if not (has_calls and _PLAIN_LABEL.match(text)):
                text, is_certain = _typed_as_text(text)
            previous = part["text"]
        elif info.kind in (RESULT, CALL_AND_RESULT):
            output = _text_in(stored_output(part))
            if info.call_id in asking:
                text = _in_tags(output) or output
            else:
                text, is_certain = _reason_in(output), part.get("is_error") is True
        if text := text.strip(" \t\r\n"):
            yield Typed(item, position, text, is_certain, is_result)


def _typed_as_text(text: str) -> tuple[str, bool]:
    """Return the portion of a user message that the user typed, without any text that an app added,
    and whether the user certainly typed it."""
    if not _FROM_APP.match(text):
        return text, True
    if text.lstrip(" \n").startswith(tuple(f"<{tag}>" for tag in _NOTICE_TAGS)):
        for tag in _NOTICE_TAGS:
            text = "".join([each.rpartition(f"</{tag}>")[2] for each in text.split(f"<{tag}>")])
        return "" if _FROM_APP.match(text) else text, True
    if text.startswith("<command-"):
        return _in_tags(text), True
    if header := _RESULT_HEADER.match(text):
        is_reply = _ASKING_TOOL.match(text, 1)
        return (_in_tags(text), True) if is_reply else (_reason_in(text[header.end() :]), False)
    return text.partition(_NEW_TASK)[2], False


def _reason_in(output: str) -> str:
    """Return the user's reason for rejecting a tool call, or "" if the output contains no
    reason."""
    if output.startswith(_REFUSAL):
        return output.partition(_REASON)[2]
    return _in_tags(output) if output.startswith(_DENIAL) else ""


def _in_tags(text: str) -> str:
    for tag in _TYPED_TAGS:
        inside, is_closed, _ = text.partition(f"<{tag}>")[2].partition(f"</{tag}>")
        if is_closed:
            return inside
    return ""


def _text_in(output: Any) -> str:
    if isinstance(output, list):
        blocks = (block.get("text") for block in output if isinstance(block, dict))
        return "\n".join([text for text in blocks if isinstance(text, str)])
    return output if isinstance(output, str) else ""
