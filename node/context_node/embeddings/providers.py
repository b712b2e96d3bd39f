"""The two providers of embeddings: an endpoint, and an ONNX model in another process, which `child`
implements."""

import asyncio
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import msgspec

from context_node.compactors.calls import (
    HttpCalls,
    RunError,
    check_status,
    child_environment,
    read_key,
)
from context_node.config.settings import EmbeddingOptions
from context_node.embeddings.model import Refused
from context_node.embeddings.vectors import DIMENSIONS_MAX, quantised

# --- an endpoint --------------------------------------------------------------------------------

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


_decode_response = msgspec.json.Decoder(_Response).decode


class Endpoint:
    """Calls `POST /embeddings` of an OpenAI-compatible API. Call `close` at the end.

    Source: https://platform.openai.com/docs/api-reference/embeddings
    """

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
            found = _decode_response(data).data
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            found = []
        if len(found) != len(texts):
            raise RunError("invalid", "The response does not have an embedding for each text.")
        return [quantised(each.embedding) for each in sorted(found, key=lambda each: each.index)]

    def _headers(self) -> dict[str, str]:
        if (file := self._options.key_file) is None:
            return {}
        key = read_key(file, "`embeddings_key_file` is missing or has no key.")
        return {"Authorization": f"Bearer {key}"}

    async def close(self) -> None:
        await self._calls.close()


# --- a local model ------------------------------------------------------------------------------

CHILD: Final = "context_node.embeddings.child"
LINE_BYTES_MAX: Final = 1 << 20

_ONE_THREAD: Final = {
    "OPENBLAS_NUM_THREADS": "1",
    "RAYON_NUM_THREADS": "1",
    "TOKENIZERS_PARALLELISM": "false",
    "HF_HUB_DISABLE_TELEMETRY": "1",
}


class _Line(msgspec.Struct):
    number: int = 0
    vector: list[float] = []
    error: str = ""


_decode_line = msgspec.json.Decoder(_Line).decode


class LocalModel:
    """Starts the process and talks to it. Call `close` at the end."""

    def __init__(self, model: str) -> None:
        self._model = model
        self._process: asyncio.subprocess.Process | None = None
        self._number = 0
        self._turn = asyncio.Lock()
        """For one text. It is fair, so a query waits for one text of a batch, not for all."""

    async def start(self) -> None:
        """Start a new process and wait until it has the model. Raises `RunError`."""
        await self.close()
        async with self._turn:
            try:
                self._process = await asyncio.create_subprocess_exec(
                    *(sys.executable, "-P", "-m", CHILD, self._model),
                    stdin=asyncio.subprocess.PIPE,
                    stdout=asyncio.subprocess.PIPE,
                    stderr=asyncio.subprocess.DEVNULL,  # An error may quote a message.
                    env=child_environment(_ONE_THREAD),
                    limit=LINE_BYTES_MAX,
                )
            except OSError as error:
                raise RunError("crashed", f"The model's process cannot start: {error}.") from None
            if reason := (await self._read()).error:
                raise RunError("config", reason)

    async def embed(self, texts: Sequence[str]) -> list[bytes]:
        """A vector for each text. Raises `RunError`. The caller limits the time."""
        return [await self._embed_one(text) for text in texts]

    async def _embed_one(self, text: str) -> bytes:
        async with self._turn:
            stdin = None if self._process is None else self._process.stdin
            if stdin is None or stdin.is_closing():
                raise _ended()
            self._number += 1
            stdin.write(msgspec.json.encode([self._number, text]) + b"\n")
            # A caller that was cancelled has left its line.
            while (line := await self._read()).number != self._number:
                pass
            if line.error:
                raise Refused("model", f"The model raised {line.error}.")
            return quantised(line.vector)

    async def _read(self) -> _Line:
        if self._process is None or self._process.stdout is None:
            raise _ended()
        try:
            return _decode_line(await self._process.stdout.readline())
        except (msgspec.DecodeError, ValueError, OSError):
            raise _ended() from None

    async def close(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()


def _ended() -> RunError:
    return RunError("crashed", "The model's process has ended. It may lack memory.")
