"""Builds the output items of a response, and their events, from the chunks of a model.

    output = Output(group, tools)
    for chunk in chunks:
        send(output.feed(chunk))
    closing = output.finish()       # The caller stores `output.items` before it sends these.

Invariant: a call is only done in `finish`, because clients run a call as soon as it is done.
"""

from dataclasses import dataclass, field

import msgspec

from context_gateway.protocol.chunks import Call, Choice, Chunk, Delta, Function, Usage
from context_gateway.protocol.errors import Json, upstream_failed
from context_gateway.protocol.ids import Group
from context_gateway.protocol.tools import Tools, tools_named

INCOMPLETE = {"length": "max_output_tokens", "content_filter": "content_filter"}
"""By the model's reason to end, the reason of an incomplete response."""
FAILED = ("error", "abort")

OWN_CALL_ID_CHARS_MAX = 64
"""A longer id of a call carries a signature, which the model wants back."""

_TEXT_EVENTS = {
    "output_text": ("response.content_part", "response.output_text", "text"),
    "refusal": ("response.content_part", "response.refusal", "refusal"),
    "summary_text": ("response.reasoning_summary_part", "response.reasoning_summary_text", "text"),
}
"""By the type of a part: its events, those of its text, and the name of that."""


@dataclass(slots=True)
class _Open:
    """An item that may still grow. `kind` is the type of its only part, or of the call."""

    kind: str
    item: Json
    place: Json
    """The members of an event that name the item."""
    pieces: list[str] = field(default_factory=list)
    logprobs: list[Json] = field(default_factory=list)
    upstream_id: str | None = None


class Output:
    """The output of one response. Events lack their `sequence_number`."""

    def __init__(self, group: Group, tools: Tools) -> None:
        self.items: list[Json] = []
        self.usage: Usage | None = None
        self.finish_reason: str | None = None
        self._group = group
        self._tools = tools
        self._text: _Open | None = None
        self._calls: list[_Open] = []
        self._call_at: dict[int | None, _Open] = {}

    def feed(self, chunk: Chunk) -> list[Json]:
        """Raises `ApiError` for a chunk that no model may send."""
        self.usage = chunk.usage or self.usage
        choice = chunk.choices[0] if chunk.choices else Choice()
        self.finish_reason = choice.finish_reason or self.finish_reason
        delta, events = choice.delta or Delta(), list[Json]()
        if thought := delta.reasoning_content or delta.reasoning:
            events += self._add_text("summary_text", thought, [])
        if delta.content:
            logprobs = choice.logprobs.content if choice.logprobs else None
            events += self._add_text("output_text", delta.content, logprobs or [])
        if delta.refusal:
            events += self._add_text("refusal", delta.refusal, [])
        for call in delta.tool_calls or ():
            events += self._add_to_call(call)
        return events

    def finish(self) -> list[Json]:
        """Close all items. Raises `ApiError` if the model has not ended its answer."""
        if self.finish_reason is None or self.finish_reason in FAILED:
            raise upstream_failed(
                "The model's server broke off its answer. Send the request again."
            )
        status = "incomplete" if self.finish_reason in INCOMPLETE else "completed"
        events = self._close_text(status)
        for call in self._calls:
            events += _close_call(call, status)
        return events

    def _open(self, kind: str, item: Json) -> tuple[_Open, Json]:
        position = len(self.items)
        item["id"] = self._group.item_id(item["type"], position)
        self.items.append(item)
        added = {"type": "response.output_item.added", "output_index": position, "item": {**item}}
        return _Open(kind, item, {"item_id": item["id"], "output_index": position}), added

    def _add_text(self, kind: str, text: str, logprobs: list[Json]) -> list[Json]:
        (of_part, of_text, _), events = _TEXT_EVENTS[kind], []
        if self._text is None or self._text.kind != kind:
            events = self._close_text("completed")
            item: Json = {"type": "reasoning", "summary": []}
            if kind != "summary_text":
                item = {"type": "message", "role": "assistant", "status": "in_progress"}
                item["content"] = []
            self._text, added = self._open(kind, item)
            place = self._text.place
            place["summary_index" if kind == "summary_text" else "content_index"] = 0
            events += [added, {"type": f"{of_part}.added", **place, "part": _part(self._text)}]
        self._text.pieces.append(text)
        self._text.logprobs += logprobs
        delta = {"type": f"{of_text}.delta", **self._text.place, "delta": text}
        return [*events, delta | {"logprobs": logprobs} if kind == "output_text" else delta]

    def _close_text(self, status: str) -> list[Json]:
        if (text := self._text) is None:
            return []
        self._text, part, (of_part, of_text, name) = None, _part(text), _TEXT_EVENTS[text.kind]
        is_thought = text.kind == "summary_text"
        text.item |= {"summary": [part]} if is_thought else {"content": [part], "status": status}
        whole = {each: part[each] for each in (name, "logprobs") if each in part}
        return [
            {"type": f"{of_text}.done", **text.place, **whole},
            {"type": f"{of_part}.done", **text.place, "part": part},
            _done(text),
        ]

    def _add_to_call(self, delta: Call) -> list[Json]:
        function, call, events = delta.function or Function(), self._call_at.get(delta.index), []
        # Some servers give all calls the index 0, and some repeat the id in each chunk.
        if call is None or (function.name and delta.id and delta.id != call.upstream_id):
            events = self._close_text("completed")
            call, added = self._open_call(delta.id, function.name)
            self._call_at[delta.index] = call
            events.append(added)
        text = function.arguments or ""
        call.pieces.append(text if isinstance(text, str) else msgspec.json.encode(text).decode())
        if text and call.kind == "function_call":
            event = {"type": "response.function_call_arguments.delta", "delta": call.pieces[-1]}
            events.append(event | call.place)
        return events

    def _open_call(self, upstream_id: str | None, name: str | None) -> tuple[_Open, Json]:
        if not name:
            raise upstream_failed("The model called a tool without a name. Send the request again.")
        found, given = tools_named(self._tools, name), upstream_id or ""
        tool = self._tools[found[0]] if len(found) == 1 else None
        item: Json = {"type": "function_call", "arguments": ""}
        if tool is not None and tool.is_custom:
            item = {"type": "custom_tool_call", "input": ""}
        # Kimi's models read their ids, such as `functions.weather:0`.
        is_needed = ":" in given or len(given) > OWN_CALL_ID_CHARS_MAX
        item["call_id"] = given if is_needed else self._group.item_id("call", len(self.items))
        item |= {"name": tool.name if tool else name, "status": "in_progress"}
        if tool is not None and tool.namespace:
            item["namespace"] = tool.namespace
        call, added = self._open(item["type"], item)
        call.upstream_id = upstream_id
        self._calls.append(call)
        return call, added


def _part(text: _Open) -> Json:
    part: Json = {"type": text.kind, _TEXT_EVENTS[text.kind][2]: "".join(text.pieces)}
    if text.kind == "output_text":
        part |= {"annotations": [], "logprobs": [*text.logprobs]}
    return part


def _close_call(call: _Open, status: str) -> list[Json]:
    text = "".join(call.pieces)
    if call.kind == "function_call":
        call.item |= {"arguments": text or "{}", "status": status}
        whole = {"name": call.item["name"], "arguments": call.item["arguments"]}
        return [
            {"type": "response.function_call_arguments.done", **call.place, **whole},
            _done(call),
        ]
    call.item |= {"input": (text := _custom_input(text)), "status": status}
    return [
        {"type": "response.custom_tool_call_input.delta", **call.place, "delta": text},
        {"type": "response.custom_tool_call_input.done", **call.place, "input": text},
        _done(call),
    ]


def _custom_input(arguments: str) -> str:
    try:
        return msgspec.json.decode(arguments, type=dict[str, str])["input"]
    except (msgspec.DecodeError, KeyError):
        return arguments


def _done(each: _Open) -> Json:
    position = each.place["output_index"]
    return {"type": "response.output_item.done", "output_index": position, "item": each.item}
