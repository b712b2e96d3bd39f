"""Simulates a provider's prompt cache, to find how many tokens each request reads and writes.

    blocks, cache = BlockReader("anthropic", model, tokenizer), PromptCache(ANTHROPIC)
    used = cache.serve(blocks.read(request))

`formats.writing.cache_breakpoints` describes the providers' rules and their sources. The cache is
emptied if more than `CACHE_LIFETIME_MS` pass between two requests.
"""

from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec

from context_windows import formats, tokens
from context_windows.formats.writing.cache_breakpoints import (
    LOOKBACK_BLOCKS,
    OPENAI,
    count_breakpoints,
    without_breakpoints,
)
from context_windows.models.catalog import Model, profile_of
from context_windows.window.items import MESSAGE_OVERHEAD_TOKENS

CACHE_LIFETIME_MS = 300_000
"""The assumed lifetime of a provider's prompt cache. This is Claude's default (platform.claude.com,
"prompt-caching"). OpenAI's cache lasts five to ten minutes."""

OPENAI_BREAKPOINTS_MAX, OPENAI_POSITIONS_MAX = 3, 80
"""GPT-5.6 writes at most this many cache breakpoints besides its automatic one at the end of a
request, and compares a request with at most this many recently cached prefixes."""

_encode = msgspec.json.Encoder(order="sorted").encode


class Block(NamedTuple):
    """One content block of a request: text, a tool call, a tool result or a file."""

    digest: bytes
    tokens: int
    has_breakpoint: bool = False


class Input(NamedTuple):
    """The input tokens of a request. `total` includes the tokens `read` from the prompt cache and
    those `written` to it."""

    total: int
    read: int = 0
    written: int = 0


class BlockReader:
    """Splits requests in the `anthropic` or `openai` format into content blocks. The tokens of each
    distinct message are counted only once."""

    def __init__(self, format: str, model: str, tokenizer: str) -> None:
        self._format, self._model, self._tokenizer = format, model, tokenizer
        self._known: dict[bytes, list[Block]] = {}

    def read(self, request: Mapping[str, Any], tools_tokens: int = 0) -> list[Block]:
        """Return the request's blocks in the order that the model reads them: tool definitions,
        system prompt, messages."""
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
        *first, last = map(Block, digests, counts, strict=False)
        return [*first, last._replace(has_breakpoint=count_breakpoints(message) > 0)]


class Prefixes:
    """The prefixes of a request, one for each content block, shortest first. `keys` contains their
    hashes, and `sizes` their lengths in tokens."""

    def __init__(self) -> None:
        self.keys: list[int] = []
        self.sizes: list[int] = []

    def add(self, digest: bytes, tokens: int) -> None:
        """Record the hash and the token count of the request up to and including its next content
        block. `digest` and `tokens` describe that block alone."""
        key, size = (self.keys[-1], self.sizes[-1]) if self.keys else (0, 0)
        self.keys.append(hash((key, digest)))
        self.sizes.append(size + tokens)


class PromptCache:
    """A simulated prompt cache for one conversation.

    `provider` selects the rules for cache breakpoints, as returned by `breakpoint_provider`. If it
    is empty, every prefix of an earlier request is cached. `prompt_tokens` is the size of a prompt
    that precedes every request; all conversations share it, so it always counts as cached.
    """

    def __init__(self, provider: str, model: Model = "", prompt_tokens: int = 0) -> None:
        self._provider, self._prompt_tokens = provider, prompt_tokens
        self._tokens_min = profile_of(model).caching.tokens_min - prompt_tokens
        self._written: dict[int, None] = {}
        """The hashes of the cached prefixes, as an ordered set with the least recently written
        first."""
        self._used_ms = 0

    def serve(self, blocks: Sequence[Block], at_ms: int = 0) -> Input:
        """Simulate a request sent at `at_ms`: return its input tokens, and add its prefixes to the
        cache."""
        prefixes = Prefixes()
        for block in blocks:
            prefixes.add(block.digest, block.tokens)
        breakpoints = [at for at, block in enumerate(blocks) if block.has_breakpoint]
        return self.serve_with_breakpoints(prefixes, breakpoints, at_ms)

    def serve_with_breakpoints(
        self, prefixes: Prefixes, breakpoints: Sequence[int], at_ms: int
    ) -> Input:
        """Simulate a request like `serve`, but from precomputed `prefixes`. `breakpoints` lists the
        indexes of the blocks with a cache breakpoint, in ascending order."""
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
    """Return a short hash that identifies a content block."""
    return blake2b(data, digest_size=12).digest()
