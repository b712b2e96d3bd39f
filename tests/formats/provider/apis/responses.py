"""OpenAI's Responses."""

import json
import random
from collections.abc import Iterator, Mapping
from uuid import uuid4

from formats.provider.answers import Answer, Request, Schema, Usage
from formats.provider.apis import Api, Body, Event, Refused, chat, pieces
from formats.validators.rules.reasoning import item_id
from formats.validators.signatures import sign


def responses_api() -> Api:
    """The endpoint with a memory of its own: unless a request says `store: false`, later ones may
    name the items of its answer by their ids."""
    stored: dict[str, Body] = {}

    def window(body: Body) -> Body:
        given = body["input"]
        if isinstance(given, str):
            given = [{"role": "user", "content": given}]
        return {"input": [completed(resolved(item, stored)) for item in given]}

    def remembered(request: Request, answer: Answer) -> Body:
        whole = response(request, answer)
        if request.body.get("store") is not False:
            stored.update((item["id"], item) for item in whole["output"])
        return whole

    return Api("openai-responses", window, tools, remembered, events, error)


def resolved(item: Body, stored: Mapping[str, Body]) -> Body:
    """The item that a reference names. Reasoning without its content is a reference too."""
    is_reference = item.get("type") == "item_reference" or (
        item.get("type") == "reasoning" and not item.get("encrypted_content")
    )
    if not is_reference:
        return item
    if item["id"] not in stored:
        raise Refused(f"Item with id '{item['id']}' not found.")
    return stored[item["id"]]


def completed(item: Body) -> Body:
    """The API takes an earlier answer without some fields that the SDK's types require. Mastra and
    other frameworks send it so."""
    if item.get("role") != "assistant" or not isinstance(item.get("content"), list):
        return item
    content = [
        {"annotations": [], **part} if part.get("type") == "output_text" else part
        for part in item["content"]
    ]
    return {"type": "message", "id": "msg_", "status": "completed", **item, "content": content}


def tools(body: Body) -> Mapping[str, Schema]:
    functions = [tool for tool in body.get("tools") or () if tool["type"] == "function"]
    return {each["name"]: each.get("parameters") or {} for each in functions}


def response(request: Request, answer: Answer) -> Body:
    """A response whose items refer to their reasoning by their ids."""
    number, is_reasoned = random.getrandbits(40), bool(answer.thinking)

    def new_id(prefix: str) -> str:
        return item_id(prefix, number, len(output), is_reasoned=is_reasoned)

    output: list[Body] = []
    if answer.thinking:
        is_included = "reasoning.encrypted_content" in (request.body.get("include") or ())
        signature = sign(request.model, answer.thinking) if is_included else None
        output.append(
            {
                "id": new_id("rs"),
                "type": "reasoning",
                "summary": [{"type": "summary_text", "text": answer.thinking}],
                "encrypted_content": signature,
            }
        )
    if answer.text:
        text = {"type": "output_text", "text": answer.text, "annotations": [], "logprobs": []}
        message = {"id": new_id("msg"), "type": "message", "role": "assistant"}
        output.append({**message, "status": "completed", "content": [text]})
    for call in answer.calls:
        output.append(
            {
                "id": new_id("fc"),
                "type": "function_call",
                "status": "completed",
                "call_id": f"call_{uuid4().hex[:24]}",
                "name": call.name,
                "arguments": json.dumps(call.input),
            }
        )
    reason = "max_output_tokens" if answer.is_cut else None
    reason = "content_filter" if answer.is_blocked else reason
    return {
        "id": f"resp_{uuid4().hex}",
        "object": "response",
        "created_at": 1_780_000_000,
        "status": "incomplete" if reason else "completed",
        "error": None,
        "incomplete_details": {"reason": reason} if reason else None,
        "instructions": None,
        "metadata": {},
        "model": request.model,
        "output": output,
        "parallel_tool_calls": True,
        "temperature": 1.0,
        "tool_choice": "auto",
        "tools": [],
        "top_p": 1.0,
        "usage": usage(answer.usage),
    }


def usage(used: Usage) -> Body:
    return {
        "input_tokens": used.input,
        "input_tokens_details": {"cached_tokens": used.cache_read},
        "output_tokens": used.output,
        "output_tokens_details": {"reasoning_tokens": used.reasoning},
        "total_tokens": used.input + used.output,
    }


def events(whole: Body) -> Iterator[Event]:
    began = {**whole, "status": "in_progress", "output": [], "usage": None}
    told: list[tuple[str, Body]] = [
        ("response.created", {"response": began}),
        ("response.in_progress", {"response": began}),
    ]
    for position, item in enumerate(whole["output"]):
        told += [(name, {"output_index": position, **fields}) for name, fields in item_events(item)]
    told.append((f"response.{whole['status']}", {"response": whole}))
    for number, (name, fields) in enumerate(told):
        yield Event(name, {"type": name, "sequence_number": number, **fields})


def item_events(item: Body) -> Iterator[tuple[str, Body]]:
    where = {"item_id": item["id"]}
    match item["type"]:
        case "reasoning":
            yield "response.output_item.added", {"item": {**item, "summary": []}}
            (part,) = item["summary"]
            yield from part_events("response.reasoning_summary", "summary_index", part, where)
        case "message":
            begun = {**item, "status": "in_progress", "content": []}
            yield "response.output_item.added", {"item": begun}
            (part,) = item["content"]
            yield from part_events("response.content", "content_index", part, where)
        case "function_call":
            begun = {**item, "status": "in_progress", "arguments": ""}
            yield "response.output_item.added", {"item": begun}
            for piece in pieces(item["arguments"]):
                yield "response.function_call_arguments.delta", {**where, "delta": piece}
            done = {"name": item["name"], "arguments": item["arguments"]}
            yield "response.function_call_arguments.done", {**where, **done}
    yield "response.output_item.done", {"item": item}


def part_events(name: str, index: str, part: Body, where: Body) -> Iterator[tuple[str, Body]]:
    """The events of a text inside an item."""
    is_summary = part["type"] == "summary_text"
    text = f"{name}_text" if is_summary else "response.output_text"
    where = {**where, index: 0}
    more: Body = {} if is_summary else {"logprobs": []}
    yield f"{name}_part.added", {**where, "part": {**part, "text": ""}}
    for piece in pieces(part["text"]):
        yield f"{text}.delta", {**where, "delta": piece, **more}
    yield f"{text}.done", {**where, "text": part["text"], **more}
    yield f"{name}_part.done", {**where, "part": part}


def error(message: str) -> Body:
    found = chat.error(message)
    return {"error": {**found["error"], "param": "input"}}
