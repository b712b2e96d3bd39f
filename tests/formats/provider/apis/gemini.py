"""Gemini's generateContent and streamGenerateContent."""

import re
from collections.abc import Iterator, Mapping
from typing import Any
from uuid import uuid4

from formats.provider.answers import Answer, Request, Schema, Usage
from formats.provider.apis import Api, Body, Event, pieces
from formats.validators.models import SIGNED_CALLS
from formats.validators.signatures import sign


def window(body: Body) -> Body:
    system = field(body, "systemInstruction")
    return {"contents": body["contents"], **({"system_instruction": system} if system else {})}


def tools(body: Body) -> Mapping[str, Schema]:
    return {
        each["name"]: field(each, "parametersJsonSchema") or each.get("parameters") or {}
        for tool in body.get("tools") or ()
        for each in field(tool, "functionDeclarations") or ()
    }


def field(body: Body, name: str) -> Any:
    """A field under either of the names that the API takes, `someName` and `some_name`."""
    snake = re.sub("[A-Z]", lambda found: f"_{found[0].lower()}", name)
    return body.get(name, body.get(snake))


def response(request: Request, answer: Answer) -> Body:
    """A response whose first call, or text, has the signature."""
    if answer.is_blocked:
        return {"promptFeedback": {"blockReason": "PROHIBITED_CONTENT"}}
    signature = {"thoughtSignature": sign(request.model, answer.thinking)}
    parts: list[Body] = []
    if answer.thinking:
        parts.append({"text": answer.thinking, "thought": True})
    if answer.text:
        parts.append({"text": answer.text, **({} if answer.calls else signature)})
    for position, call in enumerate(answer.calls):
        function = {"name": call.name, "args": dict(call.input)}
        if SIGNED_CALLS.match(request.model):  # earlier models give no ids
            function["id"] = uuid4().hex[:8]
        parts.append({"functionCall": function, **({} if position else signature)})
    return whole(request.model, parts, answer.usage)


def whole(model: str, parts: list[Body], used: Usage) -> Body:
    candidate = {"content": {"role": "model", "parts": parts}, "finishReason": "STOP", "index": 0}
    found = {"candidates": [candidate], "usageMetadata": usage(used), "modelVersion": model}
    return {**found, "responseId": uuid4().hex}


def usage(used: Usage) -> Body:
    """Gemini leaves the field for cached tokens out if there are none."""
    return {
        "promptTokenCount": used.input,
        **({"cachedContentTokenCount": used.cache_read} if used.cache_read else {}),
        "candidatesTokenCount": used.output - used.reasoning,
        "thoughtsTokenCount": used.reasoning,
        "totalTokenCount": used.input + used.output,
    }


def events(whole: Body) -> Iterator[Event]:
    """Texts come in pieces, calls at once, and the signature of a text behind it, alone."""
    if "candidates" not in whole:
        yield Event(None, whole)
        return
    (candidate,) = whole["candidates"]
    told: list[Body] = []
    for part in candidate["content"]["parts"]:
        if "text" not in part:
            told.append(part)
            continue
        signature = part.get("thoughtSignature")
        marks = {name: part[name] for name in ("thought",) if name in part}
        told += [{"text": piece, **marks} for piece in pieces(part["text"])]
        if signature:
            told.append({"text": "", "thoughtSignature": signature})
    for position, part in enumerate(told, 1):
        found: Body = {"content": {"role": "model", "parts": [part]}, "index": 0}
        if position == len(told):
            found["finishReason"] = candidate["finishReason"]
        yield Event(None, {**whole, "candidates": [found]})


def error(message: str) -> Body:
    return {"error": {"code": 400, "message": message, "status": "INVALID_ARGUMENT"}}


GEMINI = Api("gemini", window, tools, response, events, error)
