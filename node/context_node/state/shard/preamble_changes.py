"""Stores and changes a context's preamble: its instructions and tools.

A preamble is large and rarely changes, so it is stored apart from the context's record, which has
only its `PreambleInfo`. The leader counts its tokens, because the state machine has no tokenizer.
"""

import msgspec

from context_node.state.api.errors import Stale
from context_node.state.records import record_encoder
from context_windows.window.preambles import Overridden, Preamble, Sizes

encode_preamble = record_encoder(Preamble)


decode_preamble = msgspec.msgpack.Decoder(Preamble).decode


class PreambleInfo(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The hash and token counts of the instructions and tools for which a window was last
    compacted."""

    digest: bytes = b""
    sizes: Sizes = Sizes()
    version: int | None = 0
    """The context version at which these instructions and tools took effect. It is None only while
    the command that changes them is being applied."""


class PreambleChange(msgspec.Struct, frozen=True, array_like=True):
    """A change to a context's instructions and tools, where None keeps a value. `digest` and
    `sizes` describe the result, counted with `tokenizer`."""

    instructions: bytes | None
    tools: bytes | None
    sizes: Sizes
    digest: bytes
    tokenizer: str
    overridden: Overridden = (None, None)


def changed_preamble(
    old: Preamble, old_tokenizer: str, change: PreambleChange | None, tokenizer: str
) -> Preamble:
    """Return a context's own instructions and tools after a PUT. Raises `Stale` if they or the
    tokenizer have changed since the leader counted them."""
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
    """Build the error for a command whose instructions or tools lack an up-to-date token count. It
    makes the leader count them and try again."""
    return Stale(
        "The instructions, the tools or the model changed during the request; retry.",
        retry_after_s=1,
    )
