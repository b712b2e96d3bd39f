"""Embeddings from an ONNX model in another process, which `child` implements."""

import asyncio
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import msgspec

from context_node.compactors.errors import RunError
from context_node.embeddings.model import Refused
from context_node.embeddings.vectors import quantised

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


_decode = msgspec.json.Decoder(_Line).decode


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
        # The settings of the node may contain secrets.
        inherited = {key: value for key, value in os.environ.items() if "CONTEXTSTORE" not in key}
        async with self._turn:
            try:
                self._process = await asyncio.create_subprocess_exec(
                    *(sys.executable, "-P", "-m", CHILD, self._model),
                    stdin=asyncio.subprocess.PIPE,
                    stdout=asyncio.subprocess.PIPE,
                    stderr=asyncio.subprocess.DEVNULL,  # An error may quote a message.
                    env=inherited | _ONE_THREAD,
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
            return _decode(await self._process.stdout.readline())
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
