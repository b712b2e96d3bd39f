"""The bodies and responses of the routes for accounts."""

from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, UnsetType

from context_node.http.schema.queries import Prefix
from context_node.state.api.accounts import Grouping, Limit, LimitStatus, Price, Time

Name = Annotated[str, Meta(min_length=1, max_length=1_000)] | int
AccountName = Annotated[str, Meta(min_length=1, max_length=200)] | int
Limits = Annotated[list[Limit], Meta(max_length=8)]
PricesBody = Annotated[dict[Annotated[str, Meta(max_length=200)], Price], Meta(max_length=1_000)]


class AccountUsageBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Selects the usage to sum."""

    since: Time
    """It is rounded down to a quarter of an hour."""
    until: Time | None = None
    """It is rounded down too, unless it is in the present quarter of an hour."""
    account: AccountName | UnsetType = UNSET
    """By default, all accounts of the tenant."""
    user: Name | UnsetType = UNSET
    """By default, all senders."""
    by: Grouping | None = None
    """What the `rows` are. A day is one of UTC."""
    limit: Annotated[int, Meta(ge=1, le=100_000)] = 100
    """The most rows."""
    prices: PricesBody = {}
    """By the name of the model. With them, each row has its `cost`."""
    limits: Limits = []
    """The limits of which to say what is left, as a question of `user` in `account` would find."""
    prefix: Prefix = ""
    """The tenant. By default it is that of the API key."""
    context_prefix: Prefix = ""
    """In place of `prefix`: how the ids of your contexts begin. The node finds their tenant."""


class AccountRow(msgspec.Struct, frozen=True):
    """What an account, a user, a model or a day has used."""

    name: str
    """Empty for the unnamed account, and for senders whom the app has not named."""
    answers: int
    input_tokens: int
    """This and the next four are what providers have reported."""
    output_tokens: int
    cache_read_tokens: int
    cache_write_tokens: int
    reasoning_tokens: int
    estimated_input_tokens: int
    """The node's own count for calls without a report. It is not part of `input_tokens`."""
    estimated_output_tokens: int
    tokens: int
    """All input and output, with the estimates. A limit on tokens counts these."""
    cost: float | UnsetType = UNSET
    """With `prices`: the cost of all tokens."""
    prefix: str | UnsetType = UNSET
    """The tenant of an account or a user, if it is not the one that was asked for."""


class AccountUsageResponse(msgspec.Struct, frozen=True):
    """The answers and tokens of a period."""

    total: AccountRow
    rows: list[AccountRow]
    """The heaviest first: by cost, then by tokens, then by answers."""
    has_more: bool
    """Whether `limit` has cut the rows."""
    limits: list[LimitStatus]


class AccountErasureBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Names the account to erase."""

    account: AccountName
    prefix: Prefix = ""
    """The tenant. By default it is that of the API key."""
    context_prefix: Prefix = ""
    """In place of `prefix`: how the ids of your contexts begin. The node finds their tenant."""


class AccountErasureResponse(msgspec.Struct, frozen=True):
    """The result of an account's erasure."""

    request_id: str
    """Finds the erasure in the audit trail."""
    erased: bool
    """False if the account had no usage, or was erased before."""
