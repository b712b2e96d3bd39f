"""Works out which tokens of each request a provider reads from its prompt cache, and writes to it.

    blocks, cache = BlockReader("anthropic", model, tokenizer), PromptCache(ANTHROPIC)
    used = cache.serve(blocks.read(request))

The rules and their sources are those of `formats.writing.cache_breakpoints`. A pause that is longer
than `CACHE_LIFETIME_MS` empties the cache.
"""

from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec

from context_windows import formats, tokens
from context_windows.compaction.pauses import CACHE_LIFETIME_MS
from context_windows.formats.writing.cache_breakpoints import (
    LOOKBACK_BLOCKS,
    OPENAI,
    count_breakpoints,
    without_breakpoints,
)
from context_windows.models.catalog import Model, profile_of
from context_windows.window.items import MESSAGE_OVERHEAD_TOKENS

OPENAI_BREAKPOINTS_MAX, OPENAI_POSITIONS_MAX = 3, 80
"""The marks that GPT-5.6 writes besides its own at the end, and the positions that it compares."""

_encode = msgspec.json.Encoder(order="sorted").encode


class Block(NamedTuple):
    """A text, a call, a result or a file of a request."""

    digest: bytes
    tokens: int
    has_breakpoint: bool = False


class Input(NamedTuple):
    """The tokens of a request. `total` includes the others."""

    total: int
    read: int = 0
    written: int = 0


class BlockReader:
    """Splits requests in the format `anthropic` or `openai`, and counts each message once."""

    def __init__(self, format: str, model: str, tokenizer: str) -> None:
        self._format, self._model, self._tokenizer = format, model, tokenizer
        self._known: dict[bytes, list[Block]] = {}

    def read(self, request: Mapping[str, Any], tools_tokens: int = 0) -> list[Block]:
        """The blocks in the order in which the model reads them."""
        blocks = [Block(b"tools", tools_tokens)] if tools_tokens else []
        system = [{"role": "system", "content": request["system"]}] if request.get("system") else []
        for message in (*system, *request["messages"]):
            if (json := _encode(message)) not in self._known:
                self._known[json] = self._blocks(message)
            blocks += self._known[json]
        return blocks

    def _blocks(self, message: dict[str, Any]) -> list[Block]:
        (read,) = formats.read(without_breakpoints(message), self._format)
        counts = tokens.count_parts(self._tokenizer, read.parts, self._model)
        counts[0] += MESSAGE_OVERHEAD_TOKENS
        digests = [digest(_encode([read.role, part])) for part in read.parts]
        *first, last = map(Block, digests, counts)
        return [*first, last._replace(has_breakpoint=count_breakpoints(message) > 0)]


class Prefixes:
    """A key and the tokens for each beginning of a request, the shortest first."""

    def __init__(self) -> None:
        self.keys: list[int] = []
        self.sizes: list[int] = []

    def add(self, digest: bytes, tokens: int) -> None:
        """Add a block to the request."""
        key, size = (self.keys[-1], self.sizes[-1]) if self.keys else (0, 0)
        self.keys.append(hash((key, digest)))
        self.sizes.append(size + tokens)


class PromptCache:
    """The cache for one conversation. `provider` is the result of `breakpoint_provider`. Without
    one, any beginning of an earlier request is cached. Each request begins with `prompt_tokens`
    that all conversations share, so they are always cached."""

    def __init__(self, provider: str, model: Model = "", prompt_tokens: int = 0) -> None:
        self._provider, self._prompt_tokens = provider, prompt_tokens
        self._tokens_min = profile_of(model).caching.tokens_min - prompt_tokens
        self._written: dict[int, None] = {}
        """Keys of beginnings, the oldest first."""
        self._used_ms = 0

    def serve(self, blocks: Sequence[Block], at_ms: int = 0) -> Input:
        """Bill a request at this time, and remember what it has written."""
        prefixes = Prefixes()
        for block in blocks:
            prefixes.add(block.digest, block.tokens)
        breakpoints = [at for at, block in enumerate(blocks) if block.has_breakpoint]
        return self.serve_with_breakpoints(prefixes, breakpoints, at_ms)

    def serve_with_breakpoints(
        self, prefixes: Prefixes, breakpoints: Sequence[int], at_ms: int
    ) -> Input:
        """`serve`, for a request whose blocks at these ascending positions are marked."""
        if at_ms - self._used_ms > CACHE_LIFETIME_MS:
            self._written.clear()
        self._used_ms, keys, sizes = at_ms, prefixes.keys, prefixes.sizes
        searched: Sequence[int] = range(len(keys))
        if not self._provider:
            breakpoints = searched
        elif self._provider == OPENAI:
            breakpoints = [*breakpoints[-OPENAI_BREAKPOINTS_MAX:], *searched[-1:]]
            latest = {*[*self._written][-OPENAI_POSITIONS_MAX:]}
            searched = [at for at in searched if keys[at] in latest]
        else:
            searched = [at for end in breakpoints for at in searched[: end + 1][-LOOKBACK_BLOCKS:]]
        read = max((sizes[at] for at in searched if keys[at] in self._written), default=0)
        breakpoints = [at for at in breakpoints if sizes[at] >= self._tokens_min]
        for at in breakpoints:
            self._written[keys[at]] = self._written.pop(keys[at], None)
        written = max(0, sizes[breakpoints[-1]] - read) if breakpoints else 0
        total = sizes[-1] if sizes else 0
        return Input(self._prompt_tokens + total, self._prompt_tokens + read, written)


def digest(data: bytes) -> bytes:
    """The identity of a block."""
    return blake2b(data, digest_size=12).digest()
