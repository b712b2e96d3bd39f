"""Finds what a user has asked for in a window, however it came, and the model's steps after it.

    for turn in find_turns(items, analysis):
        print(turn.request, len(turn.steps))

A *request* is text that a user has written. It is usually a user message, but some apps deliver it
as the result of a tool that asks the user. And many user messages are no requests: apps use that
role for the output of commands and for their own notices.

Apps mark such text in their own ways. A text with a mark that is not known here counts as a
request, so a mistake keeps too much rather than too little. All patterns are ASCII, so that every
version of Python gives the same result.
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise, takewhile
from typing import Any

import msgspec

from context_windows.messages.parts import CALL, CALL_AND_RESULT, RESULT, TEXT, stored_output
from context_windows.window.items import SYSTEM_ROLES, Item, MessageItem
from context_windows.window.synthetic_items import ListItem
from context_windows.window.units import Analysis, Unit

_ASKING_TOOL = re.compile(
    r"attempt_completion|plan_mode_respon|ask_?(?:followup|user|human)|request_user_input",
    re.ASCII | re.IGNORECASE,
)
"""The tools whose results a user writes: those of Cline, Roo Code, Claude Code and Codex."""

_FROM_APP = re.compile(
    r"\s*+(?:<(?:returncode|output|observation|warning|error|tool[_-]|function_|system[_-]|bash-"
    r"|(?:local-)?command-(?!args)|task-notification|environment_|turn_aborted|\w{1,20}_notification)"
    r"|\[(?:system\]|error\]|request interrupted|[^\]\n]{1,200}+\] result:)"
    r"|(?:observation|output|result|tool result|execution logs|call id):"
    r"|[^\n]{0,40}<command>|# agents\.md instructions|base directory for this skill:"
    r"|caveat: the messages below)",
    re.ASCII | re.IGNORECASE,
)
"""The beginning of a text that an app has written in the user's role."""

_TYPED_TAGS = ("task", "feedback", "answer", "user_message", "user_query", "command-args")
"""Apps put what the user has typed into these tags."""
_NEW_TASK = "New task:\n"
"""smolagents joins this to the last output."""
_REMINDER_END = "</system-reminder>"

OPENING_MAX, OPENING_QUESTIONS_MAX = 16, 6
"""The number of first messages in which an opening ends, and of user messages before any answer."""
ACKNOWLEDGMENT_CHARS_MAX, CONTEXT_CHARS_MIN = 120, 200
_ACKNOWLEDGMENT = re.compile(r"ok|understood", re.ASCII | re.IGNORECASE)


@dataclass(slots=True)
class Turn:
    """A request, and all that follows it up to the next request."""

    request: Unit | None
    """None for what stands before the first request of a window."""
    text: str = ""
    """What the user has written."""
    steps: list[list[Unit]] = field(default_factory=list)
    """Each is a unit of the model, with the outputs that follow it as user messages."""


def find_turns(items: Sequence[Item], analysis: Analysis) -> list[Turn]:
    """All turns, the oldest first. They have no summaries, and no system prompt."""
    turns = [Turn(None)]
    for unit in analysis.units:
        first = items[unit.positions[0]]
        if type(first) is not MessageItem or first.is_prompt:
            continue
        own = [items[position] for position in unit.positions]
        if text := "\n".join([text for _, _, text in typed_texts(own)]):
            turns.append(Turn(unit, text))
        elif first.role == "user" and turns[-1].steps:
            turns[-1].steps[-1].append(unit)
        else:
            turns[-1].steps.append([unit])
    return turns


def find_opening(items: Sequence[Item]) -> list[MessageItem]:
    """The first messages, if an app has put its standing context there. Codex sends its rules as
    user messages before the task, and aider sends files as a long user message with a short fixed
    answer."""
    said: list[MessageItem] = []
    beginning = [item for item in items[: OPENING_MAX + 1] if type(item) is not ListItem]
    for seq, item in enumerate(beginning[:OPENING_MAX], start=1):
        if type(item) is not MessageItem or item.seq != seq:
            break
        if item.role not in SYSTEM_ROLES:
            said.append(item)
    greeting = len([*takewhile(lambda item: item.role == "assistant" and item.is_plain, said)])
    asked = [*takewhile(MessageItem.is_question, said[greeting:])]
    is_opening = 1 < len(asked) <= OPENING_QUESTIONS_MAX and asked[-1] is not items[-1]
    count = greeting + len(asked) if is_opening else 0
    for at, (given, answer) in enumerate(pairwise(said), start=2):
        if given.is_question() and answer.role == "assistant" and answer.is_plain:
            text = _whole_text(answer) if answer.tokens <= ACKNOWLEDGMENT_CHARS_MAX else ""
            is_fixed = len(text) <= ACKNOWLEDGMENT_CHARS_MAX and _ACKNOWLEDGMENT.match(text)
            if is_fixed and len(_whole_text(given)) >= CONTEXT_CHARS_MIN:
                count = at
    return said[:count]


def _whole_text(item: MessageItem) -> str:
    return _text_in(msgspec.json.decode(item.original)["parts"])


def typed_texts(items: Sequence[Item]) -> Iterator[tuple[MessageItem, int, str]]:
    """What a user has written in these items: each text with its item and the position of its part.
    A result counts only if its call is among the items."""
    asking = set[str]()
    for item in items:
        if type(item) is not MessageItem or (item.is_plain and item.role != "user"):
            continue
        found = []
        for position, info in enumerate(item.parts):
            if info.kind in (CALL, CALL_AND_RESULT) and _ASKING_TOOL.search(info.name):
                asking.add(info.call_id)
            is_reply = info.kind in (RESULT, CALL_AND_RESULT) and info.call_id in asking
            if is_reply or (info.kind == TEXT and item.role == "user"):
                found.append(position)
        parts = msgspec.json.decode(item.original)["parts"] if found else ()
        for position in found:
            is_text = item.parts[position].kind == TEXT
            whole = parts[position]["text"] if is_text else _text_in(stored_output(parts[position]))
            if text := _typed_part(whole, is_reply=not is_text):
                yield item, position, text


def _typed_part(text: str, *, is_reply: bool) -> str:
    """The part of a text that a user has written; empty if an app has written all of it."""
    is_from_app = _FROM_APP.match(text)
    if not (is_from_app or is_reply):
        return text.strip(" \t\r\n")
    if text.lstrip(" \n").startswith("<system-reminder>"):
        rest = text.rpartition(_REMINDER_END)[2]
        return "" if _FROM_APP.match(rest) else rest.strip(" \t\r\n")
    # Other outputs may show such a tag too, for instance in a file.
    if is_reply or _ASKING_TOOL.search(text[:80]) or "<command-name>" in text[:200]:
        for tag in _TYPED_TAGS:
            inside, is_closed, _ = text.partition(f"<{tag}>")[2].partition(f"</{tag}>")
            if is_closed:
                return inside.strip(" \t\r\n")
    return (text if is_reply else text.partition(_NEW_TASK)[2]).strip(" \t\r\n")


def _text_in(output: Any) -> str:
    if isinstance(output, list):
        blocks = (block.get("text") for block in output if isinstance(block, dict))
        return "\n".join([text for text in blocks if isinstance(text, str)])
    return output if isinstance(output, str) else ""
