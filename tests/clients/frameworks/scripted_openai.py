"""OpenAI's API with a scripted model, behind the real SDK.

model = ScriptedOpenAI(seed)
await run_an_agent(model.client)
print(model.inputs)
"""

import json
import random
import uuid
from typing import Any

import httpx2
from openai import AsyncOpenAI

from contextstore import AsyncStore

LONG = "The sun shines over the town. " * 40
"""A result of about 300 tokens."""


class ScriptedOpenAI:
    """Two models with the same seed answer alike, as long as they are asked alike."""

    def __init__(self, seed: int = 0, *, steps: int | None = None) -> None:
        """With `steps`, each answer takes so many calls of the first tool."""
        self.inputs: list[list[Any]] = []
        """The messages or items of each request."""
        self.is_failing = False
        """Whether the next request is rejected."""
        self.client = AsyncOpenAI(
            max_retries=0,
            http_client=httpx2.AsyncClient(transport=httpx2.MockTransport(self._respond)),
        )
        self._random = random.Random(seed)
        self._steps = steps

    async def tokens(self, store: AsyncStore, model: str | None = None) -> list[int]:
        """The size of each input, as the store counts it. Reasoning is left out: its cost depends
        on the shape in which a framework keeps it."""
        sizes = []
        for messages in self.inputs:
            chat = store.context(uuid.uuid4().hex, budget=1_000_000, model=model)
            said = [each for each in messages if each.get("type") != "reasoning"]
            sizes.append((await chat.append(said)).token_estimate)
        return sizes

    def _respond(self, request: httpx2.Request) -> httpx2.Response:
        body = json.loads(request.content)
        self.inputs.append(body.get("messages") or body["input"])
        if self.is_failing:
            self.is_failing = False
            return httpx2.Response(400, json={"error": {"message": "The model is down."}})
        number = len(self.inputs)
        tools = [each.get("function", each)["name"] for each in body.get("tools") or ()]
        if self._steps is not None:
            names = tools[:1] if number % (self._steps + 1) else []
            text = "" if names else "Yes."
        else:
            names = self._random.choices(tools, k=self._random.choice((0, 0, 0, 1, 2)))
            text = self._random.choice(("Yes.", f"Änswer {number}", "" if names else "Yes."))
        calls = [(f"c{number}-{at}", name) for at, name in enumerate(names)]
        if "input" in body:
            return httpx2.Response(200, json=_response(number, text, calls))
        return _completion(number, text, calls, body["model"], is_streamed=bool(body.get("stream")))


def _response(number: int, text: str, calls: list[tuple[str, str]]) -> dict[str, Any]:
    thought = {"id": f"rs_{number}", "summary": [], "encrypted_content": "secret"}
    output: list[Any] = [{"type": "reasoning", **thought}]
    if text:
        content = [{"type": "output_text", "text": text, "annotations": []}]
        said = {"id": f"msg_{number}", "role": "assistant", "status": "completed"}
        output.append({"type": "message", **said, "content": content})
    output += [
        {"type": "function_call", "id": f"fc_{id}", "call_id": id, "name": name, "arguments": "{ }"}
        for id, name in calls
    ]
    facts = {"object": "response", "created_at": 1, "model": "gpt-5.5", "status": "completed"}
    usage = {"input_tokens": 100, "output_tokens": 10, "total_tokens": 110}
    return {"id": f"resp_{number}", **facts, "output": output, "usage": usage}


def _completion(
    number: int, text: str, calls: list[tuple[str, str]], model: str, *, is_streamed: bool
) -> httpx2.Response:
    message: dict[str, Any] = {"role": "assistant", "content": text or None}
    is_signed = "gemini" in model
    if "deepseek" in model:
        message["reasoning_content"] = f"Thought {number}"
        message["content"] = text or "Let me look."
    if calls:
        message["tool_calls"] = [
            {
                "index": at,
                "id": id,
                "type": "function",
                "function": {"name": name, "arguments": "{ }"},
                **({"extra_content": {"google": {"thought_signature": id}}} if is_signed else {}),
            }
            for at, (id, name) in enumerate(calls)
        ]
    choice = {"index": 0, "finish_reason": "tool_calls" if calls else "stop"}
    usage = {"prompt_tokens": 100, "completion_tokens": 10, "total_tokens": 110}
    facts = {"id": f"chatcmpl-{number}", "created": 1, "model": "gpt-5.5", "usage": usage}
    if not is_streamed:
        choices = [{**choice, "message": message}]
        return httpx2.Response(200, json={**facts, "object": "chat.completion", "choices": choices})
    chunk = {**facts, "object": "chat.completion.chunk", "choices": [{**choice, "delta": message}]}
    events = f"data: {json.dumps(chunk)}\n\ndata: [DONE]\n\n"
    return httpx2.Response(200, text=events, headers={"Content-Type": "text/event-stream"})
