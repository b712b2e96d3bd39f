"""The tokens of one call of the model: as its server reports them, or else an estimate."""

from typing import NamedTuple

import msgspec

from context_gateway.protocol.answers import Answer, first_choice
from context_gateway.protocol.errors import Json
from context_windows import read_usage

BYTES_PER_TOKEN = 4
"""A rule of thumb for English text in UTF-8."""
LINE_BYTES_MAX = 16 << 10
"""A longer line of a stream is no chunk with only a usage."""

_TEXTS = ("content", "refusal", "reasoning_content", "reasoning")


class Bill(NamedTuple):
    """What one call has cost."""

    usage: Json
    """In the shape of Chat Completions."""
    model: str
    left_out_tokens: int
    """By how much the window was shorter than its history."""
    is_estimate: bool


def bill_for(answer: Answer, model: str, window_tokens: int, left_out_tokens: int) -> Bill:
    """No usage comes if the caller leaves early, or if the server reports none."""
    if answer.usage and any(read_usage(answer.usage)):
        return Bill(answer.usage, model, left_out_tokens, False)
    message = answer.message()
    texts = [text for name in _TEXTS if isinstance(text := message.get(name), str)]
    texts += [text for call in answer.calls for text in (call.name, *call.arguments)]
    output_tokens = estimated_tokens(sum(len(text.encode()) for text in texts))
    usage = {"prompt_tokens": window_tokens, "completion_tokens": output_tokens}
    return Bill(usage, model, left_out_tokens, True)


def estimated_tokens(size_bytes: int) -> int:
    """For a text that was not counted."""
    return -(-size_bytes // BYTES_PER_TOKEN)


class UsageFilter:
    """Takes out of a stream of Chat Completions what `stream_options.include_usage` has added.

    That is a last chunk with the usage, and `"usage": null` in all others (OpenAI's reference of
    `stream_options`). The last chunk has no choices, on which many apps would fail.
    """

    def __init__(self) -> None:
        self._unfinished = b""
        self._follows_usage = False

    def feed(self, data: bytes) -> bytes:
        """The bytes for the caller. The beginning of a line waits for its end."""
        *lines, self._unfinished = (self._unfinished + data).split(b"\n")
        kept = b"".join([self._filtered(line + b"\n") for line in lines])
        return kept + self.finish() if len(self._unfinished) > LINE_BYTES_MAX else kept

    def finish(self) -> bytes:
        """The bytes that still wait."""
        rest, self._unfinished = self._unfinished, b""
        return self._filtered(rest)

    def _filtered(self, line: bytes) -> bytes:
        follows_usage, self._follows_usage = self._follows_usage, False
        if follows_usage and line.isspace():  # The empty line that ends its event.
            return b""
        if not (line.startswith(b"data:") and b'"usage"' in line):
            return line
        # Inside a JSON string, these quotes would be escaped.
        for null in (b',"usage":null', b', "usage": null'):
            if null in line:
                return line.replace(null, b"")
        self._follows_usage = _has_only_usage(line[5:])
        return b"" if self._follows_usage else line


def _has_only_usage(json: bytes) -> bool:
    try:
        chunk = msgspec.json.decode(json, type=Json)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError):
        return False
    choice = first_choice(chunk)
    delta = choice.get("delta")  # LiteLLM sends a choice with an empty one.
    says_more = choice.get("finish_reason") or (isinstance(delta, dict) and any(delta.values()))
    choice_count = len(chunk.get("choices") or ())
    has_other_choices = choice_count > 1 if choice else choice_count > 0
    return bool(chunk.get("usage")) and not (says_more or has_other_choices or chunk.get("error"))
