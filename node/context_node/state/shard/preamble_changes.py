"""How the preamble of a context is stored and changed.

A preamble is large and rarely changes. So it is stored apart from the context's record, which has
only its `PreambleInfo`. Applying cannot count tokens, so the proposer does.
"""

import msgspec

from context_node.state.api.errors import Stale
from context_node.state.records import record_encoder
from context_windows.window.preambles import Overridden, Preamble, Sizes

encode_preamble = record_encoder(Preamble)


decode_preamble = msgspec.msgpack.Decoder(Preamble).decode


class PreambleInfo(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What a record knows of the preamble for which its window was last compacted."""

    digest: bytes = b""
    sizes: Sizes = Sizes()
    version: int | None = 0
    """The context has had this preamble since that version. None between a change and the rewrite
    that the same command makes of it."""


class PreambleChange(msgspec.Struct, frozen=True, array_like=True):
    """New settings or sizes for a context's own preamble. None keeps a setting. `sizes` are those
    of the resulting preamble, which has this `digest`, with this `tokenizer`."""

    instructions: bytes | None
    tools: bytes | None
    sizes: Sizes
    digest: bytes
    tokenizer: str
    overridden: Overridden = (None, None)


def changed_preamble(
    old: Preamble, old_tokenizer: str, change: PreambleChange | None, tokenizer: str
) -> Preamble:
    """A context's own preamble after a PUT that leaves it with `tokenizer`. Raises `Stale` if
    another command has changed what the proposer counted."""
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
    """The error for a command whose token counts are outdated. The proposer counts again."""
    return Stale(
        "The instructions, the tools or the model changed during the request; retry.",
        retry_after_s=1,
    )
