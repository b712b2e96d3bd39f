"""Requests and results of accounts: who pays for an answer, and how much they may use."""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Annotated, Final, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

ACCOUNTS_LEVEL: Final = 7
"""The feature level from which turns have accounts."""

Amount = Annotated[int, Meta(ge=0, le=2**53)]
Money = Annotated[float, Meta(ge=0, le=1e15)]
Time = Annotated[datetime, Meta(tz=True)]

Unit = Literal["answers", "tokens", "cost"]
Grouping = Literal["account", "user", "model", "day"]


class Bill(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Who pays for a turn."""

    tenant: str
    account: str
    """Empty for the tenant's unnamed account."""
    user: str | None
    """The sender. Empty if the app has named none, and None once the user is erased."""


class Price(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What a million tokens of a model cost, in a currency of your choice."""

    input: Money
    output: Money
    cache_read: Money | None = None
    """By default, the price of `input`."""
    cache_write: Money | None = None
    """By default, the price of `input`."""


Prices = Mapping[str, Price]


class Limit(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """How much may be used in a period. Give exactly one of `answers`, `tokens` and `cost`."""

    answers: Amount | UnsetType = UNSET
    tokens: Amount | UnsetType = UNSET
    """Input and output tokens together."""
    cost: Money | UnsetType = UNSET
    """In the currency of `prices`."""
    since: Time
    """The start of the period. It is rounded down to a quarter of an hour."""
    shared: bool = False
    """Whether the limit is for the whole account. By default it is for each sender."""

    @property
    def amounts(self) -> dict[Unit, float]:
        given: dict[Unit, float | UnsetType]
        given = {"answers": self.answers, "tokens": self.tokens, "cost": self.cost}
        return {unit: amount for unit, amount in given.items() if amount is not UNSET}

    @property
    def unit(self) -> Unit:
        return next(iter(self.amounts))


class LimitStatus(Limit, frozen=True, kw_only=True):
    """A limit, and how much of it is used."""

    used: float
    left: float
    """How much remains. It is never negative."""


class Terms(msgspec.Struct, frozen=True):
    """What a request for an answer says about paying for it."""

    tenant: str
    account: str
    limits: Sequence[Limit] = ()
    prices: Prices = {}


class Scope(msgspec.Struct, frozen=True):
    """Selects sums. Times are quarters of an hour since 1970, and the period is [first, end)."""

    prefix: str
    """The tenant. Those whose prefixes begin with it count too."""
    account: str | None
    user: str | None
    """None selects the totals of the accounts, which include erased users."""
    first: int
    end: int
