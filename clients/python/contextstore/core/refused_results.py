"""Sends a turn's request again with simpler results, if it is refused. This module does no I/O.

A tool has run, so its result must not fail the turn. The node keeps a large result as a file. This
is for the rest: a result beyond the limit for files or storage, or one that is no valid JSON.
TypeScript's `refused-results.ts` does the same.
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from contextstore.core.errors import InvalidRequest, StorageLimitExceeded, TooLarge
from contextstore.core.exchange import Steps, logger
from contextstore.core.messages import JsonObject, encode, json_value
from contextstore.core.results import as_text

EXCERPT_CHARS, LEAST_CHARS = 32 << 10, 256
DEPTH_MAX = 50
"""A node takes 64 levels, and a request has some of its own around a result."""


_NO_JSON = TypeError, ValueError, RecursionError
_REFUSALS = InvalidRequest, StorageLimitExceeded, TooLarge, *_NO_JSON

# The node's `result_fields.py` has the same names.
_GEMINI = "functionResponse", "function_response"
_HOLDERS = "messages", "request", "message", "parts", "content", "data", "kwargs", "toolResult"
_CALL_IDS = "tool_call_id", "tool_use_id", "toolCallId", "toolUseId", "call_id"
_OUTPUTS = "output", "content", "result", "response", "errorText", "artifact", "modelOutput"


class _Result(NamedTuple):
    """A field with a tool's result."""

    holder: JsonObject
    name: str

    @property
    def sdk_type(self) -> str:
        """The `type` of the AI SDK's `{type, value}` around the result, or ""."""
        holder, given = self.holder, self.holder[self.name]
        is_model_message = holder.get("type") == "tool-result" and "state" not in holder
        is_typed = self.name == "modelOutput" or (is_model_message and self.name == "output")
        has_value = isinstance(given, dict) and "value" in given
        return str(given.get("type")) if is_typed and has_value else ""

    @property
    def value(self) -> Any:
        return self.holder[self.name]["value"] if self.sdk_type else self.holder[self.name]

    def replace(self, text: str) -> None:
        """Put a text in the result's place, in the shape that its format needs."""
        shaped: Any = text
        if kind := self.sdk_type:
            shaped = {"type": "error-text" if kind.startswith("error-") else "text", "value": text}
        elif "toolUseId" in self.holder:  # Bedrock
            shaped = [{"text": text}]
        elif self.name == "response":  # Gemini
            shaped = {"output": text}
        self.holder[self.name] = shaped


def send_results[T](send: Callable[[JsonObject], Steps[T]], body: JsonObject) -> Steps[T]:
    """Send a request. Raises its first refusal if simpler results do not help."""
    try:
        return (yield from send(body))
    except _REFUSALS as refusal:
        for simpler in _simpler_bodies(body):
            try:
                response = yield from send(simpler)
            except _REFUSALS:
                continue
            logger.warning("A tool's result was stored as text, or cut. %s", refusal)
            return response
        raise


def size_of(value: Any) -> int:
    """Return the size of a value as JSON, or else as the text that would be sent for it."""
    try:
        return len(encode(value))
    except _NO_JSON:
        return len(as_text(value))


def _simpler_bodies(body: JsonObject) -> Iterator[JsonObject]:
    """Yield a copy of the request after each change, beginning with the one that loses least."""
    results: list[_Result] = []
    body = _searched(body, "", results)
    texts = [as_text(each.value) for each in results]
    everyone = sorted(range(len(results)), key=lambda at: -len(texts[at]))
    invalid = [at for at in everyone if not _is_json(results[at].value)]
    large = [at for at in everyone if len(texts[at]) > EXCERPT_CHARS]
    sent = [each.value if isinstance(each.value, str) else None for each in results]
    for chosen, chars_max in (
        (invalid, None),
        (large[:1], EXCERPT_CHARS),
        (large, EXCERPT_CHARS),
        (everyone, EXCERPT_CHARS),
        (everyone, LEAST_CHARS),
    ):
        changed = {at: text for at in chosen if (text := _cut(texts[at], chars_max)) != sent[at]}
        for at, text in changed.items():
            results[at].replace(text)
            sent[at] = text
        if changed:
            yield body


def _searched(value: Any, name: str, results: list[_Result]) -> Any:
    """Add the results in the field `name` to `results`. Returns a copy that they may change."""
    if isinstance(value, list | tuple):
        return [_searched(each, name, results) for each in value]
    if hasattr(value, "model_dump"):
        value = json_value(value)
    if not isinstance(value, dict):
        return value
    fields, kind = dict(value), str(value.get("type"))
    # A provider takes the result of its own tool back only as it gave it.
    if kind.startswith("data-") or kind.endswith("_tool_result") or value.get("providerExecuted"):
        return value
    names_call = any(each in value for each in _CALL_IDS)
    if names_call or name in _GEMINI or value.get("role") == "function":
        results += [_Result(fields, each) for each in _OUTPUTS if value.get(each) is not None]
        return fields
    inner = [each for each in (*_HOLDERS, *_GEMINI) if each in value]
    return fields | {each: _searched(value[each], each, results) for each in inner}


def _is_json(value: Any) -> bool:
    """Whether a node can read a value."""
    try:
        encode(value)
    except _NO_JSON:
        return False
    level = [value]
    for _ in range(DEPTH_MAX):
        if any(isinstance(each, int) and not -(2**63) <= each < 2**63 for each in level):
            return False
        lists = [[*each.values()] if isinstance(each, dict) else each for each in level]
        level = [inner for each in lists if isinstance(each, list | tuple) for inner in each]
    return not level


def _cut(text: str, chars_max: int | None) -> str:
    if chars_max is None or len(text) <= chars_max:
        return text
    half = chars_max // 2
    mark = f"[... {len(text) - 2 * half} of {len(text)} characters omitted, and not stored ...]"
    return f"{text[:half]}…\n{mark}\n…{text[-half:]}"
