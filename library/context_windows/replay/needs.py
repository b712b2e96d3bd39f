"""Finds the earlier text that a model's answer depends on: the lines that its edits quote, the file
names and hashes in its other tool arguments, and the to-do items that it updates.

Tools are recognized by the structure of their arguments, because each agent names its tools
differently. All extracted text is `normalized`.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from context_windows.messages.parts import CALL, RESULT, Piece

LINE_CHARS_MIN = 12
"""Minimum length of a quoted line that is tracked. A shorter line, such as `return nil`, appears in
most windows by chance."""

NAMES_MAX = 50
"""Maximum number of file names and hashes that are tracked for one answer. This bounds the time
spent on an argument that lists many files."""

_QUOTING = frozenset({"old_string", "oldString", "old_str", "old_text", "oldText"})
"""The names of the tool argument that contains the text an edit replaces, in Claude Code, opencode,
SWE-agent, Zed and pi."""
_WRITING = frozenset(
    {"new_string", "newString", "new_str", "new_text", "newText", "content", "file_text"}
)
_LISTS = {"todos": "content", "plan": "step"}
"""Maps each tool argument that contains a whole to-do list to the field with an item's text."""
_CLOSED = ("completed", "cancelled", "deleted")

_PATCH = "*** Begin Patch"
_ESCAPE = re.compile(r"\\(.)")
_ESCAPED = {"n": "\n", "t": "\t", "r": ""}
_SCRIPTED_STEP = re.compile(r'step"?: ?"([^"]{1,500})",\s{0,20}"?status"?: ?"(\w{1,20})"')
_CREATED = re.compile(r"Task #(\w+) created")
_WORD = re.compile(r"[\w.-]+", re.ASCII)
_NAME = re.compile(r"[\w.-]{3,100}\.[a-z]{1,4}|(?=[a-f]{0,39}\d)(?=\d{0,39}[a-f])[0-9a-f]{7,40}")


class Needs(NamedTuple):
    """The text from earlier messages that one answer of the model depends on."""

    edits: Sequence[Sequence[str]] = ()
    """For each file edit, the existing lines that the edit quotes."""
    names: Sequence[str] = ()
    """The file names and Git commit ids that the model uses in its next tool calls or commands."""
    todos: Sequence[str] = ()
    """The text of each open to-do item that the answer updates."""


class NeedsReader:
    """Extracts the `Needs` of each answer in one conversation. Messages must be read in order,
    because the reader tracks which to-do items are open."""

    def __init__(self) -> None:
        self._listed: set[str] = set()
        """The open items of the latest to-do list that the agent wrote as a whole."""
        self._tasks: dict[str, str] = {}
        """The open to-do items that were created individually, keyed by task id."""
        self._creating: dict[str, str] = {}
        """New to-do items, keyed by the id of the tool call that creates them, until the tool
        result reveals their task id."""

    def read(self, pieces: Sequence[Piece]) -> Needs:
        """Return the text that an answer depends on, whether or not an earlier message contains it.
        `pieces` are the text, tool calls and tool results from that answer up to the next
        answer."""
        edits, names, todos = [], [], []
        for piece in pieces:
            if piece.kind == CALL:
                arguments = _decoded(piece.value)
                if lines := [*dict.fromkeys(_quoted_lines(arguments))]:
                    edits.append(lines)
                names += names_in(arguments)
                todos += self._updated_todos(piece.call_id, arguments)
            elif piece.kind == RESULT and (subject := self._creating.pop(piece.call_id, "")):
                if created := _CREATED.search(" ".join(strings(piece.value))):
                    self._tasks[created[1]] = subject
            elif piece.message["role"] == "assistant":  # Some agents write commands as text.
                names += names_in(piece.text.split("```bash")[1:])
        return Needs(edits, [*dict.fromkeys(names)][:NAMES_MAX], [*dict.fromkeys(todos)])

    def _updated_todos(self, call_id: str, arguments: Any) -> list[str]:
        if items := [*_todo_list(arguments)]:
            updated = [text for text, _ in items if text in self._listed]
            self._listed = {text for text, status in items if status not in _CLOSED}
            return updated
        match arguments:
            case {"taskId": str() | int() as id} if str(id) in self._tasks:
                is_closed = arguments.get("status") in _CLOSED
                return [self._tasks.pop(str(id)) if is_closed else self._tasks[str(id)]]
            case {"subject": str(subject)}:
                self._creating[call_id] = normalized(subject)
        return []


def normalized(text: str) -> str:
    """Collapse whitespace and remove backslash escapes, so that a line also matches its copy inside
    JSON or inside a script's string literal."""
    return " ".join(text.replace("\\n", " ").replace("\\t", " ").replace("\\", "").split())


def strings(value: Any) -> Iterator[str]:
    """Yield every string value in a JSON value, skipping objects that represent images."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, list):
        for each in value:
            yield from strings(each)
    elif isinstance(value, dict) and not str(value.get("type")).endswith("image"):
        yield from strings([*value.values()])


def names_in(arguments: Any) -> list[str]:
    """Return the file names and hashes in a tool call's arguments, ignoring the old and new text of
    edits."""
    found: list[str] = []
    for name, text in _named_strings(arguments):
        if name in _QUOTING or name in _WRITING:
            continue
        if _PATCH in text:
            text = " ".join(line for line in _patch_lines(text) if line.startswith("*** "))
        words = (word.strip(".-") for word in _WORD.findall(normalized(text)))
        found += filter(_NAME.fullmatch, words)
    return found


def _decoded(arguments: Any) -> Any:
    if isinstance(arguments, str) and arguments.startswith("{"):
        with suppress(ValueError, RecursionError):
            return msgspec.json.decode(arguments)
    return arguments


def _named_strings(value: Any, name: str = "") -> Iterator[tuple[str, str]]:
    """Yield `(field name, string)` for every string in a JSON value, at any depth."""
    if isinstance(value, str):
        yield name, value
    elif isinstance(value, list):
        for each in value:
            yield from _named_strings(each, name)
    elif isinstance(value, dict):
        for field, each in value.items():
            yield from _named_strings(each, field)


def _quoted_lines(arguments: Any) -> Iterator[str]:
    for name, text in _named_strings(arguments):
        lines: list[str] = []
        if name in _QUOTING:
            lines = text.splitlines()
        elif name in _WRITING:
            continue
        elif _PATCH in text:
            lines = [line[1:] for line in _patch_lines(text) if line.startswith((" ", "-"))]
        elif " SEARCH\n" in text:  # Cline's SEARCH/REPLACE blocks
            blocks = (block.partition("\n=======")[0] for block in text.split(" SEARCH\n")[1:])
            lines = "\n".join(blocks).splitlines()
        yield from (line for line in map(normalized, lines) if len(line) >= LINE_CHARS_MIN)


def _patch_lines(text: str) -> Iterator[str]:
    """Yield the lines of every Codex patch in the text. A patch may be embedded in a shell command,
    or escaped in a script's string literal."""
    for rest in text.split(_PATCH)[1:]:
        patch = rest.partition("*** End Patch")[0]
        if patch.startswith("\\n"):
            patch = _ESCAPE.sub(lambda found: _ESCAPED.get(found[1], found[1]), patch)
        yield from patch.splitlines()


def _todo_list(arguments: Any) -> Iterator[tuple[str, Any]]:
    """Yield the text and the status of each to-do item, if the tool arguments contain a whole
    list."""
    for name, field in _LISTS.items():
        items = arguments.get(name) if isinstance(arguments, dict) else None
        for item in items if isinstance(items, list) else ():
            if isinstance(item, dict) and isinstance(item.get(field), str):
                yield normalized(item[field]), item.get("status")
    for script in strings(arguments):
        if "update_plan(" in script:
            for text, status in _SCRIPTED_STEP.findall(script):
                yield normalized(text), status
