"""Stores and changes a context's *preamble*: the system instructions and tool definitions that are
sent with every window.

A preamble is large and rarely changes, so it is kept in a database row of its own. The leader
counts its tokens, because the code that applies Raft commands has no tokenizer.
"""

import msgspec

from context_node.state.api.errors import Stale
from context_node.state.records import record_encoder
from context_windows.window.preambles import Overridden, Preamble, Sizes

encode_preamble = record_encoder(Preamble)


decode_preamble = msgspec.msgpack.Decoder(Preamble).decode


class PreambleInfo(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The hash and token counts of the system instructions and tool definitions that are sent with
    a context's window."""

    digest: bytes = b""
    sizes: Sizes = Sizes()
    version: int | None = 0
    """The version number that the context had when its instructions or tool definitions last
    changed. None while such a change is being applied."""


class PreambleChange(msgspec.Struct, frozen=True, array_like=True):
    """An update to a context's own `instructions` and tool definitions (`tools`). None leaves a
    value unchanged.

    `digest` is a hash of the resulting instructions and tools. `sizes` has their token counts, as
    counted by `tokenizer`.
    """

    instructions: bytes | None
    tools: bytes | None
    sizes: Sizes
    digest: bytes
    tokenizer: str
    overridden: Overridden = (None, None)


def changed_preamble(
    old: Preamble, old_tokenizer: str, change: PreambleChange | None, tokenizer: str
) -> Preamble:
    """Return a context's own instructions and tool definitions (not its policy's), updated with
    `change`.

    `change` also carries their token counts. Raises `Stale` if those were counted for a different
    text or tokenizer.
    """
    if change is None:
        if old and tokenizer != old_tokenizer:
            raise not_counted()
        return old
    new = Preamble(
        old.instructions if change.instructions is None else change.instructions,
        old.tools if change.tools is None else change.tools,
        change.sizes,
        change.overridden,
    )
    if new.digest() != change.digest or (new and change.tokenizer != tokenizer):
        raise not_counted()
    return new


def not_counted() -> Stale:
    """Build the error for a write whose token count for the instructions or tools is missing or out
    of date. On this error, the leader counts again and retries the write."""
    return Stale(
        "The instructions, the tools or the model changed during the request; retry.",
        retry_after_s=1,
    )
