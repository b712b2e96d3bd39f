"""An OpenAI-compatible endpoint for embeddings that knows a few topics, and needs no CPU."""

import asyncio
import re
import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from aiohttp import web

from context_node.base.config.settings import EmbeddingOptions
from context_node.jobs.embeddings.model import PROBES
from support.compactors.endpoints import Asked, endpoint

TOPICS = (
    {"dog", "puppy", "terrier", "leash", "kennel"},
    {"train", "railway", "platform", "locomotive"},
    {"soup", "broth", "cooking", "recipe"},
)
DIMENSIONS = 64


@dataclass
class TopicModel:
    """Words of one topic have the same direction. Change the fields at any time."""

    url: str = ""
    turn: int = 0
    """Rotates all vectors, as another model under the same name would."""
    status: int = 200
    chars_max: int = 10_000
    refused: str = ""
    """A call with this text gets status 400."""
    held: str = ""
    """A call with this text waits for `release`."""
    release: asyncio.Event = field(default_factory=asyncio.Event)
    texts: list[str] = field(default_factory=list)
    """All that it was asked for, except the probes."""
    asked: list[Asked] = field(default_factory=list)

    def options(self, timeout_s: float = 20) -> EmbeddingOptions:
        return EmbeddingOptions("topics", f"{self.url}/v1", timeout_s=timeout_s)

    def vector(self, text: str) -> list[float]:
        vector = [0.0] * DIMENSIONS
        for word in re.findall(r"\w+", text.lower()) or [""]:
            topic = next((at for at, words in enumerate(TOPICS) if word in words), None)
            other = len(TOPICS) + zlib.crc32(word.encode()) % (DIMENSIONS - len(TOPICS))
            vector[((other if topic is None else topic) + self.turn) % DIMENSIONS] += (
                1 if topic is None else 5
            )
        return vector

    async def respond(self, asked: Asked) -> web.StreamResponse:
        """Results and errors have the shapes of llama-server's."""
        texts = asked.body["input"]
        self.texts += [text for text in texts if text not in PROBES]
        if self.held in texts:
            await self.release.wait()
        if self.status != 200:
            return web.json_response({"error": {"type": "unavailable_error"}}, status=self.status)
        if self.refused in texts:
            return web.json_response({"error": {"type": "invalid_request_error"}}, status=400)
        if any(len(text) > self.chars_max for text in texts):
            error = {
                "code": 500,
                "message": "input is too large to process.",
                "type": "server_error",
            }
            return web.json_response({"error": error}, status=500)
        data = [
            {"object": "embedding", "index": index, "embedding": self.vector(text)}
            for index, text in enumerate(texts)
        ]
        return web.json_response({"object": "list", "model": "topics", "data": data[::-1]})


@asynccontextmanager
async def topic_model() -> AsyncIterator[TopicModel]:
    """Serve on a free port until the test ends."""
    model = TopicModel()
    async with endpoint(model.respond) as served:
        model.url, model.asked = served.url, served.asked
        yield model
