"""Determines the token usage of a model call, from the server's report or else by estimate."""

from typing import NamedTuple

import msgspec

from context_gateway.protocol.answers import Answer, first_choice
from context_gateway.protocol.errors import Json
from context_gateway.protocol.event_streams import LineBuffer, event_data
from context_windows import read_usage

BYTES_PER_TOKEN = 4
"""The bytes per token that estimates assume: a rule of thumb for English text in UTF-8."""
LINE_BYTES_MAX = 16 << 10
"""The maximum number of bytes of an incomplete stream line that `UsageFilter` holds back. A longer
line cannot be the usage chunk that the filter removes, so it is passed on at once."""

_TEXTS = ("content", "refusal", "reasoning_content", "reasoning")


class CallUsage(NamedTuple):
    """The token usage of one model call."""

    counts: Json
    """The token counts, in the format of the `usage` field of Chat Completions."""
    model: str
    left_out_tokens: int
    """The number of tokens saved by sending the window instead of the whole history."""
    is_estimate: bool


def usage_for(answer: Answer, model: str, window_tokens: int, left_out_tokens: int) -> CallUsage:
    """Return the usage that the model server reported for `answer`, or else an estimate. An
    estimate is needed if the caller disconnected early, or if the server reports no usage."""
    if answer.usage and any(read_usage(answer.usage)):
        return CallUsage(answer.usage, model, left_out_tokens, False)
    texts = [answer.text(name) for name in _TEXTS]
    texts += [text for call in answer.calls for text in (call.name, *call.arguments)]
    output_tokens = estimated_tokens(sum(len(text.encode()) for text in texts))
    usage = {"prompt_tokens": window_tokens, "completion_tokens": output_tokens}
    return CallUsage(usage, model, left_out_tokens, True)


def estimated_tokens(size_bytes: int) -> int:
    """Estimate the number of tokens in a text from its size in bytes, rounding up."""
    return -(-size_bytes // BYTES_PER_TOKEN)


class UsageFilter:
    """Removes token usage data from a Chat Completions stream, for an app that did not ask for it.

    The gateway requests the usage for its own accounting, with `stream_options.include_usage`. The
    server then sends an extra chunk with an empty `choices` list, which would break many apps. This
    filter removes that chunk, and `"usage": null` from all other chunks.
    """

    def __init__(self) -> None:
        self._buffer = LineBuffer()
        self._follows_usage = False

    def feed(self, data: bytes) -> bytes:
        """Filter the next bytes of the stream, and return the bytes to send to the app. An
        incomplete line is buffered until its end arrives."""
        kept = b"".join([self._filtered(line + b"\n") for line in self._buffer.feed(data)])
        return kept + self.finish() if len(self._buffer.rest) > LINE_BYTES_MAX else kept

    def finish(self) -> bytes:
        """Flush the buffered incomplete line, and return the bytes to send to the app."""
        rest, self._buffer = bytes(self._buffer.rest), LineBuffer()
        return self._filtered(rest)

    def _filtered(self, line: bytes) -> bytes:
        follows_usage, self._follows_usage = self._follows_usage, False
        if follows_usage and line.isspace():  # This empty line ends the removed usage event.
            return b""
        if b'"usage"' not in event_data(line):
            return line
        # These patterns cannot match inside a JSON string, where the quotes would be escaped.
        for null in (b',"usage":null', b', "usage": null'):
            if null in line:
                return line.replace(null, b"")
        self._follows_usage = _has_only_usage(event_data(line))
        return b"" if self._follows_usage else line


def _has_only_usage(json: bytes) -> bool:
    try:
        chunk = msgspec.json.decode(json, type=Json)
    except msgspec.DecodeError, RecursionError, UnicodeDecodeError:
        return False
    choice = first_choice(chunk)
    delta = choice.get("delta")  # LiteLLM's usage chunk has a choice with an empty delta.
    says_more = choice.get("finish_reason") or (isinstance(delta, dict) and any(delta.values()))
    choice_count = len(chunk.get("choices") or ())
    has_other_choices = choice_count > 1 if choice else choice_count > 0
    return bool(chunk.get("usage")) and not (says_more or has_other_choices or chunk.get("error"))
