"""Finds the responses of models that other projects have recorded, as they were on the wire.

It reads the cassettes that `bench/windows/recordings.py` reads, and the fixtures of vercel/ai.
"""

import gzip
import json
import re
import struct
import zlib
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import yaml  # type: ignore[import-untyped]

from recordings import FORMATS, PROVIDERS, Json, read_cassette

_BY_FIRST_FIELD = {
    "choices": "openai",
    "candidates": "gemini",
    "messageStart": "bedrock",
    "contentBlockStart": "bedrock",
    "contentBlockDelta": "bedrock",
    "stopReason": "bedrock",
    "stop_reason": "anthropic",
}
_BY_FIRST_TYPE = {
    "message_start": "anthropic",
    "response.created": "openai-responses",
    "response": "openai-responses",
}
_LAST_EVENTS = "message_stop", "response.completed", "response.incomplete"
_SAME_PROVIDER = {"gemini": "google", "amazon-bedrock": "bedrock", "api.x.ai": "xai"}


@dataclass(frozen=True, slots=True)
class Recording:
    """One response with the status 200."""

    name: str
    provider: str
    format: str
    model: str
    is_streamed: bool
    events: list[Json]
    """The chunks of a stream, or the whole response alone."""
    body: bytes

    @property
    def media_type(self) -> str:
        if not self.is_streamed:
            return "application/json"
        is_aws = self.format == "bedrock"
        return "application/vnd.amazon.eventstream" if is_aws else "text/event-stream"


def find_recordings(folder: Path) -> Iterator[Recording]:
    for path in sorted(folder.rglob("*")):
        name = f"{folder.name}/{path.relative_to(folder)}"
        if re.search("cassettes|_vcr", str(path.parent)) and path.suffix in (".yaml", ".yml"):
            yield from _in_cassette(name, path)
        elif path.parent.name == "__fixtures__" and path.name.endswith((".json", ".chunks.txt")):
            yield from _in_fixture(name, path)


def _in_cassette(name: str, path: Path) -> Iterator[Recording]:
    try:
        interactions = list(read_cassette(path))
    except yaml.YAMLError, KeyError:
        print(f"{name} is no cassette of a known kind.")
        return
    for index, recorded in enumerate(interactions):
        url = urlsplit(recorded.url)
        # Google's older SDKs ask for numbers in place of names, which the present SDK never gets.
        if "enum-encoding=int" in unquote(url.query):
            continue
        for pattern, format in FORMATS.items():
            match = re.search(pattern, url.path)
            if not match or recorded.status != 200 or recorded.method.upper() != "POST":
                continue
            body = _as_bytes(recorded.response)
            is_streamed = not body.lstrip().startswith((b"{", b"["))
            events = _events(format, body) if is_streamed else [json.loads(body)]
            if not events or not isinstance(events[0], dict):
                continue
            request = recorded.request if isinstance(recorded.request, dict) else {}
            model = unquote(match.groupdict().get("model") or request.get("model") or "")
            if "models" in request:  # OpenRouter has chosen among several.
                model = events[0].get("model") or model
            provider = _provider(url.hostname or "")
            yield Recording(f"{name}#{index}", provider, format, model, is_streamed, events, body)


def _as_bytes(body: Any) -> bytes:
    if isinstance(body, bytes):
        return gzip.decompress(body) if body.startswith(b"\x1f\x8b") else body
    return (body if isinstance(body, str) else json.dumps(body)).encode(errors="surrogatepass")


def _provider(host: str) -> str:
    name = next((each for each in PROVIDERS if each in host), host)
    return _SAME_PROVIDER.get(name, name)


def _events(format: str, stream: bytes) -> list[Json]:
    if format == "bedrock":
        return list(_aws_events(stream))
    lines = (line[5:].strip() for line in stream.splitlines() if line.startswith(b"data:"))
    events = []
    for line in lines:
        with suppress(ValueError):  # `[DONE]` is no JSON.
            events.append(json.loads(line))
    return events


def _aws_events(stream: bytes) -> Iterator[Json]:
    while len(stream) > 16:
        frame_bytes, header_bytes = struct.unpack_from(">II", stream)
        headers = stream[12 : 12 + header_bytes]
        kind = re.search(rb"(?s):(?:event|exception)-type\x07..(\w+)", headers)
        if kind is None:
            return
        yield {kind[1].decode(): json.loads(stream[12 + header_bytes : frame_bytes - 4])}
        stream = stream[frame_bytes:]


def _in_fixture(name: str, path: Path) -> Iterator[Recording]:
    """A fixture has only JSON, so its shape gives the format, and the framing is added here."""
    is_streamed = path.suffix == ".txt"
    texts = path.read_text().splitlines() if is_streamed else [path.read_text()]
    try:
        events = [json.loads(text) for text in texts if text.strip()]
    except ValueError:
        return
    first = events[0] if events and isinstance(events[0], dict) else {}
    format = next((format for field, format in _BY_FIRST_FIELD.items() if field in first), None)
    format = format or _BY_FIRST_TYPE.get(first.get("type") or first.get("object") or "")
    if format is None or first.get("object") == "text_completion":
        return
    provider = _provider(path.parts[path.parts.index("packages") + 1])
    holder = first.get("message") or first.get("response") or first
    model = holder.get("model") or holder.get("modelVersion") or "recorded"
    for index, part in enumerate(_responses(events)):
        body = b"".join(_frame(format, each) for each in part) if is_streamed else _as_bytes(first)
        yield Recording(f"{name}#{index}", provider, format, model, is_streamed, part, body)


def _responses(events: list[Json]) -> Iterator[list[Json]]:
    """Split a fixture that has the streams of several steps."""
    start = 0
    for end, event in enumerate(events, 1):
        if event.get("type") in _LAST_EVENTS or end == len(events):
            yield events[start:end]
            start = end


def _frame(format: str, event: Json) -> bytes:
    if format != "bedrock":
        label = f"event: {event['type']}\n" if format == "anthropic" else ""
        return f"{label}data: {json.dumps(event)}\n\n".encode()
    ((kind, payload),) = event.items()
    headers = b""
    for name, value in (b":event-type", kind.encode()), (b":message-type", b"event"):
        headers += struct.pack(">B", len(name)) + name + struct.pack(">BH", 7, len(value)) + value
    data = json.dumps(payload).encode()
    prelude = struct.pack(">II", 16 + len(headers) + len(data), len(headers))
    frame = prelude + struct.pack(">I", zlib.crc32(prelude)) + headers + data
    return frame + struct.pack(">I", zlib.crc32(frame))
