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
"""A shard remembers the idempotency keys of so many reports, each by a hash of this size."""

Purpose = Literal["answer", "summary"]


class Charge(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """One call of a model."""

    at_ms: int
    payer: Payer
    usage: TokenUsage
    left_out_tokens: int = 0
    """By how much its window was shorter than its history."""
    purpose: Purpose = "answer"
    calls: int = 1
    """0 for what a later revision of a message adds to its usage."""


class NoteUsage(msgspec.Struct, frozen=True, array_like=True, tag="charge/1"):
    """Add a call that no stored message has. Applying sets the time of `charge`."""

    at_ms: int
    charge: Charge
    key: str | None = None


def difference(before: TokenUsage, after: TokenUsage) -> TokenUsage:
    """By how much each count has risen; negative if it has fallen."""
    pairs = zip(before.counts, after.counts, strict=True)
    return TokenUsage(after.model, *[new - old for old, new in pairs])


def with_report(known: bytes, key: str) -> bytes | None:
    """The hashes of the newest keys with one more; None if they have it."""
    digest = blake2b(key.encode(), digest_size=REPORT_BYTES).digest()
    return None if digest in known else (known + digest)[-REPORTS_MAX * REPORT_BYTES :]
