"""Short notation for messages in the tests of windows.

A part is a tuple: `("text", 5)`, `("reasoning", 5)`, `("call", "a", 5)`, `("result", "a", 5)`,
`("failed", "a", 5)` (a result that reports an error), `("running", "a", 5)` (a preliminary result),
`("ui", "a", "input-available", 5)`, `("opaque", 5)`, `("compaction", "text", 5)` (a provider's
summary), `("blank", 1)` and `("mark", 0)` (a blank text
and a mark of the SDK, which no model gets). Only `("long", 80)` is a text that can be shortened:
each depth halves its cost. `("json", "a", 7, 40)` is such a result, compressed, with identifiers
that have the number 7; `("ids", 7, 5)` is a text with one.
The last member is its cost in tokens. A message has a role and parts,
 and costs 4 tokens more than its parts.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from context_node.state.shard.commands import NEWEST_RULES
from context_windows.messages.compression import minified
from context_windows.messages.parts import Compressed, encode_json
from context_windows.preparation.new_messages import NewMessage
from context_windows.preparation.prepared_messages import PreparedMessage, prepare_message

RULES = NEWEST_RULES

Part = tuple[Any, ...]

SAVED = 9
"""What the compression of a `json` part has saved, in tokens."""


@dataclass(frozen=True)
class Message:
    """A message in short notation."""

    role: str
    parts: tuple[Part, ...]
    id: str | None = None
    pinned: bool = False
    token_count: int | None = None
    open: bool = False
    note: str = ""
    """A text in its metadata."""
    window_version: int | None = None
    sender: str = ""
    """The name of the person who has sent it."""

    @property
    def tokens(self) -> int:
        if self.token_count is not None:
            return self.token_count
        return 4 + sum(int(part[-1]) + (SAVED if part[0] == "json" else 0) for part in self.parts)


def part_json(part: Part) -> dict[str, Any]:
    """The JSON object of a part. Its text does not depend on the part's cost."""
    kind = part[0]
    if kind in ("text", "reasoning"):
        return {"type": kind, "text": kind}
    if kind == "long":
        return {"type": "text", "text": "long " * 80}
    if kind == "call":
        return {
            "type": "tool_call",
            "tool_call_id": part[1],
            "name": f"tool_{part[1]}",
            "input": {},
        }
    if kind == "result":
        return {"type": "tool_result", "tool_call_id": part[1], "output": "found"}
    if kind == "json":
        output = json.dumps({"order_id": f"ord-{part[2]}x", "note": "long " * 80}, indent=2)
        return {"type": "tool_result", "tool_call_id": part[1], "output": output}
    if kind == "ids":
        return {"type": "text", "text": f"See ord-{part[1]}x."}
    if kind == "running":
        return {
            "type": "tool_result",
            "tool_call_id": part[1],
            "output": "40 %",
            "status": "running",
        }
    if kind == "failed":
        return {"type": "tool_result", "tool_call_id": part[1], "output": "no", "is_error": True}
    if kind == "ui":
        ended = {"output": "found"} if part[2] == "output-available" else {}
        return {"type": "tool-search", "toolCallId": part[1], "state": part[2], **ended}
    if kind == "compaction":
        return {"type": "compaction", "content": part[1]}
    if kind == "blank":
        return {"type": "text", "text": "\n "}
    if kind == "mark":
        return {"type": "step-start"}
    return {"type": "opaque", "value": 1}


def prepare_one(message: Message) -> PreparedMessage:
    """The prepared message that a leader makes from a message. A `token_count` given by the client
    counts for the first part."""
    counts = [part[-1] for part in message.parts]
    if message.token_count is not None:
        counts = [message.token_count] + [0] * (len(counts) - 1)
    outputs = {
        position: part[-1] - 1
        for position, part in enumerate(message.parts)
        if part[0] == "ui" and part[-1] > 0
    }
    metadata = {"note": message.note, "sent_by": message.sender and {"name": message.sender}}
    new = NewMessage(
        message.role,
        [part_json(part) for part in message.parts],
        {name: value for name, value in metadata.items() if value},
        token_count=message.token_count,
        id=message.id,
        pinned=message.pinned,
        open=message.open,
        window_version=message.window_version,
    )
    cuts = [
        tuple(count >> depth for depth in (1, 2, 3)) if part[0] in ("long", "json") else ()
        for part, count in zip(message.parts, counts, strict=True)
    ]
    outputs = {**dict.fromkeys(range(len(counts)), 0), **outputs}
    compressed = [
        Compressed(encode_json(minified(each["output"])), SAVED)
        if part[0] == "json" and message.token_count is None
        else None
        for part, each in zip(message.parts, new.parts, strict=True)
    ]
    return prepare_message(new, counts, outputs, cut_tokens=cuts, compressed=compressed)


def prepare_messages(messages: Sequence[Message]) -> tuple[PreparedMessage, ...]:
    return tuple(prepare_one(message) for message in messages)


def system(tokens: int = 6, **more: Any) -> Message:
    return Message("system", (("text", tokens - 4),), **more)


def user(tokens: int = 10, **more: Any) -> Message:
    return Message("user", (("text", tokens - 4),), **more)


def assistant(tokens: int = 10, **more: Any) -> Message:
    return Message("assistant", (("text", tokens - 4),), **more)


def call(*ids: str, tokens: int = 6, **more: Any) -> Message:
    return Message("assistant", tuple(("call", each, tokens) for each in ids), **more)


def result(*ids: str, tokens: int = 6, **more: Any) -> Message:
    return Message("tool", tuple(("result", each, tokens) for each in ids), **more)


def reasoning(tokens: int = 10, **more: Any) -> Message:
    return Message("assistant", (("reasoning", tokens - 4),), **more)
