"""The largest bodies that a gateway takes, and a model's server that answers without an end.

Each text has a `MARK`, which the sender replaces, so that no request finds its work in a cache.
"""

import asyncio
import random
import struct
import sys
from base64 import b64encode
from contextlib import suppress
from functools import cache
from typing import Any

import msgspec
from aiohttp import web

from context_gateway.base.admission import Admission
from context_gateway.protocol.requests import SETTING_BYTES_MAX

Json = dict[str, Any]
MARK = "~"
LIMITED, UNLIMITED = "qwen3", "qwen3-32b"
"""The server names the limit of the first model only."""
ANSWER_S = 0.2
"""The model takes so long for a large request, so that the gateway holds several at once."""


def largest_body(kind: str, front: str, model: str, limits: Admission) -> bytes:
    """For the `front` chat, unstored, stored or items. The store has lower limits for one message,
    for tools and for the items that are added at once."""
    is_chat, size = front == "chat", limits.body_bytes_max - 100_000
    messages, tools = [_said(0, "Hello"), _said(1, f"Hello {MARK}")], list[Json]()
    match kind:
        case "history" | "gzip" | "chunked":
            messages = _history(2_000, size)
        case "emoji":  # One makes each character of its text take four bytes.
            messages = _history(2_000, limits.body_bytes_max // 2 - 200_000, "🙂")
        case "values":
            messages = [
                _said(at, f"{MARK}{at}") for at in range(limits.weight_max.values // 6 * 2 - 20)
            ]
        case "message":
            messages[0] = _said(0, _text(0, size))
        case "emoji-message":
            messages[0] = _said(0, _text(0, limits.body_bytes_max // 4 - 100_000) + "🙂")
        case "pictures":
            parts = [[picture(at, size // 8, is_chat=is_chat)] for at in range(8)]
            messages = [each for part in parts for each in (_said(0, part), messages[1])]
        case "tools":
            count = limits.weight_max.values // 12
            messages = _history(4, size - SETTING_BYTES_MAX)
            tools = [
                _tool(at, SETTING_BYTES_MAX // count - 150, is_chat=is_chat) for at in range(count)
            ]
    messages.append(_said(0, "And now?"))
    if front == "items":
        return msgspec.json.encode({"items": _history(500, 4_000_000)})
    body: Json = {"model": model, "messages" if is_chat else "input": messages, "stream": True}
    return msgspec.json.encode(body | {"tools": tools, "store": front == "stored"})


def long_chat(number: int, front: str, size: int) -> bytes:
    """A body of about this size, which has no message in common with that of another number."""
    messages = _history(101, size, f" {number}")
    history = {"messages": messages} if front == "chat" else {"input": messages}
    options = {"store": False} if front == "unstored" else {}
    return msgspec.json.encode({"model": LIMITED, **history, **options, "stream": True})


def _history(count: int, size: int, end: str = "") -> list[Json]:
    return [_said(at, _text(at, size // count - 40) + end) for at in range(count)]


def _said(position: int, content: object) -> Json:
    return {"role": ("user", "assistant")[position % 2], "content": content}


def _text(seed: int, size: int) -> str:
    start = seed * 997 % len(_words())
    return f"{MARK}{seed} {(_words() * (2 + size // len(_words())))[start : start + size]}"[:size]


@cache
def _words() -> str:
    words = ["the", "flight", "leaves", "at", "nine,", "from", "gate", "four.", "Seat", "12B"]
    return " ".join(random.Random(1).choices(words, k=20_000))


def picture(seed: int, size: int, *, is_chat: bool) -> Json:
    head = b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR" + struct.pack(">II", 1024, 1024)
    data = b64encode(head + random.Random(seed).randbytes(size * 3 // 4)).decode()
    url = f"data:image/png;base64,{data[:100]}{MARK}{data[101:]}"
    if is_chat:
        return {"type": "image_url", "image_url": {"url": url}}
    return {"type": "input_image", "image_url": url}


def _tool(number: int, size: int, *, is_chat: bool) -> Json:
    parameters = {"type": "object", "properties": {"seat": {"type": "string"}}}
    tool = {"name": f"t{number}", "description": _text(number, size), "parameters": parameters}
    return {"type": "function", **({"function": tool} if is_chat else tool)}


def _chunk(delta: Json, **choice: object) -> bytes:
    return b"data: %b\n\n" % msgspec.json.encode({"choices": [{"delta": delta, **choice}]})


FLOODS = {
    "text": (200, _chunk({"content": _text(0, 2_000)}) * 30),
    "tokens": (200, _chunk({"content": "word "}) * 1_000),
    "objects": (200, _chunk({"annotations": [{"a": [1]}] * 200}) * 30),
    "line": (200, b"data: " + b"x" * 60_000),
    "error": (500, b"x" * 60_000),
}
"""The status and the piece that the model `endless-NAME` repeats."""


async def _complete(request: web.Request) -> web.StreamResponse:
    name, size = None, 0
    async for piece in request.content.iter_any():
        name = name or next((one for one in FLOODS if f"endless-{one}".encode() in piece), None)
        size += len(piece)
    status, piece = FLOODS[name] if name else (200, b"")
    response = web.StreamResponse(status=status, headers={"Content-Type": "text/event-stream"})
    await asyncio.sleep(ANSWER_S if size > 10_000 else 0)
    with suppress(ConnectionError):
        await response.prepare(request)
        while name:
            await response.write(piece)
            await asyncio.sleep(0)
        await response.write(_chunk({"content": "Gate four."}, finish_reason="stop"))
    return response


async def _models(request: web.Request) -> web.Response:
    return web.json_response({"data": [{"id": LIMITED, "max_model_len": 131_072}, {"id": "other"}]})


if __name__ == "__main__":
    app = web.Application()
    app.add_routes([web.post("/v1/chat/completions", _complete), web.get("/v1/models", _models)])
    web.run_app(app, host="127.0.0.1", port=0, print=lambda text: print(text, file=sys.stderr))
