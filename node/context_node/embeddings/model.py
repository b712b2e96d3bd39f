"""The model of a node, with its time limits, and whether it works.

Invariant: vectors are compared only with those of the same model. A name does not prove that, as
many servers ignore it. So a model is known by its vectors of fixed texts, its fingerprint.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import Final, Protocol

from context_node.compactors.calls import RunError
from context_node.embeddings.vectors import cosines

TEXT_CHARS_MAX: Final = 2_000
"""The model gets this much of the beginning of a message or a query."""

TEXT_CHARS_MIN: Final = 100
"""A refused text is halved down to this length. If it is still refused, it gets no vector."""

START_S: Final = 600.0
"""Time limit for loading a model, which may be a download."""

BATCH_S: Final = 60.0
"""Time limit for one call in the background."""

QUERIES_MAX: Final = 64
"""Number of queries whose vectors are cached, and of those that wait for the model."""

MISSES_MAX: Final = 3
"""After so many failed or late queries in a row, queries do not wait for `PAUSE_S`."""

PAUSE_S: Final = 5.0

SAME_COSINE: Final = 0.98
"""Two vectors of one text from the same model are at least so close. Hosted models vary a bit."""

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
"""The texts of the fingerprint. They also show how close unrelated texts are for a model."""


class Refused(RunError):
    """The model does not take one of the texts, or none at all."""


class Provider(Protocol):
    """An `Endpoint` or a `LocalModel`."""

    async def start(self) -> None: ...
    async def embed(self, texts: Sequence[str]) -> list[bytes]: ...
    async def close(self) -> None: ...


def model_input(text: str) -> str:
    """What the model gets of a text. Empty without a letter or a digit: such a text has a vector
    that is close to every short query."""
    text = text.strip()[:TEXT_CHARS_MAX].encode(errors="replace").decode()
    return text if any(map(str.isalnum, text)) else ""


def is_same_model(one: bytes, other: bytes) -> bool:
    """Whether two fingerprints come from one model."""
    if not one or len(one) != len(other):
        return False
    size = len(one) // len(PROBES)
    pairs = ((one[at : at + size], other[at : at + size]) for at in range(0, len(one), size))
    return all(cosines(*pair)[0] >= SAME_COSINE for pair in pairs)


class Model:
    """Serves nothing until `adopt`, and again after `suspend`."""

    def __init__(self, provider: Provider, timeout_s: float) -> None:
        self.fingerprint = b""
        """Of the model in use; empty while there is none."""
        self.is_suspect = False
        """Whether a query has failed since the last `probe`."""
        self.is_used = False
        """Whether it was called since the last `probe`."""
        self._provider = provider
        self._timeout_s = timeout_s
        self._loop = asyncio.get_running_loop()
        self._queries: dict[bytes, bytes] = {}
        """Vectors by the digest of their text, the oldest first."""
        self._waiting = self._misses = 0
        self._paused_until_s = 0.0

    async def probe(self) -> bytes:
        """The fingerprint of the model that responds now. Raises `RunError`."""
        self.is_suspect = False
        if not self.fingerprint:
            try:
                async with asyncio.timeout(START_S):
                    await self._provider.start()
            except TimeoutError:
                raise RunError("timeout", f"The model did not load in {START_S:g} s.") from None
        vectors = await self._call(PROBES)
        self.is_used = False
        if len(set(map(len, vectors))) != 1:
            raise RunError("invalid", "The model's vectors have different lengths.")
        return b"".join(vectors)

    def adopt(self, fingerprint: bytes) -> None:
        """Serve with this model. The store has only its vectors."""
        if fingerprint != self.fingerprint:
            self.forget_queries()
        self.fingerprint, self._misses = fingerprint, 0

    def suspend(self) -> None:
        """Let keywords serve until the next `adopt`."""
        self.fingerprint = b""

    def forget_queries(self) -> None:
        """A query may be the text of an erased message."""
        self._queries.clear()

    async def close(self) -> None:
        await self._provider.close()

    async def embed(self, texts: Sequence[str]) -> list[bytes | None]:
        """A vector for each text; None for one that the model refuses. Raises `RunError`."""
        if not texts:
            return []
        try:
            return [self._checked(vector) for vector in await self._call(texts)]
        except Refused:
            await self._call(PROBES[:1])  # It raises if the texts are not the reason.
        if len(texts) > 1:
            return [vector for text in texts for vector in await self.embed([text])]
        return [await self._shortened(texts[0][: len(texts[0]) // 2])]

    async def query(self, text: str, wait_s: float) -> bytes | None:
        """The vector of a query; None if the model fails, is late or has too much to do."""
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
        if len(self._queries) > QUERIES_MAX:
            del self._queries[next(iter(self._queries))]
        return vector

    async def _shortened(self, text: str) -> bytes | None:
        """The vector of the text, or of as much of it as the model takes."""
        while text:
            with suppress(Refused):
                return self._checked((await self._call([text]))[0])
            text = text[: len(text) // 2] if len(text) > TEXT_CHARS_MIN else ""
        return None

    async def _call(self, texts: Sequence[str]) -> list[bytes]:
        self.is_used = True
        try:
            async with asyncio.timeout(BATCH_S):
                return await self._provider.embed(texts)
        except TimeoutError:
            raise RunError("timeout", f"The model did not respond in {BATCH_S:g} s.") from None

    def _checked(self, vector: bytes) -> bytes:
        if len(vector) * len(PROBES) != len(self.fingerprint):
            raise RunError("changed", "The model's vectors have another length than before.")
        return vector
