"""The records and commands by which a shard sums answers and tokens for accounts and their users.

The entry that stores a question or a response also books it, so nothing is counted twice. The sums
name no context, and outlive them all.
"""

from typing import Final, NamedTuple

import msgspec

from context_node.state.api.accounts import Bill
from context_node.state.shard.audit import Actor, subject_hash
from context_windows.formats.reading.usage import TokenUsage

QUARTER_MS: Final = 900_000
"""The resolution of the sums. Midnight in every time zone is a multiple of it."""

DAY_QUARTERS: Final = 96
END_OF_TIME: Final = DAY_QUARTERS << 32

ERASE_USAGE: Final = "eraseUsage"
"""The audit trail's action for the sums of a user or an account."""


class Counts(NamedTuple):
    """What was used. The estimates are not part of the other counts."""

    answers: int = 0
    input_tokens: int = 0
    output_tokens: int = 0
    cache_read_tokens: int = 0
    cache_write_tokens: int = 0
    reasoning_tokens: int = 0
    estimated_input_tokens: int = 0
    estimated_output_tokens: int = 0

    @property
    def tokens(self) -> int:
        """All tokens, as a limit counts them."""
        estimated = self.estimated_input_tokens + self.estimated_output_tokens
        return self.input_tokens + self.output_tokens + estimated


class Booking(NamedTuple):
    """An addition to the sums. Negative counts take an earlier one back."""

    bill: Bill
    quarter: int
    model: str
    counts: Counts


class UsageRow(NamedTuple):
    """A stored sum, as backups, the archive and exports get it."""

    is_total: int
    """1 for the total of an account, whose `user` is empty."""
    span: int
    """The length of its period in quarters of an hour: 1, or `DAY_QUARTERS`."""
    tenant: str
    user: str
    account: str
    quarter: int
    """The start of its period."""
    model: str
    counts: Counts


class Booked(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """An earlier booking that the provider's report may correct."""

    quarter: int
    usage: TokenUsage


class Tab(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Who pays for an open message. Its usage may come after the next turn has begun."""

    bill: Bill
    estimate: Booked | None = None
    answer: Booked | None = None
    """Its answer was counted before a response had named the model."""


class Erased(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Whose sums to erase: an account's of one tenant, or else users' of all tenants that begin
    with `prefix`."""

    prefix: str
    account: str | None = None
    user: str | None = None
    """None means all users."""
    end: int | None = None
    """If set, the sums from this quarter of an hour on stay."""

    @property
    def subject(self) -> str:
        """The name by which the audit trail knows it. The prefix is the event's `target`."""
        if self.account is not None:
            return subject_hash(f"usage of account {self.account}")
        return subject_hash("usage of users" if self.user is None else f"usage of user {self.user}")


class EraseUsage(msgspec.Struct, frozen=True, array_like=True, tag="usage-erase/1"):
    """A command that erases sums, and leaves the record by which a restore repeats that."""

    at_ms: int
    erased: Erased
    actor: Actor


class RestoreUsage(msgspec.Struct, frozen=True, array_like=True, tag="usage-restore/1"):
    """A command that stores sums from a backup or the archive, in place of any with their keys."""

    at_ms: int
    rows: list[UsageRow]
    """Rows for quarters of an hour. Those for their days follow from them."""
    clears: bool = False
    """Whether to remove all of the shard's sums first."""


UsageChange = Booking | Erased | RestoreUsage
