"""Assembles the chunks of a Chat Completions stream into one assistant message.

    answer = Answer()
    for chunk in chunks:
        answer.feed(chunk)
    answer.message()

Unknown fields are kept, because model servers put reasoning signatures into custom fields and
expect them back in the next request. Sources: OpenRouter's `reasoning_details`, LiteLLM's
`thinking_blocks`, Gemini's `extra_content`, and the content lists of Mistral's reasoning models.
"""

from dataclasses import dataclass, field
from typing import Any

import msgspec

from context_gateway.protocol.errors import Json

_TEXTS = frozenset(
    {"content", "refusal", "reasoning_content", "reasoning", "reasoning_text", "transcript"}
    | {"text", "thinking", "summary", "arguments", "input"}
)
"""The names of the string fields that a Chat Completions stream delivers in fragments, which must
be concatenated. For any other string field, the last value wins."""
_BLOCK_TEXTS = ("text", "thinking", "summary")
_DEPTH_MAX = 6
"""The deepest level of JSON nesting at which streamed chunks are merged. Deeper values are
overwritten instead, so that a malicious chunk cannot overflow the stack."""


@dataclass(slots=True)
class Call:
    """A tool call, as far as the stream has delivered it."""

    id: str = ""
    name: str = ""
    arguments: list[str] = field(default_factory=list)
    """The fragments of the arguments' JSON text, in order of arrival."""
    fields: Json = field(default_factory=dict)
    """The tool call's other fields, such as a provider's signature."""

    def has_whole_arguments(self) -> bool:
        try:
            msgspec.json.decode("".join(self.arguments), type=msgspec.Raw)
        except ValueError, RecursionError:
            return False
        return True


class Answer:
    """Accumulates the assistant message, finish reason and token usage of one Chat Completions
    stream. Only the first choice is read."""

    def __init__(self) -> None:
        self.finish_reason: str | None = None
        self.usage: Json | None = None
        self.calls: list[Call] = []
        self._fields: Json = {}
        self._call_at: dict[int | None, Call] = {}

    def feed(self, chunk: Json) -> None:
        """Merge one chunk into the message. Never raises: a field of the wrong type is ignored."""
        choice = first_choice(chunk)
        self.usage = _usage(_object(chunk)) or self.usage
        self.finish_reason = _string(choice.get("finish_reason")) or self.finish_reason
        delta = plain_delta(choice)
        for call in _objects(delta.pop("tool_calls", None)):
            self._add_to_call(call)
        _join(self._fields, delta)

    def message(self) -> Json:
        """Return the assistant message assembled so far. A tool call's `id` and name are empty
        strings if the stream has not sent them."""
        message: Json = {"content": None, **_joined(self._fields), "role": "assistant"}
        calls = [_call_message(call) for call in self.calls]
        return {**message, "tool_calls": calls} if calls else message

    def text(self, name: str) -> str:
        """Return one streamed text of the message, such as `content`, or "" if there is none.
        Unlike `message`, this does not copy the other fields, which may be large."""
        pieces = self._fields.get(name)
        return "".join(pieces) if isinstance(pieces, _Pieces) else ""

    def _add_to_call(self, delta: Json) -> None:
        function, index = _object(delta.get("function")), delta.get("index")
        index = index if isinstance(index, int) else None
        call_id, name = _string(delta.get("id")), _string(function.get("name"))
        text = _arguments_text(function.get("arguments"))
        call = self._call_at.get(index)
        if call is None or _is_next(call, call_id, name, text):
            call = self._call_at[index] = Call()
            self.calls.append(call)
        call.id = call.id or call_id
        if name != call.name:  # Some servers repeat the name, and others split it.
            call.name = name if name.startswith(call.name) else call.name + name
        call.arguments += [text] if text else []
        others = {**delta, "function": _without(function, "name", "arguments")}
        _join(call.fields, _without(others, "id", "index"))


def first_choice(chunk: Json) -> Json:
    """Return the chunk's choice with index 0, or an empty dict if there is none."""
    choices = _objects(_object(chunk).get("choices"))
    return next((choice for choice in choices if not choice.get("index")), {})


def plain_delta(choice: Json) -> Json:
    """Return a copy of the choice's delta in which `content` is always a string. If `content` was a
    list, its thinking parts are moved to `reasoning_content`."""
    delta = _object(choice.get("delta"))
    content = delta.get("content")
    plain = {**delta, "content": _text(content)}
    if thought := "".join([_text(part.get("thinking")) for part in _objects(content)]):
        plain["reasoning_content"] = _string(delta.get("reasoning_content")) or thought
    return plain


def _is_next(call: Call, call_id: str, name: str, arguments: str) -> bool:
    """Whether a streamed tool call fragment starts a new call, rather than continuing `call`."""
    # The fragment has the same index as `call`, but that proves nothing. Some servers give every
    # call the index 0, with or without ids. Others repeat the name, or generate a new id, in each
    # chunk of the same call.
    has_new_id = bool(call_id and call.id and call_id != call.id)
    if has_new_id and name and call.name:
        return True
    if arguments:
        may_begin = bool(has_new_id or name) and arguments.startswith("{")
    else:
        may_begin = name not in ("", call.name)
    return may_begin and bool(call.name) and call.has_whole_arguments()


def _call_message(call: Call) -> Json:
    fields = _joined(call.fields)
    function = {**fields.get("function", {}), "name": call.name}
    function["arguments"] = "".join(call.arguments)
    return {"id": call.id, "type": "function", **fields, "function": function}


class _Pieces(list[str]):
    """The fragments of a string that is still being streamed."""


def _join(whole: Json, delta: Json, depth: int = 0) -> None:
    for name, value in delta.items():
        if value in (None, "", [], {}):
            # Claude may sign an empty thinking block, so the empty text must be kept.
            if depth and name in _BLOCK_TEXTS and value == "":
                whole.setdefault(name, _Pieces())
        elif depth == _DEPTH_MAX:
            whole[name] = value
        elif isinstance(value, dict):
            _join(_field(whole, name, dict), value, depth + 1)
        elif isinstance(value, list):
            for block in value:
                _add_block(_field(whole, name, list), block, depth + 1)
        elif isinstance(value, str) and name in _TEXTS:
            _field(whole, name, _Pieces).append(value)
        else:
            whole[name] = value


def _field(whole: Json, name: str, kind: type) -> Any:
    if type(whole.get(name)) is not kind:
        whole[name] = kind()
    return whole[name]


def _add_block(blocks: list[Any], block: Any, depth: int) -> None:
    """Add one streamed entry, `block`, to a list field of the message, such as `thinking_blocks`.

    Providers stream one piece of reasoning as many small entries. So the entry is merged into the
    last element of `blocks` if it continues that element's text, and is appended otherwise.
    """
    if not isinstance(block, dict):
        blocks.append(block)
        return
    last = _object(blocks[-1]) if blocks else {}
    goes_on = (
        any(name in last for name in _BLOCK_TEXTS)
        and not last.get("signature")
        and all(last.get(name) == block.get(name) for name in ("type", "index"))
    )
    if not goes_on:
        blocks.append(last := {})
    elif block.get("signature") and block.get("thinking") == _joined(last.get("thinking")):
        # Some servers repeat the whole text together with the signature.
        block = _without(block, "thinking")
    _join(last, block, depth)


def _joined(value: Any, depth: int = 0) -> Any:
    if isinstance(value, _Pieces):
        return "".join(value)
    if isinstance(value, list) and depth <= _DEPTH_MAX:
        return [_joined(each, depth) if isinstance(each, dict) else each for each in value]
    if isinstance(value, dict) and depth <= _DEPTH_MAX:
        return {name: _joined(each, depth + 1) for name, each in value.items()}
    return value


def _arguments_text(given: Any) -> str:
    """Return a tool call's arguments as JSON text. Some servers send an object, not a string."""
    if given is None or isinstance(given, str):
        return given or ""
    try:
        return msgspec.json.encode(given).decode()
    except ValueError, RecursionError:
        return ""


def _text(content: Any) -> str:
    return _string(content) or "".join([_string(part.get("text")) for part in _objects(content)])


def _without(fields: Json, *names: str) -> Json:
    return {name: value for name, value in fields.items() if name not in names}


def _string(value: Any) -> str:
    return value if isinstance(value, str) else ""


def _object(value: Any) -> Json:
    return value if isinstance(value, dict) else {}


def _objects(value: Any) -> list[Json]:
    return [each for each in value if isinstance(each, dict)] if isinstance(value, list) else []


def _usage(chunk: Json) -> Json:
    """Return the token usage that a stream chunk reports, or an empty dict. If the chunk has no
    `usage` field, the token counts in llama-server's `timings` field are used."""
    usage = _object(chunk.get("usage"))
    match chunk.get("timings"):
        case {"cache_n": int(cached), "prompt_n": int(new), "predicted_n": int(said)} if not usage:
            counts = {"prompt_tokens": cached + new, "completion_tokens": said}
            return counts | {"prompt_tokens_details": {"cached_tokens": cached}}
    return usage
