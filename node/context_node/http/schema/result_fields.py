"""Finds the tools' results in the JSON of a request, in every format, without decoding them.

    body = Outline(json, limits)
    body.results[0].replace("Less.", files=[])
    body.encode()

Decoded JSON may take thirty times its size. So this decodes only the few levels that lead to a
result, and those only up to a limit. Each client has a copy of these names, for the results that a
node refuses.
"""

from dataclasses import dataclass
from functools import cache
from itertools import starmap
from typing import Any, Final

import msgspec
from msgspec import Raw

from context_node.base.config.settings import HttpLimits
from context_windows.messages.parts import MODEL_OUTPUT
from context_windows.messages.shapes import Part

VALUES_MAX: Final = 100_000
"""How many fields and elements are decoded on the way to the results of one request."""

_GEMINI: Final = "functionResponse", "function_response"
_HOLDERS: Final = "parts", "content", "data", "kwargs", "toolResult", *_GEMINI
"""The fields of a message that may lead to a result."""
_CALL_IDS: Final = "tool_call_id", "tool_use_id", "toolCallId", "toolUseId", "call_id"
_OUTPUTS: Final = "output", "content", "result", "response", "errorText", "artifact", MODEL_OUTPUT
"""The fields that have a result, in an object that names a call."""
_DEPTH_MAX: Final = 4

Fields = dict[str, Any]
"""A JSON object. Its values are `Raw`, unless they lead to a result."""


class TooManyValues(Exception):
    """The request is too large even without its results."""


@dataclass(frozen=True, slots=True)
class ResultField:
    """A field with a tool's result."""

    holder: Fields
    name: str
    json: Raw
    """The result, without the AI SDK's `{type, value}` around it."""
    message: int
    """The index of its message."""
    sdk_type: str = ""
    """That `type`, if the result has one."""

    def as_part(self) -> Part:
        """Decode the result, as a part in the store's own format."""
        content = msgspec.json.decode(self.json)
        return {"type": "tool_result", "tool_call_id": "-", "content": content}

    def replace(self, text: str, files: list[tuple[str, str]]) -> None:
        """Put a text in the result's place, in the shape that its format needs. `files` are the
        media type and the base64 of each file that the model is to get with it."""
        if self.name == MODEL_OUTPUT and files:  # No window looks for files in its text.
            blocks = [{"type": "text", "text": text}, *starmap(_file_block, files)]
            self.holder[self.name] = {"type": "content", "value": blocks}
            return
        text = "\n".join([text, *[f"data:{kind};base64,{data}" for kind, data in files]])
        if self.sdk_type:
            kind = "error-text" if self.sdk_type.startswith("error-") else "text"
            self.holder[self.name] = {"type": kind, "value": text}
        elif "toolUseId" in self.holder:  # Bedrock
            self.holder[self.name] = [{"text": text}]
        elif self.name == "response":  # Gemini
            self.holder[self.name] = {"output": text}
        else:
            self.holder[self.name] = text


class _Name(str):
    """The name of a field. The decoder reports each value of an unknown type to its hook."""

    __slots__ = ()


class Outline:
    """A write to a turn, or a page's request. Raises `TooManyValues`, `RecursionError` and
    `msgspec.DecodeError`."""

    def __init__(self, json: bytes, limits: HttpLimits) -> None:
        self.results: list[ResultField] = []
        self.message_bytes: list[int] = []
        self._limits, self._values = limits, 0
        self._body = self._fields(Raw(json))
        if _begins(self._body.get("messages"), b"["):
            messages = self._elements(self._body["messages"], limits.batch_messages_max)
            self._body["messages"] = [*map(self._message, messages)]
        if _begins(self._body.get("request"), b"{"):
            posted = self._body["request"] = self._fields(self._body["request"])
            if "message" in posted:
                posted["message"] = self._message(posted["message"])

    def encode(self) -> bytes:
        return msgspec.json.encode(self._body)

    def _message(self, json: Raw) -> Any:
        self.message_bytes.append(len(json))
        return self._searched(json, "", 0)

    def _searched(self, json: Raw, name: str, depth: int) -> Any:
        """Note the results in the value of the field `name`, and return that value."""
        if depth < _DEPTH_MAX and _begins(json, b"["):
            elements = self._elements(json, self._limits.parts_max)
            return [self._searched(each, name, depth + 1) for each in elements]
        if depth > _DEPTH_MAX or not _begins(json, b"{"):
            return json
        fields = self._fields(json)
        kind = _word(fields.get("type"))
        if kind.startswith("data-") or _is_hosted(fields, kind):
            return fields
        names_call = any(each in fields for each in _CALL_IDS)
        if names_call or name in _GEMINI or _word(fields.get("role")) == "function":
            self.results += [self._result(fields, each) for each in _OUTPUTS if each in fields]
            return fields
        for each in _HOLDERS:
            if each in fields:
                fields[each] = self._searched(fields[each], each, depth + 1)
        return fields

    def _result(self, holder: Fields, name: str) -> ResultField:
        json, message = holder[name], len(self.message_bytes) - 1
        is_model_message = _word(holder.get("type")) == "tool-result" and "state" not in holder
        is_typed = name == MODEL_OUTPUT or (is_model_message and name == "output")
        if is_typed and _begins(json, b"{") and "value" in (typed := self._fields(json)):
            return ResultField(holder, name, typed["value"], message, _word(typed.get("type")))
        return ResultField(holder, name, json, message)

    def _fields(self, json: Raw) -> Fields:
        def counted(_: type, name: str) -> _Name:
            self._count(1 + len(name) // 64)  # A long name is not copied again.
            return _Name(name)

        fields = msgspec.json.decode(json, type=dict[_Name, Raw], dec_hook=counted)
        return {str(name): value for name, value in fields.items()}

    def _elements(self, json: Raw, count_max: int) -> list[Raw]:
        decoded = msgspec.json.decode(json, type=_array_type(count_max))
        elements = [each for each in msgspec.structs.astuple(decoded) if each is not None]
        self._count(len(elements))
        return elements

    def _count(self, values: int) -> None:
        self._values += values
        if self._values > VALUES_MAX:
            raise TooManyValues


@cache
def _array_type(count_max: int) -> type[msgspec.Struct]:
    """A list with `max_length` would be decoded whole before it is refused."""
    fields = [(f"at_{index}", Raw, None) for index in range(count_max)]
    return msgspec.defstruct("Array", fields, array_like=True, forbid_unknown_fields=True)


def _is_hosted(fields: Fields, kind: str) -> bool:
    """A provider takes the result of its own tool back only as it gave it."""
    return kind.endswith("_tool_result") or _begins(fields.get("providerExecuted"), b"true")


def _begins(json: Raw | None, start: bytes) -> bool:
    return json is not None and memoryview(json)[: len(start)] == start


def _word(json: Raw | None) -> str:
    """Return a short string, or "" for any other value."""
    if json is None or len(json) > 256 or not _begins(json, b'"'):
        return ""
    return msgspec.json.decode(json, type=str)


def _file_block(media_type: str, data: str) -> Fields:
    return {"type": "file", "mediaType": media_type, "data": {"type": "data", "data": data}}
