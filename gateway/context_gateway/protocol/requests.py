"""Parses the body of `POST /v1/responses`, and translates its options for Chat Completions."""

import json
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from context_gateway.protocol.errors import ApiError, Json, invalid, unsupported
from context_gateway.protocol.items import COMPACTION, REFERENCE, loaded_tools, parse_items
from context_gateway.protocol.tools import Tools, parse_choice, parse_tools

Truncation = Literal["auto", "disabled"]
Metadata = Annotated[dict[str, str], Meta(max_length=16)]

SETTING_BYTES_MAX = 2 << 20
"""The maximum size in bytes of a request apart from its messages, which mainly limits its tools and
instructions. It is about half a million tokens. Larger requests are rejected, because the gateway
holds several copies of this data in memory."""

USER_CHARS_MAX = 1_000
"""The longest user or session name that is stored as it is. A longer name is stored as its hash."""


class Named(msgspec.Struct):
    id: str


class Text(msgspec.Struct):
    format: Json | None = None
    verbosity: str | None = None


class Reasoning(msgspec.Struct):
    effort: str | None = None
    summary: str | None = None


class Sampling(msgspec.Struct, omit_defaults=True):
    """Sampling options that are passed to the model server unchanged. Only `temperature` and
    `top_p` are arguments of OpenAI's SDK; clients send the remaining options through its
    `extra_body`."""

    temperature: float | None = None
    top_p: float | None = None
    presence_penalty: float | None = None
    frequency_penalty: float | None = None
    repetition_penalty: float | None = None
    top_k: int | None = None
    min_p: float | None = None
    seed: int | None = None
    stop: str | list[str] | None = None
    chat_template_kwargs: Json | None = None


class Body(Sampling):
    """The JSON body of `POST /v1/responses`. Fields that are not declared here are ignored."""

    model: Annotated[str, Meta(min_length=1, max_length=200)] | None = None
    input: str | list[Any] | None = None
    instructions: str | None = None
    previous_response_id: str | None = None
    conversation: str | Named | None = None
    tools: list[Json] | None = None
    tool_choice: Literal["auto", "none", "required"] | Json | None = None
    parallel_tool_calls: bool | None = None
    stream: bool | None = None
    store: bool | None = None
    truncation: Truncation | None = None
    max_output_tokens: Annotated[int, Meta(ge=1)] | None = None
    top_logprobs: Annotated[int, Meta(ge=0, le=20)] | None = None
    include: list[str] | None = None
    text: Text | None = None
    reasoning: Reasoning | None = None
    metadata: Metadata | None = None
    user: str | int | None = None
    safety_identifier: str | int | None = None
    prompt_cache_key: str | None = None
    background: bool | None = None
    prompt: Json | None = None


@dataclass(frozen=True, slots=True)
class Request:
    """A validated Responses API request."""

    body: Body
    model: str
    items: list[Json]
    tools: Tools
    tool_choice: str | Json
    conversation: str | None
    truncation: Truncation
    loads_tools: bool = False

    @property
    def is_stored(self) -> bool:
        return self.body.store is not False

    @property
    def names_stored(self) -> bool:
        """Whether the request refers to stored data, such as a conversation or a previous response,
        instead of containing its whole history."""
        is_named = any(item["type"] in (REFERENCE, COMPACTION) for item in self.items)
        return is_named or bool(self.conversation or self.body.previous_response_id)

    @property
    def user(self) -> str | None:
        given = self.body.user, (self.body.metadata or {}).get("user"), self.body.safety_identifier
        return next(filter(None, map(as_name, given)), None)

    @property
    def is_private(self) -> bool:
        """Whether the request asks to exclude its chat from searches of past chats, by setting the
        metadata `"memory": "false"`."""
        return (self.body.metadata or {}).get("memory") == "false"

    def with_loaded(self, loaded: list[Any]) -> Request:
        """Return a copy of the request with the tool definitions in `loaded` added to its tools.
        These are tools found in the chat itself, for example in the result of a tool search. Raises
        `ApiError` for an invalid tool."""
        choice, tools = _parse_tools(self.body, loaded)
        return replace(self, tools=tools, tool_choice=choice, loads_tools=bool(loaded))

    def chat_metadata(self) -> Json:
        """Return the metadata for a stored chat that this request creates, including the user."""
        given = {
            name: value for name, value in (self.body.metadata or {}).items() if name != "user"
        }
        return given | ({"user": self.user} if self.user else {})

    def settings(self) -> Body:
        """Return the request fields that stay the same throughout a chat: everything except
        `input`, `instructions`, `stream` and `max_output_tokens`."""
        return msgspec.structs.replace(
            self.body, input=None, instructions=None, stream=None, max_output_tokens=None
        )

    def options(self, *, has_tools: bool) -> Json:
        """Translate the request's options into Chat Completions fields. The messages, the tools and
        the output token limit are not included."""
        body = self.body
        options: Json = msgspec.to_builtins(msgspec.convert(body, Sampling, from_attributes=True))
        if has_tools and self.tool_choice != "auto":
            options["tool_choice"] = self.tool_choice
        if has_tools and body.parallel_tool_calls is not None:
            options["parallel_tool_calls"] = body.parallel_tool_calls
        if body.reasoning and body.reasoning.effort:
            options["reasoning_effort"] = body.reasoning.effort
        if body.top_logprobs or "message.output_text.logprobs" in (body.include or ()):
            options |= {"logprobs": True, "top_logprobs": body.top_logprobs or 0}
        shape = dict((body.text and body.text.format) or {})
        if (kind := shape.pop("type", "text")) != "text":
            options["response_format"] = {"type": kind} | ({"json_schema": shape} if shape else {})
        return {**options, "model": self.model}

    def echo(self) -> Json:
        """Return the fields that a response repeats from its request, with OpenAI's defaults."""
        body, text = self.body, self.body.text or Text()
        function = {"description": None, "parameters": None, "strict": False}
        return {
            "model": self.model,
            "instructions": body.instructions,
            "previous_response_id": body.previous_response_id,
            **({"conversation": {"id": self.conversation}} if self.conversation else {}),
            "tools": [
                {**function, **tool} if tool.get("type") == "function" else tool
                for tool in body.tools or ()
            ],
            "tool_choice": body.tool_choice or "auto",
            "parallel_tool_calls": body.parallel_tool_calls is not False,
            "truncation": self.truncation,
            "text": {
                "format": text.format or {"type": "text"},
                "verbosity": text.verbosity or "medium",
            },
            "reasoning": msgspec.to_builtins(body.reasoning or Reasoning()),
            "temperature": 1.0 if body.temperature is None else body.temperature,
            "top_p": 1.0 if body.top_p is None else body.top_p,
            "presence_penalty": body.presence_penalty or 0.0,
            "frequency_penalty": body.frequency_penalty or 0.0,
            "top_logprobs": body.top_logprobs or 0,
            "max_output_tokens": body.max_output_tokens,
            "max_tool_calls": None,
            "store": self.is_stored,
            "background": False,
            "service_tier": "default",
            "metadata": body.metadata or {},
            "safety_identifier": as_name(body.safety_identifier),
            "prompt_cache_key": body.prompt_cache_key,
        }


def decode[Shape](data: bytearray, shape: type[Shape]) -> Shape:
    """Decode a JSON request body as the type `shape`. Raises `ApiError` if the body is invalid."""
    try:
        try:
            return msgspec.json.decode(data or b"{}", type=shape)
        except msgspec.DecodeError as error:
            if isinstance(error, msgspec.ValidationError) or b"\\ud" not in data:
                raise
            # JavaScript apps may truncate text in the middle of an emoji. The lone surrogate then
            # stays in their history, so replace it instead of rejecting every later request.
            text = json.dumps(json.loads(data), ensure_ascii=False)
            mended = text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
            return msgspec.json.decode(mended, type=shape)
    except msgspec.ValidationError as error:
        text, _, path = str(error).partition(" - at `$.")
        param = path.rstrip("`") or None
        raise invalid(f"{param or 'The body'} is invalid: {text}.", param) from None
    except (msgspec.DecodeError, RecursionError, ValueError) as error:
        raise invalid(f"The body must be a JSON object in UTF-8: {error}.") from None


def parse_request(data: bytearray, truncation: Truncation) -> Request:
    """Parse and validate a Responses API request. `truncation` is the default for a request that
    does not set it. Raises `ApiError`."""
    body = decode(data, Body)
    if body.background:
        raise unsupported(
            "background responses", "Wait for the response, or stream it.", "background"
        )
    if body.prompt:
        raise unsupported("prompt templates", "Send the text as instructions.", "prompt")
    if body.model is None:
        raise invalid("model is required. GET /v1/models lists the names.", "model")
    conversation = (
        body.conversation.id if isinstance(body.conversation, Named) else body.conversation
    )
    if conversation and body.previous_response_id:
        raise invalid("Give either conversation or previous_response_id.", "conversation")
    items = parse_items(body.input, "input")
    if not (items or conversation or body.previous_response_id):
        raise invalid("input is required: a text, or a list of items.", "input")
    choice, tools = _parse_tools(body, loaded_tools(items))
    truncation = body.truncation or truncation
    return Request(body, body.model, items, tools, choice, conversation or None, truncation)


def as_name(given: object) -> str | None:
    """Convert a user or session identifier of any JSON type to a string, or to None if it is null
    or empty. A very long identifier is replaced by its hash."""
    # Different values give different strings, except that 42 and "42" are equal, as in the store.
    if given is None or given == "":
        return None
    if isinstance(given, str):  # A header may contain bytes that are not valid UTF-8.
        name = given.encode(errors="backslashreplace").decode()
    else:
        name = msgspec.json.encode(given, order="sorted").decode()
    return name if len(name) <= USER_CHARS_MAX else sha256(name.encode()).hexdigest()


def check_setting_size(value: object) -> None:
    """Raise `ApiError` if tools or other settings take more than `SETTING_BYTES_MAX` as JSON."""
    if len(msgspec.json.encode(value)) > SETTING_BYTES_MAX:
        text = f"Tools and instructions may have {SETTING_BYTES_MAX:,} bytes. Send fewer tools."
        raise ApiError(413, "request_too_large", text, "tools")


def _parse_tools(body: Body, loaded: list[Any]) -> tuple[str | Json, Tools]:
    check_setting_size([msgspec.structs.replace(body, input=None), loaded])
    return parse_choice(body.tool_choice or "auto", parse_tools(body.tools or (), loaded))
