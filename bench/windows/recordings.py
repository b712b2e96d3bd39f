"""Reads the requests and answers that other projects have recorded.

    for exchange in read_exchanges(Path("pydantic-ai")):
        print(exchange.provider, exchange.model, exchange.usage)

Their tests keep real traffic as cassettes: those of Python's VCR (pydantic/pydantic-ai), of Ruby's
VCR (crmne/ruby_llm) and of httpmock (0xPlaygrounds/rig). Streamed answers of Chat Completions and
of Anthropic are assembled by the SDKs' own stream helpers, from `build/validators`.
"""

import json
import re
import struct
import sys
import warnings
from base64 import b64decode
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import unquote, urlsplit

import yaml  # type: ignore[import-untyped]

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))

from formats.validators import installation

Json = dict[str, Any]

HOW_TO_GET = (
    'Give checkouts of GitHub repositories as DATA="PATH …". The figures in the docs are from'
    " pydantic/pydantic-ai at commit 4fda38988, 0xPlaygrounds/rig at b75850e89 and crmne/ruby_llm"
    " at fb5a49bf0."
)


@dataclass(frozen=True, slots=True)
class Exchange:
    """One request to a model, and its response."""

    name: str
    """The cassette's path from the given folder on, and the index of the interaction in it."""
    provider: str
    """A short name of the host, such as `openai` or `groq`."""
    format: str
    """openai, openai-responses, anthropic, gemini or bedrock."""
    model: str
    request: Json
    """The whole body."""
    status: int
    is_streamed: bool
    answer: list[Json]
    """The messages that an app appends. Empty if the request failed."""
    usage: Json
    """In the provider's own shape. Empty if it reported none."""

    @property
    def is_accepted(self) -> bool:
        return self.status == 200

    @property
    def messages(self) -> list[Json]:
        """The request's messages, without `system`."""
        name = {"openai-responses": "input", "gemini": "contents"}.get(self.format, "messages")
        given = self.request.get(name) or []
        return [{"role": "user", "content": given}] if isinstance(given, str) else given

    @property
    def system(self) -> Any:
        """The system prompt as the request has it outside its messages, or None."""
        name = {"openai-responses": "instructions", "gemini": "systemInstruction"}
        return self.request.get(name.get(self.format, "system")) or None

    @property
    def tools(self) -> list[Json]:
        """The definitions of the tools, in the provider's own shape."""
        holder = self.request.get("toolConfig", {}) if self.format == "bedrock" else self.request
        return holder.get("tools") or []


def read_exchanges(folder: Path) -> Iterator[Exchange]:
    """The calls of models in all cassettes below the folder. Exits if there is no cassette."""
    paths = sorted(path for path in folder.rglob("*.y*ml") if "cassettes" in str(path.parent))
    paths += sorted(folder.rglob("__inline_snapshot__/**/*.json"))  # as Anthropic's SDK has them
    if not paths:
        sys.exit(f"{folder} has no cassettes. {HOW_TO_GET}")
    installation.install()
    sys.path.append(str(installation.PACKAGES))
    for path in paths:
        for index, recorded in enumerate(read_cassette(path)):
            if exchange := _exchange(f"{folder.name}/{path.relative_to(folder)}#{index}", recorded):
                yield exchange


class Recorded(NamedTuple):
    """An interaction in a cassette. A body is decoded JSON, a text or bytes."""

    method: str
    url: str
    request: Any
    status: int
    response: Any


class _Loader(yaml.CSafeLoader):  # type: ignore[misc]
    """Also reads `!binary`, as Ruby writes bytes."""


_Loader.add_constructor("!binary", _Loader.construct_yaml_binary)


def read_cassette(path: Path) -> Iterator[Recorded]:
    if path.suffix == ".json":
        for each in json.loads(path.read_bytes()):
            request, response = each["request"], each["response"]
            status = response["status_code"]
            yield Recorded(
                request["method"], request["url"], request["body"], status, response["body"]
            )
        return
    for document in yaml.load_all(path.read_bytes(), _Loader):
        if not isinstance(document, dict):
            continue
        if "when" in document:  # httpmock has no host, so the provider's folder stands for it.
            when, then = document["when"], document["then"]
            url = f"//{path.parts[path.parts.index('cassettes') + 1]}{when['path']}"
            yield Recorded(when["method"], url, _body(when), then["status"], _body(then))
        for each in document.get("interactions") or document.get("http_interactions") or ():
            if "request" not in each:  # Calls over gRPC or a WebSocket have other fields.
                continue
            request, response = each["request"], each["response"]
            url = re.sub(r"^<(\w+)_API_BASE>", r"//\1", request["uri"])
            status = response["status"]["code"]
            yield Recorded(request["method"], url, _body(request), status, _body(response))


def _body(holder: Json) -> Any:
    body: Any = holder.get("parsed_body") or holder.get("body")
    if "parsed_body" not in holder and isinstance(body, dict):
        body = body.get("string")
    if holder.get("body_encoding") == "base64":
        body = b64decode(body)
    with suppress(ValueError, TypeError):  # A stream is no JSON.
        return json.loads(body)
    return body


FORMATS = {
    r"/chat/completions$": "openai",
    r"/responses$": "openai-responses",
    r"/v1/messages$": "anthropic",
    r"/models/(?P<model>[^/]+):(?:streamG|g)enerateContent$": "gemini",
    r"/model/(?P<model>[^/]+)/converse(?:-stream)?$": "bedrock",
}
"""By the end of the URL's path."""

PROVIDERS = (
    *("azure", "bedrock", "openrouter", "huggingface", "anthropic", "groq", "mistral", "deepseek"),
    *("cerebras", "snowflake", "ollama", "crusoe", "heroku", "google", "openai"),
)
"""The first that is part of a host's name stands for it."""


def _exchange(name: str, recorded: Recorded) -> Exchange | None:
    url, body, whole = urlsplit(recorded.url), recorded.request, recorded.response
    matches = ((re.search(pattern, url.path), format) for pattern, format in FORMATS.items())
    match, format = next(((match, format) for match, format in matches if match), (None, ""))
    # Two requests of pydantic-ai were cut off when they were recorded.
    if match is None or recorded.method.upper() != "POST" or not isinstance(body, dict):
        return None
    host, is_streamed = url.hostname or "", isinstance(whole, (str, bytes))
    answer: list[Json] = []
    usage: Json = {}
    if recorded.status == 200:
        if is_streamed:
            is_text = isinstance(whole, bytes) and format != "bedrock"
            whole = _ASSEMBLERS[format](whole.decode() if is_text else whole)
        answer, usage = _answer(format, whole), whole.get("usage") or whole.get("usageMetadata", {})
    return Exchange(
        name=name,
        provider=next((provider for provider in PROVIDERS if provider in host), host),
        format=format,
        model=unquote(match.groupdict().get("model") or body.get("model", "")),
        request=body,
        status=recorded.status,
        is_streamed=is_streamed,
        answer=answer,
        usage=usage,
    )


def _answer(format: str, whole: Json) -> list[Json]:
    if format == "openai":
        return [choice["message"] for choice in (whole.get("choices") or [])[:1]]
    if format == "openai-responses":
        return whole.get("output") or []
    if format == "anthropic":
        return [{"role": whole["role"], "content": whole["content"]}] if whole else []
    if format == "gemini":
        contents = (candidate.get("content", {}) for candidate in whole.get("candidates", [])[:1])
        return [content for content in contents if content.get("parts")]
    return [whole["output"]["message"]] if "output" in whole else []


def _events(stream: str) -> list[Json]:
    lines = (line[5:].strip() for line in re.split(r"\r?\n", stream) if line.startswith("data:"))
    return [json.loads(line) for line in lines if line.startswith("{")]


def _chat_stream(stream: str) -> Json:
    from openai.lib.streaming.chat import ChatCompletionStreamState
    from openai.types.chat import ChatCompletionChunk

    state = ChatCompletionStreamState()
    events = [event for event in _events(stream) if "choices" in event]
    with warnings.catch_warnings(action="ignore"):  # Other providers' chunks have other types.
        for event in events:
            for choice in event["choices"]:  # The helper raises on a list without indexes.
                choice.get("delta", {}).pop("annotations", None)
            state.handle_chunk(ChatCompletionChunk.construct(**event))
        whole: Json = state.current_completion_snapshot.to_dict() if events else {}
    reports = (event.get("usage") or event.get("x_groq", {}).get("usage") for event in events[::-1])
    return {**whole, "usage": next(filter(None, reports), {})}


def _responses_stream(stream: str) -> Json:
    return next((event["response"] for event in _events(stream)[::-1] if "response" in event), {})


def _anthropic_stream(stream: str) -> Json:
    import anthropic
    import httpx2

    stream = stream.replace("event: data\ndata: [DONE]\n", "")  # OpenRouter's, on which it raises
    response = httpx2.Response(200, text=stream, headers={"content-type": "text/event-stream"})
    http_client = httpx2.Client(transport=httpx2.MockTransport(lambda _: response))
    messages = anthropic.Anthropic(api_key="none", http_client=http_client).beta.messages
    with (
        warnings.catch_warnings(action="ignore"),
        messages.stream(model="recorded", max_tokens=1, messages=[]) as helper,
    ):
        whole: Json = helper.get_final_message().to_dict(mode="json")
    return whole


def _gemini_stream(stream: str) -> Json:
    events = _events(stream)
    parts = [part for event in events for one in _answer("gemini", event) for part in one["parts"]]
    last = events[-1] if events else {}
    return {**last, "candidates": [{"content": {"role": "model", "parts": parts}}]}


def _bedrock_stream(stream: bytes) -> Json:
    """Converse's events come in AWS's binary frames. Its SDK has no helper that joins them."""
    blocks: dict[int, Json] = {}
    usage: Json = {}
    while stream:
        frame_bytes, header_bytes = struct.unpack_from(">II", stream)
        event = json.loads(stream[12 + header_bytes : frame_bytes - 4])
        stream = stream[frame_bytes:]
        usage = event.get("usage", usage)
        if added := event.get("start") or event.get("delta"):
            _extend(blocks.setdefault(event["contentBlockIndex"], {}), added)
    for block in blocks.values():
        if "toolUse" in block:
            block["toolUse"]["input"] = json.loads(block["toolUse"].get("input") or "{}")
        if "redactedContent" not in block.get("reasoningContent", {"redactedContent": ""}):
            block["reasoningContent"] = {"reasoningText": block["reasoningContent"]}
    message = {"role": "assistant", "content": list(blocks.values())}
    return {"output": {"message": message}, "usage": usage}


def _extend(block: Json, added: Json) -> None:
    for name, value in added.items():
        if name not in block:
            block[name] = value
        elif isinstance(value, dict):
            _extend(block[name], value)
        elif isinstance(block[name], dict):  # The delta of a result is a list of its content.
            block[name].setdefault("content", []).extend(value)
        else:
            block[name] += value


_ASSEMBLERS: dict[str, Callable[[Any], Json]] = {
    "openai": _chat_stream,
    "openai-responses": _responses_stream,
    "anthropic": _anthropic_stream,
    "gemini": _gemini_stream,
    "bedrock": _bedrock_stream,
}
