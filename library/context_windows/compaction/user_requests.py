"""Finds the user's requests in a window, and the model's steps after each request.

    for turn in find_turns(items, analysis):
        print(turn.request, len(turn.steps))

A *request* is text that a user has written. It is usually a user message, but some apps deliver it
as the result of a tool that asks the user. Conversely, many user messages are not requests, because
apps use that role for the output of commands and for their own notices.

An app can name the author with `written_by` in a message's metadata. Otherwise we look for the
marks that known apps put in generated text (see `app_marks`). Any other user message counts as a
request, also a photo without words, so a mistake keeps too much rather than too little.
"""

import re
from bisect import bisect
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise, takewhile
from typing import Any, NamedTuple

import msgspec

from context_windows.formats.turns import unknown_fields
from context_windows.messages import app_marks
from context_windows.messages.app_marks import ASKING_TOOL, RESULT_HEADER, typed_in
from context_windows.messages.file_stubs import SIGN
from context_windows.messages.parts import (
    CALL,
    CALL_AND_RESULT,
    MEDIA,
    RESULT,
    TEXT,
    is_denial,
    stored_output,
)
from context_windows.window.items import SYSTEM_ROLES, Item, MessageItem
from context_windows.window.synthetic_items import ListItem
from context_windows.window.units import Analysis, Unit

NO_WORDS = "(a file)"
"""Stands for the text of a request that has only a file, such as a photo."""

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
        typed = typed_texts(unit_items)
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


def typed_texts(items: Sequence[Item], *, reads_authors: bool = True) -> Iterator[Typed]:
    """Yield the texts in these items that a user wrote, rather than an app or a tool. A reply to a
    tool that asks the user is found only if the tool call is among the items. Without
    `reads_authors`, `written_by` in a message's metadata does not count."""
    asking = set[str]()
    for item in items:
        if type(item) is not MessageItem:
            continue
        author = metadata_text(item, "written_by") if reads_authors else ""
        if author != "tool" and (at := _file_alone(item)) is not None:
            yield Typed(item, at, NO_WORDS, is_certain=True, is_result=False)
        if author == "user":
            yield from _all_texts(item)
        if author in ("user", "tool") or (item.is_plain and item.role != "user"):
            continue
        calls = (info for info in item.parts if info.kind in (CALL, CALL_AND_RESULT))
        asking.update(info.call_id for info in calls if ASKING_TOOL.search(info.name))
        if _may_have_typed_text(item, asking):
            yield from _typed_parts(item, asking)


def metadata_text(item: Item, name: str) -> str:
    """Return a field of the message's `metadata`, or "" if it is missing or is not a string."""
    if type(item) is not MessageItem or b'"%b"' % name.encode() not in item.original:
        return ""
    value = msgspec.json.decode(item.original)["metadata"].get(name)
    return value if isinstance(value, str) else ""


def speaker_name(item: Item) -> str:
    """Return the name that tells the speakers of a group apart, or "" if the message has none."""
    if type(item) is MessageItem and item.without_speaker:
        return item.speaker  # It comes from `sender_of`, and is the name in the message's label.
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
    is_marked = any(map(app_marks.GENERATED.match, texts))
    return is_marked and not any(typed_in(text)[0].strip() for text in with_headers)


def _with_header(previous: str, text: str) -> str:
    """Join a text part to the previous one if that is the header of a tool's result."""
    return previous + text if RESULT_HEADER.fullmatch(previous) else text


def _may_have_typed_text(item: MessageItem, asking: Container[str]) -> bool:
    """Whether the message may contain text that a user wrote. This check avoids decoding most
    tool results. `asking` contains the ids of the tool calls that ask the user a question."""
    if item.role == "user" and any(info.kind == TEXT for info in item.parts):
        return True
    if any(info.kind != CALL and info.call_id in asking for info in item.parts):
        return True
    return app_marks.DENIAL_START in item.original


def _file_alone(item: MessageItem) -> int | None:
    """Return the position of the first file in a user message that has nothing else, or None."""
    if item.role != "user":
        return None
    seen = [at for at, info in enumerate(item.parts) if not info.is_unseen()]
    return seen[0] if seen and all(item.parts[at].kind == MEDIA for at in seen) else None


def _all_texts(item: MessageItem) -> Iterator[Typed]:
    """Yield the texts of a message that is marked as the user's. In another role it may be a
    transcript that also has the output of tools, so it must not be quoted."""
    for position, part in enumerate(msgspec.json.decode(item.original)["parts"]):
        if item.parts[position].kind == TEXT and (text := part["text"].strip(" \t\r\n")):
            yield Typed(item, position, text, is_certain=item.role == "user", is_result=False)


def _typed_parts(item: MessageItem, asking: Container[str]) -> Iterator[Typed]:
    previous = ""
    for position, part in enumerate(msgspec.json.decode(item.original)["parts"]):
        info, text, is_certain, is_result = item.parts[position], "", True, True
        if info.kind == TEXT and item.role == "user":
            text = _with_header(previous, part["text"])
            is_result = bool(RESULT_HEADER.match(text))
            text, is_certain = typed_in(text)
            previous = part["text"]
        elif info.kind in (RESULT, CALL_AND_RESULT):
            output = _text_in(stored_output(part))
            if info.call_id in asking:
                text = app_marks.in_tags(output) or output
            else:
                text, is_certain = app_marks.reason_in(output), part.get("is_error") is True
        if text := text.strip(" \t\r\n"):
            yield Typed(item, position, text, is_certain, is_result)


def _text_in(output: Any) -> str:
    if isinstance(output, list):
        blocks = (block.get("text") for block in output if isinstance(block, dict))
        return "\n".join([text for text in blocks if isinstance(text, str)])
    return output if isinstance(output, str) else ""
