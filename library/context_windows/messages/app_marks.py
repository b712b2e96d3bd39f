"""The strings by which the messages and tools of particular apps are recognized, in one table.

    typed_in("<system-reminder>Be brief.</system-reminder>Hello")    # ("Hello", True)

Only a tag, or a whole phrase of one app, marks a text as generated. Plain words such as
"Observation:" do not, because a person may type them. All patterns are ASCII, so that every version
of Python gives the same result. A change here changes windows, so it needs a gate.
"""

import re
from collections.abc import Iterable
from typing import NamedTuple


class Marks(NamedTuple):
    """What one app writes. The first four fields are regular expressions that ignore case."""

    generated: str = ""
    """The beginnings of the user messages that the app generates, such as a command's output."""
    asking_tools: str = ""
    """The tools whose result is the user's reply."""
    plan_tools: str = ""
    """The tools that write or show a whole plan or to-do list."""
    item_tools: str = ""
    """The tools that add one item to such a list."""
    typed_tags: tuple[str, ...] = ()
    """The tags around the text that the user has typed."""
    notice_tags: tuple[str, ...] = ()
    """The tags of the notices that come before the user's text."""
    denial: str = ""
    """The beginning of the result of a call that the user has rejected."""
    before_reason: str = ""
    """What comes before the user's reason in that result. Without it, the reason is in a tag."""


APPS = {
    "Cline and Roo Code": Marks(
        generated=r"<environment_|\[error\] you did not use a tool|\[[^\]\n]{1,200}+\] result:",
        asking_tools=r"attempt_completion|plan_mode_respon|(?<![a-z])ask_?followup",
        typed_tags=("task", "feedback", "answer", "user_message"),
        denial="The user denied this operation",
    ),
    "Cursor": Marks(typed_tags=("user_query",)),
    "Claude Code": Marks(
        generated=r"<bash-|<(?:local-)?command-(?!args)|<task-notification|\[request interrupted"
        r"|base directory for this skill:|caveat: the messages below",
        plan_tools=r"todo_?write|exit_?plan",
        item_tools=r"task_?create",
        typed_tags=("command-args",),
        notice_tags=("system-reminder",),
        denial="The user doesn't want to proceed",
        before_reason="the user said:\n",
    ),
    "Conductor": Marks(notice_tags=("system_instruction", "system-instruction")),
    "Codex": Marks(
        generated=r"<turn_aborted|<\w{1,20}_notification|# agents\.md instructions",
        asking_tools=r"request_user_input",
    ),
    "mini-swe-agent": Marks(generated=r"<(?:returncode|warning)|(?:the last command )?<command>"),
    "many apps": Marks(
        generated=r"<(?:output|observation|error|tool[_-]|function_|system[_-])|\[system\]",
        asking_tools=r"(?<![a-z])ask_?(?:user|human)",
        plan_tools=r"(?:write|update|set|manage)_?(?:todo|plan)|task_?(?:list|tracker)"
        r"|^(?:todo_?list|todos?|plan|planning)$",
        item_tools=r"(?:add|create)_?todo",
    ),
}


def _any_of(patterns: Iterable[str], before: str = "") -> str:
    return f"(?ai){before}(?:{'|'.join(filter(None, patterns))})"


GENERATED = re.compile(_any_of([app.generated for app in APPS.values()], before=r"\A\s*+"))
ASKING_TOOL = re.compile(_any_of([app.asking_tools for app in APPS.values()]))
PLAN_TOOL = re.compile(_any_of([app.plan_tools for app in APPS.values()]))
ITEM_TOOL = re.compile(_any_of([app.item_tools for app in APPS.values()]))
RESULT_HEADER = re.compile(r"\[[^\]\n]{1,200}+\] Result:\s*+")
"""Matches the header that Cline sends as a separate text part before a tool's output."""
DENIAL_START = b'"The user d'
"""The beginning that all denials share, as JSON."""
_NEW_TASK = "New task:\n"
"""The prefix with which smolagents appends a user's new task to the last output."""
_TYPED_TAGS = [tag for app in APPS.values() for tag in app.typed_tags]
_NOTICE_TAGS = [tag for app in APPS.values() for tag in app.notice_tags]


def typed_in(text: str) -> tuple[str, bool]:
    """Return the portion of a user message that the user typed, without any text that an app added,
    and whether the user certainly typed it."""
    if not GENERATED.match(text):
        return text, True
    if text.lstrip(" \n").startswith(tuple(f"<{tag}>" for tag in _NOTICE_TAGS)):
        for tag in _NOTICE_TAGS:
            text = "".join([each.rpartition(f"</{tag}>")[2] for each in text.split(f"<{tag}>")])
        return "" if GENERATED.match(text) else text, True
    if text.startswith("<command-"):
        return in_tags(text), True
    if header := RESULT_HEADER.match(text):
        is_reply = ASKING_TOOL.match(text, 1)
        return (in_tags(text), True) if is_reply else (reason_in(text[header.end() :]), False)
    return text.partition(_NEW_TASK)[2], False


def reason_in(output: str) -> str:
    """Return the user's reason for rejecting a tool call, or "" if its result contains none."""
    for app in APPS.values():
        if app.denial and output.startswith(app.denial):
            return output.partition(app.before_reason)[2] if app.before_reason else in_tags(output)
    return ""


def in_tags(text: str) -> str:
    """Return what an app has marked as typed by the user, or ""."""
    for tag in _TYPED_TAGS:
        inside, is_closed, _ = text.partition(f"<{tag}>")[2].partition(f"</{tag}>")
        if is_closed:
            return inside
    return ""
