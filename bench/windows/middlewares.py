"""Passes recorded requests through the library's middlewares, and names each one that changes.

`fidelity.py` runs this in the environment that has the frameworks, with a file of JSON lines.
Requests to Anthropic go through its SDK, those to the Responses API through the Agents SDK's
filter, and those to Chat Completions through LangChain's middleware. Cache breakpoints are off.
"""

import asyncio
import json
import sys
import warnings
from collections import Counter
from copy import deepcopy
from pathlib import Path
from typing import Any

import httpx2
from agents import Agent
from agents.run import CallModelData, ModelInputData
from anthropic import Anthropic
from langchain.agents.middleware import ModelRequest
from langchain_core.messages import convert_to_messages
from langchain_openai import ChatOpenAI  # type: ignore[import-not-found]

from context_windows.frameworks import anthropic, langchain, openai_agents

Json = dict[str, Any]


def through_anthropic(body: Json, options: Json) -> tuple[object, object]:
    echo = httpx2.MockTransport(lambda sent: httpx2.Response(200, json=json.loads(sent.content)))
    middleware = [anthropic.WindowMiddleware(**options)]
    client = Anthropic(
        api_key="-", http_client=httpx2.Client(transport=echo), middleware=middleware
    )
    return body, client.post("/v1/messages", body=deepcopy(body), cast_to=object)


def through_agents(body: Json, options: Json) -> tuple[object, object]:
    items = body.get("input") or []
    items = [{"role": "user", "content": items}] if isinstance(items, str) else items
    given = ModelInputData(items, body.get("instructions"))
    call = CallModelData(deepcopy(given), Agent("a", model=body.get("model")), None)
    return given, asyncio.run(openai_agents.WindowFilter(**options)(call))


def through_langchain(body: Json, options: Json) -> tuple[object, object]:
    model = ChatOpenAI(model=body.get("model", ""), api_key="-", use_responses_api=False)

    def payload(request: Any) -> Any:
        system = [request.system_message] if request.system_message else []
        return model._get_request_payload([*system, *request.messages], tools=request.tools)

    messages = convert_to_messages([{"content": "", **each} for each in body["messages"]])
    request = ModelRequest(model=model, messages=messages, tools=body.get("tools") or [])
    given = deepcopy(payload(request))
    return given, langchain.WindowMiddleware(**options).wrap_model_call(request, payload)


WAYS = {
    "anthropic": through_anthropic,
    "openai-responses": through_agents,
    "openai": through_langchain,
}


def change_in(format: str, body: Json) -> str:
    """Return why the request changes, or "" if it does not."""
    windows: list[Any] = []
    options = {"budget": 10_000_000, "cache_marks": False, "on_window": windows.append}
    try:
        given, sent = WAYS[format](body, options)
    except Exception as error:  # An error is a result of this benchmark.
        return repr(error)[:200]
    reasons = sorted({each["why"] for window in windows for each in window.omitted})
    return "" if given == sent else "; ".join(reasons) or "no reason is reported"


def main() -> None:
    warnings.simplefilter("ignore")
    total, equal = Counter[str](), Counter[str]()
    for name, format, body in map(json.loads, Path(sys.argv[1]).read_text().splitlines()):
        if format in WAYS:
            total[format] += 1
            if reason := change_in(format, body):
                print(f"changed: {name}: {reason}")
            else:
                equal[format] += 1
    print("\nrequests that pass a middleware unchanged")
    for format, count in sorted(total.items()):
        print(f"{format:17} {equal[format]:5} of {count:5} {equal[format] / count:7.1%}")


if __name__ == "__main__":
    main()
