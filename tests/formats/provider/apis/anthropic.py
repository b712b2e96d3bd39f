"""Anthropic's Messages."""

import json
from collections.abc import Iterator, Mapping
from uuid import uuid4

from formats.provider.answers import Answer, Request, Schema, Usage
from formats.provider.apis import Api, Body, Event, Refused, pieces
from formats.provider.billing import BREAKPOINTS_MAX, count_breakpoints
from formats.validators import signed_for


def window(body: Body) -> Body:
    if (found := count_breakpoints(body)) > BREAKPOINTS_MAX:
        raise Refused(
            f"A maximum of {BREAKPOINTS_MAX} blocks with cache_control may be provided."
            f" Found {found}."
        )
    return {name: body[name] for name in ("system", "messages") if name in body}


def tools(body: Body) -> Mapping[str, Schema]:
    return {each["name"]: each["input_schema"] for each in body.get("tools") or ()}


def response(request: Request, answer: Answer) -> Body:
    content: list[Body] = []
    if answer.thinking:
        content.append({"type": "thinking", "thinking": answer.thinking, "signature": ""})
    if answer.text:
        content.append({"type": "text", "text": answer.text})
    for call in answer.calls:
        call_id = f"toolu_{uuid4().hex[:24]}"
        content.append(
            {"type": "tool_use", "id": call_id, "name": call.name, "input": dict(call.input)}
        )
    reason = "tool_use" if answer.calls else "end_turn"
    message = {
        "id": f"msg_{uuid4().hex[:24]}",
        "type": "message",
        "role": "assistant",
        "model": request.model,
        "content": content,
        "stop_reason": "refusal" if answer.is_blocked else reason,
        "stop_sequence": None,
        "usage": usage(answer.usage),
    }
    return signed_for(request.window, message, request.model)


def usage(used: Usage) -> Body:
    return {
        "input_tokens": used.input - used.cache_read - used.cache_written,
        "cache_read_input_tokens": used.cache_read,
        "cache_creation_input_tokens": used.cache_written,
        "output_tokens": used.output,
    }


def events(whole: Body) -> Iterator[Event]:
    begun = {**whole, "content": [], "stop_reason": None}
    yield event("message_start", message=begun)
    yield event("ping")
    for position, block in enumerate(whole["content"]):
        first, deltas = block_events(block)
        yield event("content_block_start", index=position, content_block=first)
        for delta in deltas:
            yield event("content_block_delta", index=position, delta=delta)
        yield event("content_block_stop", index=position)
    ended = {"stop_reason": whole["stop_reason"], "stop_sequence": None}
    yield event("message_delta", delta=ended, usage=whole["usage"])
    yield event("message_stop")


def event(name: str, **fields: object) -> Event:
    return Event(name, {"type": name, **fields})


def block_events(block: Body) -> tuple[Body, list[Body]]:
    """The block as it begins, and what is added to it."""
    match block["type"]:
        case "thinking":
            signature = {"type": "signature_delta", "signature": block["signature"]}
            deltas = [
                {"type": "thinking_delta", "thinking": each} for each in pieces(block["thinking"])
            ]
            return {**block, "thinking": "", "signature": ""}, [*deltas, signature]
        case "text":
            deltas = [{"type": "text_delta", "text": each} for each in pieces(block["text"])]
            return {**block, "text": ""}, deltas
        case _:
            given = ["", *pieces(json.dumps(block["input"]))]
            deltas = [{"type": "input_json_delta", "partial_json": each} for each in given]
            return {**block, "input": {}}, deltas


def error(message: str) -> Body:
    found = {"type": "invalid_request_error", "message": message}
    return {"type": "error", "error": found, "request_id": f"req_{uuid4().hex[:24]}"}


ANTHROPIC = Api("anthropic", window, tools, response, events, error)
