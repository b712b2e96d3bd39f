"""Runs Claude Code past the limit of a scripted model, without the gateway and with it.

The gateway does not fit Anthropic's API, so Claude Code must get the same refusals, and write the
same summaries.
"""

import json
from contextlib import ExitStack
from dataclasses import dataclass

from apps import drivers
from support.gateway.app_sessions import LIMITS
from support.gateway.gateways import running_gateway
from support.gateway.model_server import Json
from support.gateway.plain_server import Response, as_events, as_json, running_plain_server

LIMIT, STEPS, MODEL = LIMITS["medium"], 30, "qwen3-coder"
CHARS_PER_TOKEN = 4.7
"""Of these requests' JSON near the limit, with Qwen's vocabulary."""
SUMMARY_REQUEST = "create a detailed summary"


@dataclass
class Model:
    """Reads `STEPS` notes. Past its limit it refuses as llama-server does, or else goes on."""

    refuses: bool
    steps: int = 0
    summaries: int = 0
    too_long: int = 0

    def answer(self, request: Json) -> Response:
        prompt = json.dumps([request.get(key) for key in ("system", "tools", "messages")])
        size = int(len(prompt) / CHARS_PER_TOKEN)
        self.too_long += size > LIMIT
        if size > LIMIT and self.refuses:
            text = f"request ({size} tokens) exceeds the available context size ({LIMIT} tokens)"
            error = {"code": 400, "message": text, "type": "exceed_context_size_error"}
            return as_json({"error": error | {"n_prompt_tokens": size, "n_ctx": LIMIT}}, 400)
        block: Json = {"type": "text", "text": ""}
        delta = {"type": "text_delta", "text": "<summary>The parcels are on their way.</summary>"}
        if SUMMARY_REQUEST in json.dumps(request["messages"][-2:]):
            self.summaries += 1
        elif request.get("tools") and self.steps < STEPS:
            self.steps += 1
            block = {"type": "tool_use", "id": f"call_{self.steps}", "name": "Bash", "input": {}}
            command = json.dumps({"command": f"cat notes/{self.steps}.txt"})
            delta = {"type": "input_json_delta", "partial_json": command}
        usage = {"input_tokens": min(size, LIMIT), "output_tokens": 10}
        message = {"id": f"msg_{self.steps}_{self.summaries}", "role": "assistant", "content": []}
        reason = "tool_use" if block["type"] == "tool_use" else "end_turn"
        return as_events(
            {"type": "message_start", "message": message | {"model": MODEL, "usage": usage}},
            {"type": "content_block_start", "index": 0, "content_block": block},
            {"type": "content_block_delta", "index": 0, "delta": delta},
            {"type": "content_block_stop", "index": 0},
            {"type": "message_delta", "delta": {"stop_reason": reason}, "usage": usage},
            {"type": "message_stop"},
        )


def compare(store_url: str) -> list[str]:
    """Print a table of the runs, and return what was missed."""
    print("\n| Claude Code | steps | summaries | requests over the limit |\n" + "| --- " * 4 + "|")
    alone = _run("alone", Model(refuses=True), None)
    passed = _run("through the gateway", Model(refuses=True), store_url)
    _run("alone, a server that cuts", Model(refuses=False), None)
    guarded = _run("through the gateway, a server that cuts", Model(refuses=False), store_url)
    checks = {
        "the gateway changes the run": passed == alone and alone.steps == STEPS,
        "no summary before a server that cuts": guarded.summaries and guarded.steps == STEPS,
    }
    return [f"MISS claude-code: {miss}" for miss, holds in checks.items() if not holds]


def _run(name: str, model: Model, store_url: str | None) -> Model:
    with running_plain_server() as server, ExitStack() as stack:
        server.routes["/v1/messages"], url = model.answer, server.url
        if store_url:
            options = () if model.refuses else ("--context-tokens", str(LIMIT))
            url = stack.enter_context(running_gateway(store_url, url, *options)).url
        drivers.claude_code(url, MODEL)
    print(f"| {name} | {model.steps} | {model.summaries} | {model.too_long} |", flush=True)
    return model
