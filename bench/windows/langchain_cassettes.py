"""Sends the requests that LangChain has recorded through its middleware, and counts the changes.

    make bench NAME=langchain-cassettes DATA="PATH …"

Each path is a checkout of langchain-ai/langchain, or an unpacked source distribution of one of its
packages. A request is loaded as LangChain's messages, and the provider's class writes it with and
without the middleware. Exits with 1 if they differ. It runs in the environment of the frameworks.
"""

import gzip
import json
import sys
import warnings
from collections import Counter
from collections.abc import Iterator
from copy import deepcopy
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]
from langchain.agents.middleware import ModelRequest
from langchain.chat_models import init_chat_model
from langchain_core.messages import (
    AIMessage,
    HumanMessage,
    SystemMessage,
    ToolMessage,
    convert_to_messages,
)

from context_windows import WindowError
from context_windows.frameworks.langchain import WindowMiddleware

Json = dict[str, Any]


def main(folders: list[str]) -> int:
    warnings.simplefilter("ignore")
    verdicts = Counter[str]()
    for folder in folders:
        for path in sorted(Path(folder).rglob("cassettes/*.yaml*")):
            for index, body in enumerate(_bodies(path)):
                verdict, reason = _compare(body)
                verdicts[verdict] += 1
                if reason:
                    print(f"{path.name}#{index}: {verdict}: {reason}")
    if not verdicts:
        sys.exit(f"No cassettes were found.\n\n{__doc__}")
    print(", ".join(f"{count} {verdict}" for verdict, count in verdicts.items()))
    return int("changed" in verdicts)


def _bodies(path: Path) -> Iterator[Json]:
    data = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
    cassette = yaml.load(data, yaml.CSafeLoader)
    for request in cassette.get("requests") or [
        each["request"] for each in cassette["interactions"]
    ]:
        text = request["body"] or ""
        body = json.loads(text) if text[:1] in ("{", b"{") else {}
        is_chat = body.keys() & {"messages", "input"} and "encoding_format" not in body
        if is_chat and "model" in body:
            yield body


def _compare(body: Json) -> tuple[str, str]:
    is_claude = body["model"].startswith("claude")
    options = {} if is_claude else {"use_responses_api": "input" in body}
    provider = "anthropic" if is_claude else "openai"
    model = init_chat_model(f"{provider}:{body['model']}", api_key="none", **options)

    def write(request: ModelRequest) -> Any:
        system = [request.system_message] if request.system_message else []
        messages = deepcopy([*system, *request.messages])
        return model._get_request_payload(messages, **request.model_settings)

    try:
        system = body.get("system") or body.get("instructions")
        request = ModelRequest(
            model=model,
            messages=_from_items(body["input"])
            if "input" in body
            else _from_chat(body["messages"]),
            system_message=SystemMessage(system) if system else None,
            tools=body.get("tools"),
        )
        own = write(request)
    except (KeyError, ValueError) as error:
        return "not loaded", repr(error)
    windows: list[Any] = []
    middleware = WindowMiddleware(budget=1_000_000, cache_marks=False, on_window=windows.append)
    try:
        if middleware.wrap_model_call(request, write) == own:
            return "unchanged", ""
    except WindowError as error:
        return "changed", str(error)
    return "changed", "; ".join({each["why"] for each in windows[0].omitted}) or "no reason given"


def _from_chat(given: list[Json]) -> list[Any]:
    """Load the messages of Chat Completions or Claude, in the form that an agent has."""
    messages = []
    for message in convert_to_messages(given):
        blocks = message.content if isinstance(message.content, list) else []
        if blocks and all(each["type"] == "tool_result" for each in blocks):
            messages += [ToolMessage(b["content"], tool_call_id=b["tool_use_id"]) for b in blocks]
            continue
        for block in blocks:
            if block["type"] == "tool_use":
                message.tool_calls.append(_call(block["id"], block["name"], block["input"]))
        messages.append(message)
    return messages


def _from_items(items: list[Json]) -> list[Any]:
    """Load the items of the Responses API. LangChain keeps a response's items in one message."""
    messages: list[Any] = []
    for item in items:
        kind = item.get("type", "message")
        if kind == "function_call_output":
            messages.append(ToolMessage(item["output"], tool_call_id=item["call_id"]))
        elif kind in ("custom_tool_call_output", "computer_call_output"):
            messages.append(ToolMessage([item], tool_call_id=item["call_id"]))
        elif kind in ("mcp_approval_response", "apply_patch_call_output", "configuration_update"):
            messages.append(HumanMessage([item]))
        elif kind == "additional_tools":
            messages.append(SystemMessage([item]))
        elif kind == "message" and item["role"] != "assistant":
            messages += convert_to_messages([{"role": item["role"], "content": item["content"]}])
        else:
            if not (messages and isinstance(messages[-1], AIMessage)):
                messages.append(AIMessage([]))
            _add_item(messages[-1], item, kind)
    return messages


def _add_item(response: AIMessage, item: Json, kind: str) -> None:
    if kind == "message":
        blocks = [{"text": item["content"]}] if type(item["content"]) is str else item["content"]
        response.content += [{**each, "type": "text", "id": item.get("id")} for each in blocks]
        return
    response.content.append(item)
    if kind in ("function_call", "custom_tool_call"):
        arguments = {"__arg1": item["input"]} if "input" in item else json.loads(item["arguments"])
        response.tool_calls.append(_call(item["call_id"], item["name"], arguments))


def _call(id: str, name: str, arguments: Json) -> Json:
    return {"type": "tool_call", "id": id, "name": name, "args": arguments}


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
