"""Builds messages from a chat log, in which calls and results may have no ids."""

from collections import Counter
from typing import Any, NamedTuple

from context_node.messages.shapes import Part


class Position(NamedTuple):
    """The end of a branch: its last message, counted from 1, and its calls that wait."""

    seq: int = 0
    waiting: tuple[Part, ...] = ()


class Transcript:
    """The messages of one conversation, in the store's own shape."""

    def __init__(self, **metadata: Any) -> None:
        self.metadata = _without_blanks(metadata)
        """Of the context."""
        self.messages: list[dict[str, Any]] = []
        self.left_out: Counter[str] = Counter()
        """What the log has and the messages do not, counted by a plural noun."""
        self._message_metadata: dict[str, Any] = {}
        self._is_message_open = False
        self._calls = 0
        self._waiting: list[Part] = []
        self._head_seq = 0

    @property
    def position(self) -> Position:
        """The end of the branch that the next message continues."""
        return Position(self._head_seq, tuple(self._waiting))

    def go_to(self, position: Position) -> None:
        """Continue at an earlier `position`."""
        self._head_seq, self._waiting = position.seq, list(position.waiting)

    @property
    def waits_for_result(self) -> bool:
        return bool(self._waiting)

    def begin(self, **metadata: Any) -> None:
        """Begin a message of the log. It becomes several if it has results, and none if empty."""
        self._message_metadata = _without_blanks(metadata)
        self._is_message_open = False

    def add_text(self, role: str, text: str, part_type: str = "text") -> None:
        """Add text or reasoning, unless it is blank."""
        if text.strip():
            self._add(role, {"type": part_type, "text": text})

    def add_call(self, name: str, arguments: Any, call_id: str | None = None) -> None:
        self._calls += 1
        call = {
            "type": "tool_call",
            "tool_call_id": call_id or f"call_{self._calls}",
            "name": name,
            "input": arguments if isinstance(arguments, dict) else {"input": arguments},
        }
        self._add("assistant", call)
        self._waiting.append(call)

    def add_result(
        self, name: str, output: str, call_id: str | None = None, *, is_error: bool = False
    ) -> None:
        """Add the result of the call with this id, or of the first one that waits. Apps also run
        tools that no model called: those get a call without arguments."""
        if not self._waiting:
            self.add_call(name, {}, call_id)
        ids = [call["tool_call_id"] for call in self._waiting]
        call = self._waiting.pop(ids.index(call_id) if call_id in ids else 0)
        result = {"type": "tool_result", "tool_call_id": call["tool_call_id"], "output": output}
        self._add("tool", {**result, "is_error": True} if is_error else result)

    def missing_file(self, name: str) -> str:
        """The note in place of a file that the log only names."""
        self.left_out["files (a note stands in their place)"] += 1
        return f"[file not imported: {name}]"

    def _add(self, role: str, part: Part) -> None:
        if not self._is_message_open or self.messages[-1]["role"] != role:
            if role != "tool":
                self._waiting.clear()
            metadata = {"metadata": self._message_metadata} if self._message_metadata else {}
            parent = {} if self._head_seq == len(self.messages) else {"parent": self._head_seq}
            self.messages.append({"role": role, "parts": [], **metadata, **parent})
            self._head_seq = len(self.messages)
            self._is_message_open = True
        self.messages[-1]["parts"].append(part)


def _without_blanks(metadata: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in metadata.items() if value}
