"""What a worker has of its answer that is not yet stored as a finished step."""

from collections import Counter
from dataclasses import dataclass, field, replace
from typing import Self

from contextstore.core.chunks import Chunks
from contextstore.core.items import is_by_model
from contextstore.core.messages import JsonObject
from contextstore.core.ui_parts import is_tool_part, with_partial_input


@dataclass
class Draft:
    """The message that the model is writing, and any finished ones that go before it."""

    parts: list[JsonObject] = field(default_factory=list)
    """They are only ever added at the end, so that a delayed report cannot hit another one."""
    fields: JsonObject = field(default_factory=dict)
    """The message's other fields, such as `metadata`."""
    held: list[JsonObject] = field(default_factory=list)
    """Finished messages. The node has the first as its draft, so a write begins with them."""
    live: int | None = 0
    """The part whose new text the node takes with the heartbeats, or None. A new draft of the node
    has one empty text."""
    chunks: Chunks | None = None
    """The model's response so far. Its calls are stored only once it is whole, or given up."""
    window_tokens: int = 0
    """The size of the window that has caused that response, or 0 if that is unknown."""

    @property
    def text(self) -> str:
        return "".join([part["text"] for part in self.parts if part["type"] == "text"])

    @property
    def live_text(self) -> str:
        index, parts = self.live, self.parts
        return "" if index is None or index >= len(parts) else parts[index].get("text", "")

    def last_text(self, kind: str) -> JsonObject:
        """Return the part to which more text or reasoning belongs."""
        for part in reversed(self.parts):
            if part["type"] == kind:
                return part
            if "text" in part:
                break
        self.parts.append({"type": kind, "text": ""})
        return self.parts[-1]

    def add_part(self, part: JsonObject) -> None:
        """Add a file, a source or data. Data replaces an earlier part with its type and id, but
        transient data never replaces what is to be kept."""
        is_update = part["type"].startswith("data-") and (part.get("id") or part.get("transient"))
        for index, old in enumerate(self.parts if is_update else ()):
            is_same = (old["type"], old.get("id")) == (part["type"], part.get("id"))
            if is_same and (old.get("transient") or not part.get("transient")):
                self.parts[index] = part
                return
        self.parts.append(part)

    def with_unfinished_calls(self) -> Self:
        """Return the draft with the calls that the model was writing, whose tokens count."""
        calls = self.chunks.unfinished_calls() if self.chunks else []
        return replace(self, parts=[*self.parts, *calls])

    def with_input_usage(self) -> Self:
        """Return a draft that counts its window, if the model has begun and said nothing. The node
        cannot tell that from a request that never arrived."""
        is_silent = not (self.held or any(map(is_output, self.parts)))
        if not (is_silent and self.chunks and self.window_tokens):
            return self
        if (usage := self.chunks.input_usage(self.window_tokens)) is None:
            return self
        fields = {**self.fields, "usage": usage, "metadata": {"usage_estimated": True}}
        return replace(self, parts=self.parts or [{"type": "text", "text": ""}], fields=fields)

    def message(self) -> JsonObject:
        """Return the draft as a finished message."""
        parts = [with_partial_input(part) for part in self.parts if not part.get("transient")]
        if not self.fields and all(_is_plain_text(part) for part in parts):
            return {"role": "assistant", "content": self.text}
        return {
            **self.fields,
            "role": "assistant",
            "parts": parts or [{"type": "text", "text": ""}],
        }

    def open_message(self) -> JsonObject:
        """Return the draft with all its parts in their places, for live text to find them."""
        return {**self.fields, "role": "assistant", "parts": self.parts}


class Bill:
    """The usage that `ask` has yielded, and that no stored message has yet."""

    def __init__(self) -> None:
        self._by_model: dict[str | None, Counter[str]] = {}

    def __bool__(self) -> bool:
        return bool(self._by_model)

    def add(self, usage: JsonObject) -> None:
        counts = {name: count for name, count in usage.items() if name != "model" and count}
        self._by_model.setdefault(usage.get("model"), Counter(input_tokens=0)).update(counts)

    def attached_to(self, messages: list[JsonObject]) -> list[JsonObject]:
        """Move the usage to the last message. A message has the usage of one model, so any more
        goes into empty ones before it."""
        reports = [
            {"output_tokens": 0, **counts, **({"model": model} if model else {})}
            for model, counts in self._by_model.items()
        ]
        self._by_model = {}
        if reports and messages and _takes_usage(messages[-1]):
            messages = [*messages[:-1], {**messages[-1], "usage": reports.pop()}]
        empty = [{"role": "assistant", "content": "", "usage": each} for each in reports]
        return [*messages[:-1], *empty, *messages[-1:]]


def is_output(part: JsonObject) -> bool:
    return is_tool_part(part) or bool(part.get("text"))


def _takes_usage(message: JsonObject) -> bool:
    has_usage = message.get("usage") or message.get("data", {}).get("usage_metadata")
    return is_by_model(message) and not has_usage


def _is_plain_text(part: JsonObject) -> bool:
    return part["type"] == "text" and part.keys() <= {"type", "text", "state"}
