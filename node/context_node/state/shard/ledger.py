"""The ledger of usage: what models have billed, by day, tenant, key and model.

A shard adds the usage of a message with the command that appends it, so a retry counts nothing
twice. The ledger has no id of a context, so it stays when one is erased.
"""

from hashlib import blake2b
from typing import Final, Literal

import msgspec

from context_node.state.api.usage import Payer
from context_windows.formats.reading.usage import TokenUsage

DAY_MS: Final = 86_400_000

REPORTS_MAX, REPORT_BYTES = 256, 8
"""The number of usage reports whose idempotency keys a shard remembers, and the size of each key's
hash."""

Purpose = Literal["answer", "summary"]


class Charge(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The token usage of one model call, and who pays for it."""

    at_ms: int
    payer: Payer
    usage: TokenUsage
    left_out_tokens: int = 0
    """The tokens saved by sending the window instead of the whole history."""
    purpose: Purpose = "answer"
    calls: int = 1
    """The number of model calls to count: 1, or 0 if this only updates the usage of an earlier
    call."""


class NoteUsage(msgspec.Struct, frozen=True, array_like=True, tag="charge/1"):
    """Record the usage of a model call that belongs to no stored message. Its time is set when the
    command is applied."""

    at_ms: int
    charge: Charge
    key: str | None = None


def difference(before: TokenUsage, after: TokenUsage) -> TokenUsage:
    """Return the token usage `after` minus the usage `before`, field by field. Counts may be
    negative."""
    pairs = zip(before.counts, after.counts, strict=True)
    return TokenUsage(after.model, *[new - old for old, new in pairs])


def with_report(known: bytes, key: str) -> bytes | None:
    """Add an idempotency key to `known`, the concatenated hashes of recent keys. Return None if it
    is already there."""
    digest = blake2b(key.encode(), digest_size=REPORT_BYTES).digest()
    return None if digest in known else (known + digest)[-REPORTS_MAX * REPORT_BYTES :]
