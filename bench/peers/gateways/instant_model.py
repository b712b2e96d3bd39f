"""A model's server that answers at once, in Chat Completions and in Responses. `/size` has the
bytes of the last request, so a benchmark can check that it had the whole history."""

import json
import sys
import uuid
from collections.abc import Iterable
from typing import Any

from aiohttp import web

WORDS = ["Your", " flight", " leaves", " at", " nine", " from", " gate", " four", "."]
sizes = [0]


async def stream(request: web.Request, events: Iterable[dict[str, Any]]) -> web.StreamResponse:
    sizes[0] = len(await request.read())
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    await response.prepare(request)
    for event in events:
        name = f"event: {event['type']}\n" if "type" in event else ""
        await response.write(f"{name}data: {json.dumps(event)}\n\n".encode())
    await response.write_eof(b"data: [DONE]\n\n")
    return response


async def complete(request: web.Request) -> web.StreamResponse:
    head = {
        "id": uuid.uuid4().hex,
        "object": "chat.completion.chunk",
        "created": 1,
        "model": "qwen3",
    }
    choices: list[dict[str, Any]] = [{"delta": {"role": "assistant", "content": w}} for w in WORDS]
    choices.append({"delta": {}, "finish_reason": "stop"})
    usage = {"prompt_tokens": 1, "completion_tokens": 9, "total_tokens": 10}
    chunks = [
        {**head, "choices": [{"index": 0, "finish_reason": None, **each}]} for each in choices
    ]
    return await stream(request, [*chunks, {**head, "choices": [], "usage": usage}])


async def respond(request: web.Request) -> web.StreamResponse:
    name, text = uuid.uuid4().hex, "".join(WORDS)
    part = {"type": "output_text", "text": text, "annotations": []}
    item = {"id": f"msg_{name}", "type": "message", "role": "assistant", "status": "completed"}
    whole = {"id": f"resp_{name}", "object": "response", "created_at": 1, "model": "qwen3"}
    place = {"item_id": item["id"], "output_index": 0, "content_index": 0}
    events: list[tuple[str, dict[str, Any]]] = [
        ("created", {"response": {**whole, "status": "in_progress", "output": []}}),
        ("in_progress", {"response": {**whole, "status": "in_progress", "output": []}}),
        ("output_item.added", {"output_index": 0, "item": {**item, "content": []}}),
        ("content_part.added", {**place, "part": {**part, "text": ""}}),
        *[("output_text.delta", {**place, "delta": word}) for word in WORDS],
        ("output_text.done", {**place, "text": text}),
        ("content_part.done", {**place, "part": part}),
        ("output_item.done", {"output_index": 0, "item": (done := {**item, "content": [part]})}),
        ("completed", {"response": {**whole, "status": "completed", "output": [done]}}),
    ]
    numbered = [
        {"type": f"response.{kind}", "sequence_number": at, **fields}
        for at, (kind, fields) in enumerate(events)
    ]
    return await stream(request, numbered)


async def describe(request: web.Request) -> web.Response:
    model = {"id": "qwen3", "object": "model", "created": 1, "owned_by": "vllm"}
    listed = {"object": "list", "data": [{**model, "max_model_len": 262_144}]}
    return web.json_response(sizes[0] if request.path == "/size" else listed)


if __name__ == "__main__":
    app = web.Application(client_max_size=64 << 20)
    app.add_routes([web.post("/v1/chat/completions", complete), web.post("/v1/responses", respond)])
    app.add_routes([web.get(path, describe) for path in ("/v1/models", "/health", "/size")])
    web.run_app(app, host="127.0.0.1", port=int(sys.argv[-1]), print=None, access_log=None)
