"""A client that sends an HTTP server exactly what a test gives it.

The client does not normalise paths, and does not raise for error statuses. `raw` sends bytes
unchanged.
"""

import asyncio
import io
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import aiohttp
import msgspec
from yarl import URL

from context_node.http.server import HttpServer

RAW_TIMEOUT_S = 5.0
BYTES_SENT_AT_ONCE = 1 << 20
JSON = {"Content-Type": "application/json"}


@dataclass(frozen=True, slots=True)
class Response:
    """An HTTP response."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return msgspec.json.decode(self.body)

    @property
    def error(self) -> str:
        """The error code. Also checks the format of the error response."""
        problem = self.json
        assert set(problem) == {"error", "message", "details"}, problem
        assert self.headers["Content-Type"] == "application/json"
        assert problem["message"] and isinstance(problem["details"], dict)
        return str(problem["error"])

    @property
    def field(self) -> str:
        return str(self.json["details"].get("field"))


class Api:
    """A server and a client."""

    def __init__(self, server: HttpServer, session: aiohttp.ClientSession) -> None:
        self.server = server
        self.session = session

    async def call(
        self,
        method: str,
        path: str,
        body: Any = None,
        headers: Mapping[str, str] | None = None,
        *,
        data: bytes | None = None,
    ) -> Response:
        """Send a request with `body` as JSON, or with `data` unchanged."""
        sent = dict(headers or {})
        if body is not None:
            data = msgspec.json.encode(body)
            sent = {**JSON, **sent}
        url = URL(self.server.url + path, encoded=True)
        skip = ("Content-Type", "Accept-Encoding")
        payload = io.BytesIO(data) if data is not None and len(data) > BYTES_SENT_AT_ONCE else data
        async with self.session.request(
            method, url, data=payload, headers=sent, skip_auto_headers=skip
        ) as response:
            return Response(response.status, response.headers, await response.read())

    async def get(self, path: str, headers: Mapping[str, str] | None = None) -> Response:
        return await self.call("GET", path, headers=headers)

    async def append(self, context_id: str, text: str = "hello", **fields: Any) -> Response:
        message = {"role": "user", "parts": [{"type": "text", "text": text}]}
        return await self.call(
            "POST",
            f"/v1/contexts/{context_id}/messages?create=true",
            {"message": message, **fields},
        )

    async def raw(self, data: bytes, responses: int = 1) -> bytes:
        """Send bytes on a new connection. Returns the given number of complete responses, or all
        data until the server closes the connection."""
        reader, writer = await asyncio.open_connection(self.server.host, self.server.port)
        received = b""
        try:
            writer.write(data)
            async with asyncio.timeout(RAW_TIMEOUT_S):
                while not has_responses(received, responses):
                    chunk = await reader.read(65536)
                    if not chunk:
                        break
                    received += chunk
        finally:
            writer.close()
        return received

    async def send_and_close(self, data: bytes) -> None:
        """Send bytes on a new connection and close it at once."""
        _, writer = await asyncio.open_connection(self.server.host, self.server.port)
        writer.write(data)
        await writer.drain()
        writer.close()
        await writer.wait_closed()


def has_responses(received: bytes, responses: int) -> bool:
    """Whether these bytes have this number of complete final responses."""
    while responses:
        headers, separator, rest = received.partition(b"\r\n\r\n")
        if not headers.startswith(b"HTTP/1.1 100 "):
            responses -= 1
        length = re.search(rb"(?i)content-length: (\d+)", headers)
        size = int(length[1]) if length is not None else 0
        if not separator or len(rest) < size:
            return False
        received = rest[size:]
    return True


def text(words: str, role: str = "user", **fields: Any) -> dict[str, Any]:
    """A message with one text part."""
    return {"role": role, "parts": [{"type": "text", "text": words}], **fields}


async def appended(api: Api, context_id: str, count: int) -> None:
    """Append `count` short messages to a context, which may be new."""
    for start in range(0, count, 100):
        batch = [
            text(f"message {number}") for number in range(start + 1, min(count, start + 100) + 1)
        ]
        response = await api.call(
            "POST", f"/v1/contexts/{context_id}/messages?create=true", {"messages": batch}
        )
        assert response.status == 201, response.body
