"""What the readers of all apps share: a builder of messages, and a walk through a tree of them."""

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from heapq import heapify, heappop, heappush
from typing import Any, NamedTuple

from context_windows.formats.reading.usage import read_usage
from context_windows.formats.rules.media_rules import unix_s
from context_windows.messages.shapes import Part, object_or_empty


class Position(NamedTuple):
    """The end of a branch: its last message, counted from 1, and its calls that wait."""

    seq: int = 0
    waiting: tuple[Part, ...] = ()


@dataclass(frozen=True, slots=True)
class AppCompaction:
    """A point where the app that wrote the log shortened its own history."""

    after_seq: int
    """The last message before the compaction."""
    replacement: list[dict[str, Any]]
    """The app's history right afterwards: its summary and the messages that it kept."""


class Result(NamedTuple):
    """The result of a tool call, which a log may have far from the call."""

    output: str
    time: str | None = None
    is_error: bool = False


class Transcript:
    """Builds the messages of one conversation, in the store's own shape, from a chat log in which
    calls and results may have no ids."""

    def __init__(self, **metadata: Any) -> None:
        self.metadata = _without_blanks(metadata)
        """Of the context."""
        self.id: str | None = None
        """The app's id of the conversation."""
        self.instructions = ""
        """The app's system prompt, if the log has it apart from the messages."""
        self.compactions: list[AppCompaction] = []
        self.notes: Counter[str] = Counter()
        """How the log was interpreted, counted by a plural noun."""
        self.messages: list[dict[str, Any]] = []
        self.left_out: Counter[str] = Counter()
        """What the log has and the messages do not, counted by a plural noun."""
        self._message_metadata: dict[str, Any] = {}
        self._time = metadata.get("created_at")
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

    def begin(self, time: str | None = None, **metadata: Any) -> None:
        """Begin a message of the log. It becomes several if it has results, and none if empty.
        Without a time it has that of the message before."""
        self._time = time or self._time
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

    def add_results(self, results: Mapping[str, list[Result]]) -> None:
        """Add the results of the waiting calls, and remove them from `results`, which has them by
        the id of the call."""
        for call in tuple(self._waiting):
            if found := results.get(call["tool_call_id"]):
                output, time, is_error = found.pop(0)
                self.begin(time)
                self.add_result(call["name"], output, call["tool_call_id"], is_error=is_error)

    def set_usage(self, after_seq: int, usage: Mapping[str, Any], model: str | None) -> None:
        """Give the provider's counts to the answer that follows the message `after_seq`."""
        if not any(read_usage(usage)):
            return
        answer = self.messages[after_seq] if after_seq < len(self.messages) else {}
        if answer.get("role") == "assistant" and "usage" not in answer:
            answer["usage"] = {**usage, **_without_blanks({"model": model})}
        else:
            self.left_out["token counts of model calls without a readable answer"] += 1

    def add_compaction(self, replacement: list[dict[str, Any]], summary: str = "") -> None:
        """Record that the app replaced its history here. A `summary` is kept as a hidden message,
        because a model that gets the full history does not need it."""
        self.compactions.append(AppCompaction(self._head_seq, replacement))
        self.notes["Compactions by the app, whose earlier messages are kept in full"] += 1
        if summary.strip():
            self.begin(typed=False)
            self.add_text("user", summary)
            self.messages[-1]["hidden"] = True

    def summary_message(self, text: str) -> dict[str, Any]:
        """A message for the `replacement` of a compaction."""
        message = {"role": "user", "parts": [{"type": "text", "text": text}]}
        return message | _without_blanks({"metadata": {"typed": False}, "inserted_at": self._time})

    def branch(self, after_seq: int = 0) -> list[dict[str, Any]]:
        """Copies of the current branch's messages after `after_seq`, without hidden ones."""
        found, seq = [], self._head_seq
        while seq > after_seq:
            found.append(message := dict(self.messages[seq - 1]))
            seq = message.pop("parent", seq - 1)
        return [message for message in reversed(found) if not message.get("hidden")]

    def missing_file(self, name: str) -> str:
        """The note in place of a file that the log only names."""
        self.left_out["files (a note stands in their place)"] += 1
        return f"[file not imported: {name}]"

    def _add(self, role: str, part: Part) -> None:
        if not self._is_message_open or self.messages[-1]["role"] != role:
            if role != "tool":
                self._waiting.clear()
            facts = _without_blanks({"metadata": self._message_metadata, "inserted_at": self._time})
            parent = {} if self._head_seq == len(self.messages) else {"parent": self._head_seq}
            self.messages.append({"role": role, "parts": [], **facts, **parent})
            self._head_seq = len(self.messages)
            self._is_message_open = True
        self.messages[-1]["parts"].append(part)


def _without_blanks(metadata: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in metadata.items() if value or value is False}


def timestamp(time: float | str | None) -> str | None:
    """RFC 3339; None if it is no time. Some exports have milliseconds among the seconds."""
    with suppress(ValueError):
        time = min(unix_s(time), 1e11) if isinstance(time, str) else time
    if isinstance(time, str) or not time or not 0 < time <= 1e14:
        return None
    moment = datetime.fromtimestamp(time / 1000 if time > 1e11 else time, UTC)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def walk(
    transcript: Transcript,
    parents: Mapping[str, str | None],
    times: Mapping[str, str | None],
    leaf: str | None,
) -> Iterator[str]:
    """The keys of a tree, the oldest first but each after its parent, so that a later export
    begins alike. The transcript is at the parent of each key, and in the end at `leaf`."""
    children: dict[str | None, list[tuple[str, int, str]]] = {}
    for number, (key, parent) in enumerate(parents.items()):
        entry = times.get(key) or "", number, key
        children.setdefault(parent if parent in parents else None, []).append(entry)
    ends: dict[str | None, Position] = {}
    ready = children.get(None, [])
    heapify(ready)
    while ready:
        *_, key = heappop(ready)
        transcript.go_to(ends.get(parents[key], Position()))
        yield key
        ends[key] = transcript.position
        for entry in children.get(key, ()):
            heappush(ready, entry)
    if len(ends) < len(parents):
        transcript.left_out["messages whose parents form a cycle"] += len(parents) - len(ends)
    transcript.go_to(ends.get(leaf, transcript.position))


def newest_leaf(parents: Mapping[str, str | None], times: Mapping[str, str | None]) -> str | None:
    """The key without children that has the latest time; among equals, the last one."""
    inner = set(parents.values())
    leaves = [key for key in reversed(list(parents)) if key not in inner]
    return max(leaves, key=lambda key: times.get(key) or "", default=None)


def objects(value: Any) -> list[dict[str, Any]]:
    """The items of a list, each as an object. Any other value has none."""
    return [object_or_empty(item) for item in value] if isinstance(value, list) else []
