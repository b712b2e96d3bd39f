"""The Python SDKs as validators, in a process of their own with `build/validators/python` on its
path.

Each line of input is a list of windows, `{"format", "body", "model"}`. It gets a line with a list:
for each window, the problems that the packages have with it. SDKs are imported at their first use.
"""

import functools
import json
import re
import sys
import warnings
from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Any

from contextstore.core.messages import with_bytes
from formats.validators.models import is_mistral, is_openai
from formats.validators.sdks.typed_dicts import checker

Body = dict[str, Any]
Validator = Callable[[Body, str | None], Iterator[str]]


def main() -> None:
    warnings.simplefilter("ignore")
    for line in sys.stdin:
        found = [
            list(VALIDATORS[each["format"]](each["body"], each["model"]))
            for each in json.loads(line)
        ]
        print(json.dumps(found), flush=True)


def openai_chat(body: Body, model: str | None) -> Iterator[str]:
    """The types of `openai`, then the request validator of `mistral-common`."""
    check = checker("openai", "types.chat.chat_completion_message_param", tag="role")
    well_formed = True
    if is_mistral(model):
        body = {**body, "messages": [without_documents(each) for each in body["messages"]]}
    for position, message in enumerate(body["messages"]):
        for problem in check(without_additions(message, model)):
            well_formed = False
            yield f"openai: messages[{position}]: {problem}"
    if well_formed:
        yield from mistral(body, model)
    yield from tools_of(body, "openai", "types.chat.chat_completion_tool_union_param")


def without_documents(message: Any) -> Any:
    """Mistral's API takes `document_url` from a user, which neither package knows."""
    is_users = isinstance(message, dict) and message.get("role") == "user"
    return known_to_common(message) if is_users and "content" in message else message


def tools_of(body: Body, package: str, module: str) -> Iterator[str]:
    """The problems of a request's tools, by the type that a module defines."""
    for position, tool in enumerate(body.get("tools", ())):
        for problem in checker(package, module, tag="type")(tool):
            yield f"{package}: tools[{position}]: {problem}"


def without_additions(message: Any, model: str | None) -> Any:
    """The message without fields that the types do not have, but the model's provider takes.

    OpenAI: `annotations`, which its own messages have. DeepSeek, Kimi, vLLM and OpenRouter:
    reasoning. Gemini: `extra_content`, the thought signature. All: the `name` of a tool.
    OpenRouter, for Claude, Gemini and Qwen: `cache_control`.
    """
    if not isinstance(message, dict):
        return message
    if isinstance(message.get("content"), list) and re.search("claude|gemini|qwen", model or ""):
        content = [
            {name: value for name, value in part.items() if name != "cache_control"}
            for part in message["content"]
        ]
        message = {**message, "content": content}
    if message.get("role") == "tool":
        return {name: value for name, value in message.items() if name != "name"}
    if message.get("role") != "assistant":
        return message
    additions = {"reasoning_content", "reasoning", "reasoning_details"}
    if is_openai(model):
        additions = {"annotations"}
    elif model is None:
        additions.add("annotations")
    message = {name: value for name, value in message.items() if name not in additions}
    if isinstance(message.get("tool_calls"), list) and not is_openai(model):
        message["tool_calls"] = [
            {name: value for name, value in call.items() if name != "extra_content"}
            for call in message["tool_calls"]
        ]
    return message


def mistral(body: Body, model: str | None) -> Iterator[str]:
    """The request validator of `mistral-common`.

    For a Mistral model it sees the messages as they are, and has the rules of tokenizer v11, the
    strictest about ids. For other models it sees only calls and results: Mistral alone has rules
    for the positions of system messages, and does not take every kind of content.
    """
    from mistral_common.protocol.instruct.converters import convert_openai_messages
    from mistral_common.protocol.instruct.validator import ValidationMode, get_validator
    from mistral_common.tokens.tokenizers.base import TokenizerVersion

    messages = [with_plain_thinking(each) for each in body["messages"]]
    version, mode = TokenizerVersion.v11, ValidationMode.serving
    if not is_mistral(model):
        messages = [
            bare(each) for each in messages if each["role"] in ("user", "assistant", "tool")
        ]
        version, mode = TokenizerVersion.v13, ValidationMode.agnostic
        if not messages:
            return
    try:
        get_validator(version, mode).validate_messages(convert_openai_messages(messages))
    except Exception as error:  # pydantic's errors, the package's own, and ValueError
        yield f"mistral-common: {in_one_line(error)}"


def with_plain_thinking(message: Body) -> Body:
    """The message as `mistral-common` reads it. The API and the AI SDK's package have a list of
    texts in `thinking`, where it wants a text."""
    if not isinstance(message.get("content"), list):
        return message
    parts = []
    for part in message["content"]:
        if part.get("type") == "thinking" and isinstance(part["thinking"], list):
            text = "".join(each["text"] for each in part["thinking"])
            part = {**part, "thinking": text}
        parts.append(part)
    return {**message, "content": parts}


def bare(message: Body) -> Body:
    """The message with its calls or the id that it answers, and nothing else of its own."""
    kept: Body = {name: message[name] for name in ("role", "tool_call_id") if name in message}
    function = {"name": "f", "arguments": "{}"}
    calls = [{"id": call["id"], "function": function} for call in message.get("tool_calls") or ()]
    return {**kept, "content": "text", **({"tool_calls": calls} if calls else {})}


def openai_responses(body: Body, model: str | None) -> Iterator[str]:
    """The types of `openai`, then the input clean-up of `openai-agents`, which must keep all."""
    check = checker("openai", "types.responses.response_input_item_param", tag="type")
    yield from tools_of(body, "openai", "types.responses.tool_param")
    given: list[Any] = body["input"]
    for position, item in enumerate(given):
        for problem in check(item):
            yield f"openai: input[{position}]: {problem}"
    items = import_module("agents.run_internal.items")
    cleaned = items.drop_orphan_function_calls(
        items.normalize_input_items_for_api(given),
        output_pruning_indexes=set(range(len(given))),
    )
    if cleaned != given:
        gone = [position for position, item in enumerate(given) if item not in cleaned]
        yield f"openai-agents: its clean-up drops or changes input items {gone}"
    if items.deduplicate_input_items_preferring_latest(given) != given:
        yield "openai-agents: its clean-up takes input items for duplicates"


def anthropic_messages(body: Body, model: str | None) -> Iterator[str]:
    """The types of `anthropic`."""
    check = checker("anthropic", "types.message_param", tag="role")
    for position, message in enumerate(body["messages"]):
        for problem in check(message):
            yield f"anthropic: messages[{position}]: {problem}"
    yield from tools_of(body, "anthropic", "types.tool_union_param")
    check = checker("anthropic", "types.text_block_param", tag=None)
    system = body.get("system", [])
    for position, block in enumerate([] if isinstance(system, str) else system):
        for problem in check(block):
            yield f"anthropic: system[{position}]: {problem}"


def gemini(body: Body, model: str | None) -> Iterator[str]:
    """The types of `google-genai`, its translation into a request, and its chat."""
    from google.genai.chats import Chat

    for position, tool in enumerate(body.get("tools", ())):
        try:
            import_module("google.genai.types").Tool.model_validate(tool)
        except ValueError as error:
            yield f"google-genai: tools[{position}]: {in_one_line(error)}"
    contents = []
    system = body.get("system_instruction")
    if isinstance(system, dict):
        yield from (f"google-genai: system_instruction: {each}" for each in content(system)[1])
    for position, given in enumerate(body["contents"]):
        translated, problems = content(given)
        contents.append(translated)
        yield from (f"google-genai: contents[{position}]: {each}" for each in problems)
    if None in contents:
        return
    try:
        unused: Any = None
        chat = Chat(modules=unused, model=model or "gemini", history=contents)
    except ValueError as error:
        yield f"google-genai: {error}"
        return
    kept = chat.get_history(curated=True)
    if len(kept) != len(contents):
        gone = [position for position, each in enumerate(contents) if each not in kept]
        yield f"google-genai: its chat drops contents {gone}"


def content(given: Any) -> tuple[Any, list[str]]:
    """The SDK's `Content`, or None if the value is not valid, and the list of problems."""
    return content_of_json(json.dumps(given))


@functools.lru_cache(maxsize=20_000)
def content_of_json(text: str) -> tuple[Any, list[str]]:
    from google.genai import models, types
    from pydantic import ValidationError

    try:
        found = types.Content.model_validate(json.loads(text))
    except ValidationError as error:
        errors = error.errors(include_url=False)[:5]
        return None, [f"{'.'.join(map(str, each['loc']))}: {each['msg']}" for each in errors]
    try:
        models._Content_to_mldev(found)
    except ValueError as error:
        return found, [str(error)]
    return found, []


def bedrock(body: Body, model: str | None) -> Iterator[str]:
    """The validator and the serializer of `botocore`, for the window as our client gives it to
    boto3. What they send must be the window again."""
    operation = converse()
    asked = {"modelId": model or "model", **with_bytes(body, "bedrock")}
    report = import_module("botocore.validate").ParamValidator()
    report = report.validate(asked, operation.input_shape)
    if report.has_errors():
        yield f"botocore: {in_one_line(report.generate_report())}"
        return
    yield from (f"botocore: {each}" for each in limits_of_strings(asked, operation.input_shape))
    serializer = import_module("botocore.serialize").create_serializer("rest-json")
    sent = serializer.serialize_to_request(asked, operation)["body"]
    if json.loads(sent.replace(b"+", b"-").replace(b"/", b"_")) != json.loads(
        json.dumps(body).replace("+", "-").replace("/", "_")
    ):
        yield "botocore: it sends something else"


@functools.cache
def converse() -> Any:
    session = import_module("botocore.session").get_session()
    return session.get_service_model("bedrock-runtime").operation_model("Converse")


def limits_of_strings(value: Any, shape: Any) -> Iterator[str]:
    """The enums, patterns and maximums in botocore's model. It leaves them to the service."""
    if shape.type_name == "structure" and not shape.is_document_type:
        for name, each in value.items():
            if name != "modelId":
                yield from limits_of_strings(each, shape.members[name])
    elif shape.type_name == "list":
        for each in value:
            yield from limits_of_strings(each, shape.member)
    elif shape.type_name == "string":
        limits = shape.metadata
        is_named = value in limits.get("enum", [value])
        is_short = len(value) <= limits.get("max", len(value))
        if not (is_named and is_short and re.fullmatch(limits.get("pattern", "(?s).*"), value)):
            yield f"{value!r} is no {shape.name}"


def langchain(body: Body, model: str | None) -> Iterator[str]:
    """`messages_from_dict`, and the translation into LangChain's standard content blocks."""
    from langchain_core.messages import messages_from_dict

    try:
        messages = messages_from_dict(body["messages"])
        for message in messages:
            message.content_blocks  # noqa: B018 - a property that translates
    except Exception as error:  # ValidationError, ValueError, KeyError, TypeError
        yield f"langchain-core: {type(error).__name__}: {in_one_line(error)}"


def in_one_line(error: Exception | str) -> str:
    return " ".join(str(error).split())[:200]


def mistral_request(body: Body, model: str | None) -> Iterator[str]:
    """A request of the AI SDK's package for Mistral. Mistral's API takes documents, and thinking as
    a list of texts, which `mistral-common` does not know."""
    yield from mistral({"messages": [known_to_common(each) for each in body["messages"]]}, model)


def known_to_common(message: Body) -> Body:
    if not isinstance(message["content"], list):
        return message
    content = []
    for chunk in message["content"]:
        if chunk["type"] == "thinking":
            chunk = {**chunk, "thinking": "".join(each["text"] for each in chunk["thinking"])}
        elif chunk["type"] == "document_url":
            chunk = {"type": "text", "text": chunk["document_url"]}
        content.append(chunk)
    return {**message, "content": content}


VALIDATORS: dict[str, Validator] = {
    "openai": openai_chat,
    "openai-responses": openai_responses,
    "anthropic": anthropic_messages,
    "gemini": gemini,
    "bedrock": bedrock,
    "langchain": langchain,
    "mistral": mistral_request,
}


if __name__ == "__main__":
    main()
