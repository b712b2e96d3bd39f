"""A model that runs offline, behind OpenAI's own client."""

import asyncio
import json
import os
import re
from collections.abc import AsyncIterator

import httpx2
from openai import AsyncOpenAI

WORD_S = 0.06

THOUGHT = "This person is new here, so a short tour will help most."
TOUR = """You asked: “{question}”

I am a **fake model**, and I write slowly, so that you have time to try things:

- Reload this page or open a second tab, and the answer goes on.
- Stop me, edit your question, or ask for another answer.
- Ask where the order `A-17` is, or ask for its refund."""
CITATION = {"url": "https://example.com/tour", "title": "A tour", "start_index": 0, "end_index": 3}
SOURCE = {"annotations": [{"type": "url_citation", "url_citation": CITATION}]}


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
    """Explain the example, or call a tool for each order that the question names."""
    last = messages[-1]
    orders = re.findall(r"\b[A-Z]+-\d+\b", last["content"])
    if last["role"] == "tool":
        deltas = words("content", f"Here is the news: {last['content']}")
    elif orders:
        name = "refund" if "refund" in last["content"].lower() else "track"
        calls = []
        for index, order in enumerate(orders):
            call = {"name": name, "arguments": json.dumps({"order": order})}
            call_id = f"call_{len(messages)}_{index}_{order}"
            calls.append({"index": index, "id": call_id, "type": "function", "function": call})
        yield event({"role": "assistant", "tool_calls": calls}, "tool_calls")
        return
    else:
        text = TOUR.format(question=last["content"])
        deltas = [*words("reasoning_content", THOUGHT), *words("content", text), SOURCE]
    yield event({"role": "assistant", "content": ""})
    for delta in deltas:
        yield event(delta)
        await asyncio.sleep(WORD_S)
    yield event({}, "stop")


def words(field: str, text: str) -> list[dict]:
    return [{field: word} for word in re.findall(r"\S+\s*", text)]


def event(delta: dict, finish_reason: str | None = None) -> bytes:
    choice = {"index": 0, "delta": delta, "finish_reason": finish_reason}
    chunk = {"id": "fake", "object": "chat.completion.chunk", "created": 0, "model": "fake"}
    return f"data: {json.dumps({**chunk, 'choices': [choice]})}\n\n".encode()
