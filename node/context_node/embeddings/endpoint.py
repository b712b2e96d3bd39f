"""Embeddings from an OpenAI-compatible API.

Source: https://platform.openai.com/docs/api-reference/embeddings
"""

import re
from collections.abc import Sequence
from typing import Final

import msgspec

from context_node.compactors.calls import HttpCalls, check_status
from context_node.compactors.errors import RunError
from context_node.compactors.keys import Keys
from context_node.embeddings.model import Refused
from context_node.embeddings.options import EmbeddingOptions
from context_node.embeddings.vectors import DIMENSIONS_MAX, quantised

NUMBER_BYTES_MAX: Final = 40
"""Of a number in a response, with its indentation."""

_TOO_LONG: Final = re.compile(rb"too large|too long|context (length|size)")
"""In the errors with which llama.cpp and Ollama refuse a text. They may have status 500."""

_ADVICE: Final = {
    401: "check `embeddings_key_file`",
    403: "check `embeddings_key_file`",
    404: "check `embeddings_url` and `embeddings_model`",
    429: "it limits requests, or its credit is used up",
    501: "start llama-server with --embeddings",
}


class _Embedding(msgspec.Struct):
    embedding: list[float]
    index: int = 0


class _Response(msgspec.Struct):
    data: list[_Embedding]


_decode = msgspec.json.Decoder(_Response).decode


class Endpoint:
    """Calls `POST /embeddings`. Call `close` at the end."""

    def __init__(self, url: str, options: EmbeddingOptions) -> None:
        self._url = url.rstrip("/").removesuffix("/embeddings") + "/embeddings"
        self._options = options
        self._calls = HttpCalls()

    async def start(self) -> None:
        """An endpoint needs no preparation."""

    async def embed(self, texts: Sequence[str]) -> list[bytes]:
        """A vector for each text. Raises `RunError`. The caller limits the time."""
        headers = self._headers()
        body = msgspec.json.encode({"model": self._options.model, "input": texts})
        bytes_max = len(texts) * DIMENSIONS_MAX * NUMBER_BYTES_MAX
        status, data = await self._calls.post(self._url, body, headers, bytes_max)
        try:
            check_status(status, data, _ADVICE)
        except RunError as error:
            if status in (400, 413, 422) or (status == 500 and _TOO_LONG.search(data)):
                raise Refused(error.cause, str(error)) from None
            raise
        try:
            found = _decode(data).data
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            found = []
        if len(found) != len(texts):
            raise RunError("invalid", "The response does not have an embedding for each text.")
        return [quantised(each.embedding) for each in sorted(found, key=lambda each: each.index)]

    def _headers(self) -> dict[str, str]:
        if (file := self._options.key_file) is None:
            return {}
        try:
            return {"Authorization": f"Bearer {Keys(file.parent).read(file.name)}"}
        except RunError:
            raise RunError("key", "`embeddings_key_file` is missing or has no key.") from None

    async def close(self) -> None:
        await self._calls.close()
