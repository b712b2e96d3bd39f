"""Builds the records and the messages that the pure rules of turns take."""

from typing import Any

import msgspec
from msgspec.structs import replace

from context_node.service.answers.content.messages import Stored
from context_node.state.shard.turns import Question, Turn
from context_windows.preparation.new_messages import NewMessage

Json = dict[str, Any]

A, B, C = Question(1, "A"), Question(3, "B", b"ann"), Question(4, "C", b"bob")


def turn(**fields: Any) -> Turn:
    """A running turn for the question `A`, whose writer asks before it runs a call."""
    return replace(Turn(A, A, "running", "token", started=()), **fields)


def text(words: str = "Cold.") -> Json:
    return {"type": "text", "text": words}


def call_part(id: str, name: str = "pay") -> Json:
    return {"type": "tool_call", "name": name, "input": {}, "tool_call_id": id}


def result_part(id: str) -> Json:
    return {"type": "tool_result", "tool_call_id": id, "output": "Paid"}


def tool(id: str, state: str = "input-available", **fields: Any) -> Json:
    return {"type": "tool-pay", "toolCallId": id, "state": state, "input": {}, **fields}


def calling(*ids: str) -> NewMessage:
    return NewMessage("assistant", [call_part(id) for id in ids])


def result(id: str) -> NewMessage:
    return NewMessage("tool", [result_part(id)])


def ui(*parts: Any) -> NewMessage:
    return NewMessage("assistant", [{"type": "step-start"}, *parts], id="m", open=True)


def stored(seq: int, role: str, *parts: Json, marks: Json | None = None, **fields: Any) -> Stored:
    """A message of the history, with 100 tokens. `marks` is its metadata."""
    message = {"seq": seq, "role": role, "parts": parts, "metadata": marks or {}}
    return Stored.decode(msgspec.json.encode({**message, "token_count": 100, **fields}))


def asked(seq: int, user: str = "", **fields: Any) -> Stored:
    """The question `q1`, `q2` and so on. Without a `user`, it is the owner's."""
    marks = {"sent_by": {"user": user}} if user else {}
    return stored(seq, "user", text(), **{"marks": marks, "id": f"q{seq}", **fields})


def said(seq: int, *parts: Json, **marks: Any) -> Stored:
    """A message of the model."""
    return stored(seq, "assistant", *(parts or [text()]), marks=marks)


def seqs(messages: Any) -> list[int]:
    return [message.seq for message in messages]
