"""Calls the embedding model for semantic search, and compares the vectors that it returns.

The model runs behind an HTTP endpoint or in a child process. Vectors are stored as 8-bit integers,
so that every machine computes the same similarities.

Vectors from different models must never be compared. A model's name is unreliable, because many
servers ignore it. We identify a model by its *fingerprint* instead: the vectors that it returns for
a few fixed texts.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import Final

import msgspec
import numpy as np
from cachetools import FIFOCache
from numpy.typing import NDArray

from context_node.base.config.settings import EmbeddingOptions
from context_node.jobs.summaries.calls import (
    HttpCalls,
    Refused,
    RunError,
    check_status,
    read_key,
    route_url,
    start_child,
    stop_child,
    time_limit,
)

TEXT_CHARS_MAX: Final = 2_000
"""Length to which a message or a query is truncated before it is embedded."""

TEXT_CHARS_MIN: Final = 100
"""If the embedding model rejects a text, we retry with its first half, and so on. Once the text is
down to this many characters, we give up."""

START_S: Final = 600.0
"""Seconds allowed for loading a local embedding model, including any download."""

BATCH_S: Final = 60.0
"""Timeout for one call to the embedding model during background indexing."""

QUERIES_MAX: Final = 64
"""How many search queries have their embeddings cached. It also limits how many queries may wait
for the embedding model at once."""

MISSES_MAX: Final = 3
"""After the embedding model fails or times out this many times in a row, searches do without it for
`PAUSE_S` seconds."""

PAUSE_S: Final = 5.0

SAME_COSINE: Final = 0.98
"""To detect that an endpoint has switched its embedding model, fixed texts are embedded again. The
model counts as unchanged if old and new vectors have at least this cosine similarity. It is below
1, because hosted models vary a little between calls."""

PROBES: Final = (
    "The tide was low when the survey of the harbour wall began.",
    "Could you say that again, please?",
    "Copper conducts heat better than steel.",
    "Der Zug nach Basel fällt heute aus.",
    "The committee postponed its vote until spring.",
    "Thanks, that is all for now.",
    "Moss grows slowly on the north side of old stones.",
    "明天图书馆不开门。",
)
"""Arbitrary, fixed sentences to send to the embedding model. They have two uses:

- If their vectors change, we know that the model has been replaced.
- Comparing a search query with them shows what score irrelevant text gets.
"""


def model_input(text: str) -> str:
    """Truncate and clean a text for embedding.

    Returns "" for a text without letters or digits, which would otherwise match every short query.
    """
    text = text.strip()[:TEXT_CHARS_MAX].encode(errors="replace").decode()
    return text if any(map(str.isalnum, text)) else ""


def is_same_model(one: bytes, other: bytes) -> bool:
    """Return whether two sets of vectors, computed for the same sample texts, are similar enough to
    come from the same embedding model."""
    if not one or len(one) != len(other):
        return False
    size = len(one) // len(PROBES)
    pairs = ((one[at : at + size], other[at : at + size]) for at in range(0, len(one), size))
    return all(cosines(*pair)[0] >= SAME_COSINE for pair in pairs)


class Model:
    """A client for the configured embedding model, local or remote, with a cache for search
    queries. It starts disabled: call `probe` to test the model, then `adopt` to enable it."""

    def __init__(self, name: str, options: EmbeddingOptions) -> None:
        self.fingerprint = b""
        """The vectors that the embedding model returns for a few fixed texts. If they change, the
        model has been replaced. Empty while the model is disabled."""
        self.is_suspect = False
        """Whether embedding a search query has failed since the model's last health check. If so,
        the indexer checks the model again at once."""
        self.is_used = False
        """Whether the embedding model was called since its last health check. An idle model gets no
        periodic checks."""
        self._provider = LocalModel(name) if options.url is None else Endpoint(options.url, options)
        self._timeout_s = options.timeout_s
        self._loop = asyncio.get_running_loop()
        self._queries = FIFOCache[bytes, bytes](QUERIES_MAX)
        """The cached query vectors, by the hash of their text."""
        self._waiting = self._misses = 0
        self._paused_until_s = 0.0

    async def probe(self) -> bytes:
        """Check that the model works by embedding a few sample texts. Returns their concatenated
        vectors, which serve as a fingerprint of the model. Raises `RunError`."""
        self.is_suspect = False
        if not self.fingerprint:
            async with time_limit(START_S, f"The model did not load in {START_S:g} s."):
                await self._provider.start()
        vectors = await self._call(PROBES)
        self.is_used = False
        if len(set(map(len, vectors))) != 1:
            raise RunError("invalid", "The model's vectors have different lengths.")
        return b"".join(vectors)

    def adopt(self, fingerprint: bytes) -> None:
        """Start using the embedding model for searches. `fingerprint` identifies the model, and
        comes from `probe()`.

        Delete any other model's stored vectors first, because vectors from different models cannot
        be compared.
        """
        if fingerprint != self.fingerprint:
            self.forget_queries()
        self.fingerprint, self._misses = fingerprint, 0

    def suspend(self) -> None:
        """Stop using the embedding model for searches, for example after a failure. Searches use
        only keywords until `adopt` enables the model again."""
        self.fingerprint = b""

    def forget_queries(self) -> None:
        """Clear the cached embeddings of search queries, as is needed after a change of model or an
        erasure."""
        self._queries.clear()

    async def close(self) -> None:
        await self._provider.close()

    async def embed(self, texts: Sequence[str]) -> list[bytes | None]:
        """Return an embedding vector for each text, or None for a text that the model rejects.
        Raises `RunError` if the model fails."""
        if not texts:
            return []
        try:
            return [self._checked(vector) for vector in await self._call(texts)]
        except Refused:
            await self._call(PROBES[:1])  # It raises if the texts are not the reason.
        # Retry the texts one by one, so that a rejected text does not fail the others.
        if len(texts) > 1:
            return [vector for text in texts for vector in await self.embed([text])]
        return [await self._shortened(texts[0][: len(texts[0]) // 2])]

    async def query(self, text: str, wait_s: float) -> bytes | None:
        """Embed a search query. Returns None if the model fails, times out or is overloaded."""
        fingerprint = self.fingerprint
        if not fingerprint:
            return None
        digest = blake2b(text.encode(), digest_size=16).digest()
        if digest in self._queries:
            return self._queries[digest]
        if self._waiting >= QUERIES_MAX or self._loop.time() < self._paused_until_s:
            return None
        vector = None
        self._waiting += 1
        try:
            async with asyncio.timeout(min(wait_s, self._timeout_s)):
                vector = await self._shortened(text)
            self._misses = 0
        except (RunError, TimeoutError) as error:
            self.is_suspect |= isinstance(error, RunError)
            self._misses += 1
            if self._misses >= MISSES_MAX:
                self._paused_until_s = self._loop.time() + PAUSE_S
        finally:
            self._waiting -= 1
        if vector is None or fingerprint != self.fingerprint:
            return None
        self._queries[digest] = vector
        return vector

    async def _shortened(self, text: str) -> bytes | None:
        """Embed a text, halving it while the model rejects it. None if even a short prefix is
        rejected."""
        while text:
            with suppress(Refused):
                return self._checked((await self._call([text]))[0])
            text = text[: len(text) // 2] if len(text) > TEXT_CHARS_MIN else ""
        return None

    async def _call(self, texts: Sequence[str]) -> list[bytes]:
        self.is_used = True
        async with time_limit(BATCH_S, f"The model did not respond in {BATCH_S:g} s."):
            return await self._provider.embed(texts)

    def _checked(self, vector: bytes) -> bytes:
        if len(vector) * len(PROBES) != len(self.fingerprint):
            raise RunError("changed", "The model's vectors have another length than before.")
        return vector


# --- an endpoint --------------------------------------------------------------------------------

NUMBER_BYTES_MAX: Final = 40
"""An upper bound on the bytes that one number of a vector takes in JSON, with indentation. It is
used to limit the size of an embedding API's response."""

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
        self._url = route_url(url, "/embeddings")
        self._options = options
        self._calls = HttpCalls()

    async def start(self) -> None:
        """Do nothing, because a remote model, unlike a local one, need not be loaded."""

    async def embed(self, texts: Sequence[str]) -> list[bytes]:
        """Request an embedding vector for each text from the API. Raises `RunError`. The caller
        must set a timeout."""
        headers = self._headers()
        body = msgspec.json.encode({"model": self._options.model, "input": texts})
        bytes_max = len(texts) * DIMENSIONS_MAX * NUMBER_BYTES_MAX
        response = await self._calls.post(self._url, body, headers, bytes_max)
        check_status(response, _ADVICE)
        try:
            found = _decode_response(response.data).data
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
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

CHILD: Final = "context_node.jobs.embeddings.child"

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
    """Runs an embedding model in a child process. Call `close` at the end."""

    def __init__(self, model: str) -> None:
        self._model = model
        self._process: asyncio.subprocess.Process | None = None
        self._number = 0
        self._turn = asyncio.Lock()
        """The lock for sending a text to the subprocess that runs the embedding model. It is taken
        per text, so a search query need not wait for a whole batch."""

    async def start(self) -> None:
        """Start a new child process and wait until it has loaded the model. Raises `RunError`."""
        await self.close()
        async with self._turn:
            try:
                self._process = await start_child([CHILD, self._model], _ONE_THREAD)
            except OSError as error:
                raise RunError("crashed", f"The model's process cannot start: {error}.") from None
            if reason := (await self._read()).error:
                raise RunError("config", reason)

    async def embed(self, texts: Sequence[str]) -> list[bytes]:
        """Return an embedding vector for each text, computed by a local model in a subprocess.
        Raises `RunError` on failure. The caller must set a timeout."""
        return [await self._embed_one(text) for text in texts]

    async def _embed_one(self, text: str) -> bytes:
        async with self._turn:
            stdin = None if self._process is None else self._process.stdin
            if stdin is None or stdin.is_closing():
                raise _ended()
            self._number += 1
            stdin.write(msgspec.json.encode([self._number, text]) + b"\n")
            # Skip the responses to earlier calls that were cancelled.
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
        except msgspec.DecodeError, ValueError, OSError:
            raise _ended() from None

    async def close(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            await stop_child(process)


def _ended() -> RunError:
    return RunError("crashed", "The model's process has ended. It may lack memory.")


# --- vectors as bytes ----------------------------------------------------------------------------

DIMENSIONS_MAX: Final = 16_384

Floats = NDArray[np.float64]


def quantised(values: Sequence[float]) -> bytes:
    """Quantize a vector to one signed byte per dimension. Raises `RunError` if it is empty, zero,
    too long or not finite."""
    vector = np.asarray(values, np.float64)
    if not 0 < len(vector) <= DIMENSIONS_MAX or not np.isfinite(vector).all() or not vector.any():
        raise RunError("invalid", "The model returned a vector that is empty, zero or too long.")
    return bytes(np.rint(vector / np.abs(vector).max() * 127).astype(np.int8).tobytes())


def cosines(query: bytes, joined: bytes) -> Floats:
    """Return the cosine similarity of the vector `query` to each of the vectors concatenated in
    `joined`. Vectors have one signed byte per dimension."""
    vector = np.frombuffer(query, np.int8).astype(np.int32)
    rows = np.frombuffer(joined, np.int8).reshape(-1, len(query)).astype(np.int32)
    squares = np.einsum("ij,ij->i", rows, rows).astype(np.float64) * float(vector @ vector)
    found: Floats = np.einsum("ij,j->i", rows, vector) / np.sqrt(squares)
    return found


def closeness(found: Floats, unrelated: Floats) -> Floats:
    """Rescale a query's cosine similarities so that they are comparable across embedding models.
    The median becomes 0, and an exact match stays 1.

    Args:
        found: The similarities to rescale, one per message.
        unrelated: Similarities to unrelated sample texts. They are included in the
            median, because a short chat has too few messages for a reliable one.
    """
    # The cap prevents a division by zero when most messages equal the query.
    ordinary = min(0.99, float(np.median(np.concatenate([found, unrelated]))))
    return (found - ordinary) / (1 - ordinary)
