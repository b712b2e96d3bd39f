"""Statistics on the tokens that model providers have billed, by day, tenant, API key and model.

A message's usage is added by the same command that appends the message, so a retry is never counted
twice. The statistics contain no context ids, so they can be kept when a context is erased.
"""

from hashlib import blake2b
from typing import Final, Literal

import msgspec

from context_node.state.api.accounts import Bill
from context_node.state.api.usage import Payer
from context_windows.formats.reading.usage import TokenUsage

DAY_MS: Final = 86_400_000

REPORTS_MAX, REPORT_BYTES = 256, 8
"""To avoid counting a retried report of token usage twice, a shard remembers the idempotency keys
of its last `REPORTS_MAX` reports. Each is kept as a hash of `REPORT_BYTES` bytes."""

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
    """A command that records the token usage of a model call that adds no message to the chat, such
    as a call for a summary. The usage is timestamped when the command is applied."""

    at_ms: int
    charge: Charge
    key: str | None = None
    bill: Bill | None = None
    """The account that pays too. Set from feature level 7 on."""


def difference(before: TokenUsage, after: TokenUsage) -> TokenUsage:
    """Return the token usage `after` minus the usage `before`, field by field. Counts may be
    negative."""
    pairs = zip(before.counts, after.counts, strict=True)
    return TokenUsage(after.model, *[new - old for old, new in pairs])


def with_report(known: bytes, key: str) -> bytes | None:
    """Return `known` with the hash of `key` appended, or None if that hash is already present.

    `known` holds the hashed idempotency keys of recent token usage reports. This keeps a retried
    report from being counted twice.
    """
    digest = blake2b(key.encode(), digest_size=REPORT_BYTES).digest()
    return None if digest in known else (known + digest)[-REPORTS_MAX * REPORT_BYTES :]
