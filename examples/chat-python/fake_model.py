"""A model that runs offline, behind OpenAI's own client."""

import asyncio
import json
import os
import re
from collections.abc import AsyncIterator

import httpx2
from openai import AsyncOpenAI

WORD_S = 0.06


def fake_model() -> AsyncOpenAI | None:
    """Return None if there is a key for a real model."""
    if os.environ.get("OPENAI_API_KEY"):
        return None
    transport = httpx2.MockTransport(respond)
    return AsyncOpenAI(api_key="none", http_client=httpx2.AsyncClient(transport=transport))


async def respond(request: httpx2.Request) -> httpx2.Response:
    messages = json.loads(request.content)["messages"]
    return httpx2.Response(
        200, headers={"Content-Type": "text/event-stream"}, content=events(messages)
    )


async def events(messages: list[dict]) -> AsyncIterator[bytes]:
    """Repeat the question, or track an order if the question names one."""
    last = messages[-1]
    order = re.search(r"\b[A-Z]+-\d+\b", last["content"])
    if last["role"] == "tool":
        text = f"Good news: {last['content']}"
    elif order:
        call = {"name": "track", "arguments": json.dumps({"order": order[0]})}
        call_id = f"call_{len(messages)}_{order[0]}"
        calls = [{"index": 0, "id": call_id, "type": "function", "function": call}]
        yield event({"role": "assistant", "tool_calls": calls}, "tool_calls")
        return
    else:
        text = (
            f"You asked: “{last['content']}” I am a fake model, and I write slowly, so that you "
            "have time to try things. Reload this page or open it in a second tab, and the answer "
            "goes on. You can also stop me, edit your question, or ask for another answer. To see "
            "a tool, ask where the order A-17 is."
        )
    yield event({"role": "assistant", "content": ""})
    for word in re.findall(r"\S+\s*", text):
        yield event({"content": word})
        await asyncio.sleep(WORD_S)
    yield event({}, "stop")


def event(delta: dict, finish_reason: str | None = None) -> bytes:
    choice = {"index": 0, "delta": delta, "finish_reason": finish_reason}
    chunk = {"id": "fake", "object": "chat.completion.chunk", "created": 0, "model": "fake"}
    return f"data: {json.dumps({**chunk, 'choices': [choice]})}\n\n".encode()
