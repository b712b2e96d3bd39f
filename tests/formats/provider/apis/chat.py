"""OpenAI's Chat Completions, as OpenAI, DeepSeek, Kimi and Mistral serve it."""

import json
from collections.abc import Iterator, Mapping
from typing import Any
from uuid import uuid4

from formats.provider.answers import Answer, Request, Schema, Usage
from formats.provider.apis import Api, Body, Event, pieces
from formats.validators.models import REASONED_CALLS, is_mistral


def window(body: Body) -> Body:
    return {"messages": body["messages"]}


def tools(body: Body) -> Mapping[str, Schema]:
    functions = [tool["function"] for tool in body.get("tools") or () if "function" in tool]
    return {each["name"]: each.get("parameters") or {} for each in functions}


def response(request: Request, answer: Answer) -> Body:
    message: Body = {"role": "assistant", "content": answer.text or None, "refusal": None}
    if REASONED_CALLS.match(request.model):
        message["reasoning_content"] = answer.thinking
    else:
        message["annotations"] = []
    if answer.calls:
        message["tool_calls"] = [
            {
                "id": call_id(request.model, call.name, position),
                "type": "function",
                "function": {"name": call.name, "arguments": json.dumps(call.input)},
            }
            for position, call in enumerate(answer.calls)
        ]
    reason = "tool_calls" if answer.calls else "stop"
    reason = "length" if answer.is_cut else reason
    reason = "content_filter" if answer.is_blocked else reason
    choice = {"index": 0, "message": message, "logprobs": None, "finish_reason": reason}
    return {
        "id": f"chatcmpl-{uuid4().hex}",
        "object": "chat.completion",
        "created": 1_780_000_000,
        "model": request.model,
        "choices": [choice],
        "usage": usage(answer.usage),
        **({"system_fingerprint": answer.fingerprint} if answer.fingerprint else {}),
    }


def usage(used: Usage) -> Body:
    return {
        "prompt_tokens": used.input,
        "prompt_tokens_details": {"cached_tokens": used.cache_read},
        "completion_tokens": used.output,
        "total_tokens": used.input + used.output,
    }


def call_id(model: str, name: str, position: int) -> str:
    """Mistral's ids have nine letters or digits. Kimi's begin again in each response."""
    if model.startswith("kimi"):
        return f"functions.{name}:{position}"
    return uuid4().hex[:9] if is_mistral(model) else f"call_{uuid4().hex[:24]}"


def events(whole: Body) -> Iterator[Event]:
    (choice,) = whole["choices"]
    message = choice["message"]
    common = {name: whole[name] for name in whole.keys() - {"object", "choices", "usage"}}

    def chunk(delta: Body, reason: str | None = None) -> Event:
        choices = [{"index": 0, "delta": delta, "logprobs": None, "finish_reason": reason}]
        return Event(None, {**common, "object": "chat.completion.chunk", "choices": choices})

    yield chunk({"role": "assistant", "content": None if "tool_calls" in message else ""})
    for name in ("reasoning_content", "content"):
        for piece in pieces(message.get(name) or ""):
            yield chunk({name: piece})
    for position, call in enumerate(message.get("tool_calls") or ()):
        function = {"name": call["function"]["name"], "arguments": ""}
        yield chunk({"tool_calls": [{"index": position, **call, "function": function}]})
        for piece in pieces(call["function"]["arguments"]):
            delta: dict[str, Any] = {"index": position, "function": {"arguments": piece}}
            yield chunk({"tool_calls": [delta]})
    _, last = chunk({}, choice["finish_reason"])
    assert isinstance(last, dict)
    used = {"usage": whole["usage"]}
    if is_mistral(whole["model"]):  # its package for the AI SDK knows no chunk without choices
        yield Event(None, {**last, **used})
    else:
        yield Event(None, last)
        yield Event(None, {**last, "choices": [], **used})
    yield Event(None, "[DONE]")


def error(message: str) -> Body:
    kind = "invalid_request_error"
    return {"error": {"message": message, "type": kind, "param": "messages", "code": None}}


CHAT = Api("openai", window, tools, response, events, error)
