"""Lists the routes that the gateway forwards unchanged, and reads the model name and token usage
from their requests and responses."""

import json
import re
from contextlib import suppress
from typing import Any

import msgspec

from context_gateway.protocol.errors import Json
from context_gateway.protocol.usage import CallUsage
from context_windows import Usage, read_usage

MESSAGES = "/v1/messages"
TEXT_ROUTES = (
    *(MESSAGES, "/v1/completions", "/v1/embeddings", "/v1/rerank", "/rerank"),
    *("/completion", "/completions", "/infill", "/embedding", "/embeddings"),  # llama-server
    *("/v1/reranking", "/reranking"),  # llama-server
    *("/v1/score", "/score", "/classify", "/pooling", "/v2/embed", "/v2/rerank"),  # vLLM
)
"""The routes on which a model reads text. If the server reports no usage, it is estimated."""
PASSTHROUGH_ROUTES = (
    *TEXT_ROUTES,
    *(f"{MESSAGES}/count_tokens", "/tokenize", "/detokenize", "/apply-template", "/v1/moderations"),
    *("/v1/audio/speech", "/v1/audio/transcriptions", "/v1/audio/translations"),
    *("/v1/images/generations", "/v1/images/edits", "/v1/images/variations"),
)
"""All paths to which a POST is passed through. None of them manages models, slots, adapters or
files. That excludes Ollama's `/api`, where any request can unload a model or resize its context."""

NAME_BYTES_MAX, USAGE_BYTES_MAX = 1_000, 2_000

_USAGE_FIELD = re.compile(rb'"(?:usage|timings)": ?\{')
"""Matches the start of an object with token counts. It cannot match inside a JSON string, where the
quotes would be escaped. llama-server's own routes have only `timings`."""
_UNCOUNTED_BLOCKS = ("thinking", "redacted_thinking", "image", "document")


class MessagesRequest(msgspec.Struct):
    """The fields of a request to Anthropic's Messages API that the model reads."""

    messages: list[Json]
    system: Any = None
    tools: Any = None


class _Named(msgspec.Struct):
    model: msgspec.Raw = msgspec.Raw(b'""')


def model_name(body: bytearray) -> str:
    """Return the `model` of a JSON body, without decoding the rest. Empty if there is none."""
    with suppress(msgspec.DecodeError, RecursionError, UnicodeDecodeError):
        if len(name := msgspec.json.decode(body, type=_Named).model) <= NAME_BYTES_MAX:
            return msgspec.json.decode(name, type=str)
    return ""


def surely_read(block: Any) -> Any:
    """Return an Anthropic message or block without its reasoning and media. A chat template may
    drop the former, and the size of the latter in tokens is only a guess."""
    match block:
        case {"content": list(blocks)}:
            kept = [each for each in blocks if not _is_uncounted(each)]
            return block | {"content": [surely_read(each) for each in kept] or ""}
    return block


def _is_uncounted(block: Any) -> bool:
    return isinstance(block, dict) and block.get("type") in _UNCOUNTED_BLOCKS


class UsageScanner:
    """Finds the token usage in the fragments of a response of any size, streamed or not.

    Later counts replace earlier ones. Anthropic's streams report the input first and the output
    last, and Ollama corrects its first figure at the end.
    """

    def __init__(self) -> None:
        self._usage = Usage(0, 0, 0, 0, 0)
        self._events = 0
        self._tail = b""

    def feed(self, data: bytes) -> None:
        text = self._tail + data
        self._events += text.count(b"data: {") - self._tail.count(b"data: {")
        self._tail = text[-len(b'"timings": ') :]
        for field in _USAGE_FIELD.finditer(text):
            value = text[field.end() - 1 : field.end() + USAGE_BYTES_MAX]
            try:
                self._note(json.JSONDecoder().raw_decode(value.decode(errors="replace"))[0])
            except ValueError, OverflowError, RecursionError:
                if len(value) < USAGE_BYTES_MAX:  # The object may end in the next fragment.
                    self._tail = text[field.start() :]

    def usage(self, model: str, guessed_input_tokens: int) -> CallUsage | None:
        """Return the reported usage. If the server has reported none, assume `guessed_input_tokens`
        and one token for each event of a stream, or return None if that guess is 0."""
        found = self._usage
        if not (found.input or guessed_input_tokens):
            return None
        usage = {
            "prompt_tokens": found.input or guessed_input_tokens,
            "completion_tokens": found.output or self._events,
            "prompt_tokens_details": {"cached_tokens": found.cache_read},
        }
        return CallUsage(
            usage, model, 0, not found.input or (self._events > 0 and not found.output)
        )

    def _note(self, counts: Json) -> None:
        match counts:
            case {"cache_n": cached, "prompt_n": computed, "predicted_n": output}:
                counts = {"input_tokens": computed, "cache_read_input_tokens": cached}
                counts["output_tokens"] = output
        new = read_usage(counts)
        with_input = new if new.input else self._usage
        self._usage = with_input._replace(output=new.output or self._usage.output)
