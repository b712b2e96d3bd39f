"""A model that makes given tool calls, behind the HTTP APIs of OpenAI, Anthropic and Gemini."""

import json
from typing import Any

import httpx2
from anthropic import AsyncAnthropic
from openai import AsyncOpenAI
from scripted_openai import _completion, _response


class ScriptedAPIs:
    """Calls one of `tools` in each response. For "" and after the last one, it answers instead."""

    def __init__(self, *tools: str) -> None:
        self.bodies: list[Any] = []
        self.http = httpx2.AsyncClient(transport=httpx2.MockTransport(self.respond), timeout=600)
        self.openai = AsyncOpenAI(api_key="-", http_client=self.http)
        self.anthropic = AsyncAnthropic(api_key="-", http_client=self.http, timeout=60)
        self._tools = list(tools)

    @property
    def last(self) -> str:
        """The newest request as JSON."""
        return json.dumps(self.bodies[-1])

    def respond(self, request: Any) -> httpx2.Response:
        self.bodies.append(body := json.loads(request.content))
        number, name = len(self.bodies), self._tools.pop(0) if self._tools else ""
        text, calls = ("", [(f"c{number}", name)]) if name else ("Yes.", [])
        if "input" in body:
            return httpx2.Response(200, json=_response(number, text, calls))
        if "contents" in body:
            call = {"functionCall": {"id": f"c{number}", "name": name, "args": {}}}
            parts = [{**(call if name else {"text": text}), "thoughtSignature": "c2ln"}]
            answer = {"content": {"role": "model", "parts": parts}, "finishReason": "STOP"}
            return httpx2.Response(200, json={"candidates": [answer]})
        if request.url.path.endswith("/completions"):
            return _completion(number, text, calls, body["model"], is_streamed=False)
        use = {"type": "tool_use", "id": f"c{number}", "name": name, "input": {}}
        thinking = {"type": "thinking", "thinking": "Hm.", "signature": f"s{number}"}
        message = {
            "id": f"m{number}",
            "type": "message",
            "role": "assistant",
            "model": body["model"],
            "content": [thinking, use if name else {"type": "text", "text": text}],
            "stop_reason": "tool_use" if name else "end_turn",
            "usage": {"input_tokens": 1, "output_tokens": 1},
        }
        return httpx2.Response(200, json=message)


_MARKS = {"cache_control", "prompt_cache_breakpoint", "prompt_cache_options"}


def unmarked(value: Any) -> Any:
    """Remove cache breakpoints. A string must become a block to carry one, so that is undone."""
    if isinstance(value, dict):
        return {name: unmarked(each) for name, each in value.items() if name not in _MARKS}
    if not isinstance(value, list):
        return value
    match blocks := [*map(unmarked, value)]:
        case [{"type": "text" | "input_text", "text": text, **others}] if not others:
            return text
    return blocks
