"""Converts a Chat Completions stream into the output items and events of the Responses API.

    output = Output(group, tools, model)
    for chunk in chunks:
        send(output.feed(chunk))
    closing = output.finish()       # The caller stores `output.items` before it sends these.

Tool calls are marked as done only in `finish`, because clients run a call as soon as it is done.

Some providers sign their model's reasoning, and expect the signature back in the next request. The
Responses API has no field for such data, so it is packed into the `encrypted_content` of a
reasoning item. The code calls this an *envelope*.
"""

import re
from dataclasses import dataclass, field

import msgspec

from context_gateway.protocol.answers import Answer, Call, first_choice, plain_delta
from context_gateway.protocol.chunks import Usage, read_usage
from context_gateway.protocol.errors import Json, object_or_empty, string_or_empty, upstream_failed
from context_gateway.protocol.ids import Group
from context_gateway.protocol.items import TOOL_SEARCH_CALL
from context_gateway.protocol.tools import Tool, Tools, tools_named
from context_windows.responses import Envelope, arguments_value, foreign_fields

CUT, FILTERED = "max_output_tokens", "content_filter"
# Besides OpenAI's values, the table has those of TGI, Together, Mistral and Z.ai, and of proxies
# for Claude and Gemini.
ENDINGS: dict[str, str | None] = {
    **dict.fromkeys(("stop", "tool_calls", "function_call", "eos", "eos_token", "stop_sequence")),
    **dict.fromkeys(("end_turn", "tool_use")),
    **dict.fromkeys(("length", "max_tokens", "model_length", "model_context_window_exceeded"), CUT),
    **dict.fromkeys(("content_filter", "sensitive", "safety", "recitation", "refusal"), FILTERED),
}
"""Maps each known `finish_reason` of Chat Completions to the reason that the Responses API gives
for an incomplete response, or to None if the response is complete. An unlisted value is an
error."""


def ending_marks(incomplete_reason: str | None, *, calls_tools: bool) -> Json:
    """Return the metadata by which the store knows how an answer has ended. An answer that waits
    for the results of its tools has not ended yet."""
    if incomplete_reason:
        return {"ending": "length" if incomplete_reason == CUT else "failed"}
    return {} if calls_tools else {"ending": "completed"}


OWN_CALL_ID_CHARS_MAX = 64
"""The length in characters above which a model's tool call id is passed on unchanged. The gateway
normally substitutes its own id, but such a long id contains data that the provider expects back."""

_JSON_STRING = re.compile(r'(?s)"(?>[^"\\]++|\\.)*+"?')

_TEXT_EVENTS = {
    "output_text": ("response.content_part", "response.output_text", "text"),
    "refusal": ("response.content_part", "response.refusal", "refusal"),
    "summary_text": ("response.reasoning_summary_part", "response.reasoning_summary_text", "text"),
}
"""Maps the type of a content part to the names used when streaming it, in this order: the prefix of
the events that add and finish the part, the prefix of the events that carry its text, and the
part's field that holds the text."""


@dataclass(slots=True)
class _Open:
    """An output item of a response that is still being streamed. `kind` says what is streamed, such
    as "output_text", "summary_text" (reasoning) or "function_call"."""

    kind: str
    item: Json
    place: Json
    """The fields that identify this item in a stream event, such as `item_id`."""
    pieces: list[str] = field(default_factory=list)
    logprobs: list[Json] = field(default_factory=list)


class Output:
    """Builds the output items and stream events of one response from the model's chunks. The caller
    adds the `sequence_number` to each event."""

    def __init__(self, group: Group, tools: Tools, model: str) -> None:
        self.items: list[Json] = []
        self.usage: Usage | None = None
        self.incomplete_reason: str | None = None
        """Why the response is incomplete, or None if it is complete. `finish` sets this attribute
        and `usage`."""
        self._group = group
        self._tools = tools
        self._model = model
        self.answer = Answer()
        self._sent = Envelope({}, {})
        self._text: _Open | None = None
        self._calls: dict[int, _Open] = {}
        """The output item for each tool call that has started streaming, keyed by the call's
        position among the model's tool calls."""

    def feed(self, chunk: Json) -> list[Json]:
        self.answer.feed(chunk)
        choice, events = first_choice(chunk), list[Json]()
        delta = plain_delta(choice)
        if thought := string_or_empty(delta.get("reasoning_content") or delta.get("reasoning")):
            events += self._add_text("summary_text", thought, [])
        if delta["content"]:
            logprobs = object_or_empty(choice.get("logprobs")).get("content")
            events += self._add_text("output_text", delta["content"], _list(logprobs))
        if refusal := string_or_empty(delta.get("refusal")):
            events += self._add_text("refusal", refusal, [])
        calls = self.answer.calls if delta.get("tool_calls") else []
        for at, call in enumerate(calls):
            # Wait until the name is complete, because it may be streamed in fragments.
            if call.name and (call.arguments or call is not calls[-1]):
                events += self._add_to_call(at, call)
        return events

    def finish(self) -> list[Json]:
        """Close all output items, and return their final events. Raises `ApiError` if the stream
        ended without a known `finish_reason`, or if a completed tool call has no name."""
        calls, ending = self.answer.calls, (self.answer.finish_reason or "").lower()
        if ending not in ENDINGS:
            named = f" with the reason {ending[:50]!r}" if ending else ""
            raise upstream_failed(
                f"The model's server broke off its answer{named}. Send the request again."
            )
        self.usage = read_usage(self.answer.usage)
        self.incomplete_reason = ENDINGS[ending] or (CUT if any(map(self._is_cut, calls)) else None)
        status, events = "incomplete" if self.incomplete_reason else "completed", list[Json]()
        for at, call in enumerate(calls):
            if call.name:
                events += self._add_to_call(at, call)
            elif not self.incomplete_reason:
                raise upstream_failed("The model called a tool without a name. Retry.")
        events += self._close_text(status)
        for at, opened in self._calls.items():
            opened.item |= self._names(calls[at]) if "name" in opened.item else {}
            events += _close_call(opened, status)
        return events + self._add_envelope()

    def _is_cut(self, call: Call) -> bool:
        """Whether a tool call's JSON arguments are unfinished, which means that the model hit its
        output token limit. The `finish_reason` cannot tell, because vLLM reports `tool_calls` even
        then."""
        # Other errors in the arguments are left to the app, which reports them to the model.
        if text := "".join(call.arguments).strip():
            bare = _JSON_STRING.sub("", text)
            return text.startswith("{") and bare.count("{") > bare.count("}")
        tool = self._tool(call)
        schema = tool.definition["function"]["parameters"] if tool else None
        return bool(object_or_empty(schema).get("required"))

    def _tool(self, call: Call) -> Tool | None:
        found = tools_named(self._tools, call.name)
        return self._tools[found[0]] if len(found) == 1 else None

    def _names(self, call: Call) -> Json:
        tool = self._tool(call)
        namespace = {"namespace": tool.namespace} if tool and tool.namespace else {}
        return {"name": tool.name if tool else call.name, **namespace}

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
        text.item |= self._envelope() if is_thought else {}
        whole = {each: part[each] for each in (name, "logprobs") if each in part}
        return [
            {"type": f"{of_text}.done", **text.place, **whole},
            {"type": f"{of_part}.done", **text.place, "part": part},
            _done(text),
        ]

    def _add_envelope(self) -> list[Json]:
        if not (envelope := self._envelope()):
            return []
        opened, added = self._open("reasoning", {"type": "reasoning", "summary": []})
        opened.item |= envelope
        return [added, _done(opened)]

    def _envelope(self) -> Json:
        """Pack the provider's extra fields, such as signatures of reasoning, so that they can be
        sent to the client in a reasoning item.

        Returns `{"encrypted_content": ...}` with the fields that are new since the last call, or an
        empty dict if there are none.
        """
        message, calls = self.answer.message(), self.answer.calls
        fields, ids = foreign_fields(message), [self._call_id(*each) for each in enumerate(calls)]
        own_ids = {call.id: own for call, own in zip(calls, ids, strict=True) if call.id}
        for detail in map(object_or_empty, _list(fields.get("reasoning_details"))):
            # OpenRouter refers to the signed tool call by its id, which the gateway replaces.
            if own := own_ids.get(str(detail.get("id"))):
                detail["id"] = own
        of_calls = dict(zip(ids, map(_call_fields, message.get("tool_calls", ())), strict=True))
        sent, self._sent = self._sent, Envelope(fields, of_calls)
        new = Envelope(_changed(fields, sent.fields), _changed(of_calls, sent.calls))
        return {"encrypted_content": new.packed(self._model)} if any(new) else {}

    def _add_to_call(self, at: int, call: Call) -> list[Json]:
        events = []
        if (opened := self._calls.get(at)) is None:
            events = self._close_text("completed")
            events += [] if self._calls else self._add_envelope()
            opened, added = self._open_call(at, call)
            self._calls[at] = opened
            events.append(added)
        pieces = call.arguments[len(opened.pieces) :]
        opened.pieces += pieces
        if pieces and opened.kind == "function_call":
            event = {"type": "response.function_call_arguments.delta", "delta": "".join(pieces)}
            events.append(event | opened.place)
        return events

    def _open_call(self, at: int, call: Call) -> tuple[_Open, Json]:
        item: Json = {"type": "function_call", "arguments": "", **self._names(call)}
        tool = self._tool(call)
        if tool and tool.kind == "custom":
            item = {"type": "custom_tool_call", "input": "", **self._names(call)}
        elif tool and tool.kind == "tool_search":
            item = {"type": TOOL_SEARCH_CALL, "execution": "client", "arguments": {}}
        elif tool and _asks_for_encryption(tool):
            # State that no argument is encrypted. Otherwise Codex forwards the argument to another
            # agent as OpenAI ciphertext.
            item["encrypted_function_args"] = []
        item |= {"call_id": self._call_id(at, call), "status": "in_progress"}
        return self._open(item["type"], item)

    def _call_id(self, at: int, call: Call) -> str:
        if at in self._calls:
            return str(self._calls[at].item["call_id"])
        # Keep an id such as `functions.weather:0`, because Kimi's models read it.
        is_needed = ":" in call.id or len(call.id) > OWN_CALL_ID_CHARS_MAX
        return call.id if is_needed else self._group.item_id("call", at)


def _asks_for_encryption(tool: Tool) -> bool:
    """Whether the tool's schema marks any argument as `encrypted`, as some tools of Codex do."""
    schema = object_or_empty(tool.definition["function"]["parameters"])
    arguments = object_or_empty(schema.get("properties")).values()
    return any(object_or_empty(each).get("encrypted") for each in arguments)


def _call_fields(call: Json) -> Json:
    known = "id", "type", "name", "arguments"
    function = {name: value for name, value in call["function"].items() if name not in known}
    fields = {**call, "function": function}
    return {name: value for name, value in fields.items() if value and name not in known}


def _changed(fields: Json, before: Json) -> Json:
    return {name: value for name, value in fields.items() if value and value != before.get(name)}


def _list(value: object) -> list[Json]:
    return value if isinstance(value, list) else []


def _part(text: _Open) -> Json:
    part: Json = {"type": text.kind, _TEXT_EVENTS[text.kind][2]: "".join(text.pieces)}
    if text.kind == "output_text":
        part |= {"annotations": [], "logprobs": [*text.logprobs]}
    return part


def _close_call(call: _Open, status: str) -> list[Json]:
    text = "".join(call.pieces)
    if call.kind == TOOL_SEARCH_CALL:
        call.item |= {"arguments": arguments_value(text or "{}"), "status": status}
        return [_done(call)]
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
    except msgspec.DecodeError, KeyError:
        return arguments


def _done(each: _Open) -> Json:
    position = each.place["output_index"]
    return {"type": "response.output_item.done", "output_index": position, "item": each.item}
