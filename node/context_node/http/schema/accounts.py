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
    """The start of the period. It is rounded down to a quarter of an hour."""
    until: Time | None = None
    """The end of the period. It is rounded down too, unless it is in the present quarter of an
    hour."""
    account: AccountName | UnsetType = UNSET
    """The account to report. By default, all accounts of the tenant are summed."""
    user: Name | UnsetType = UNSET
    """The sender to report. By default, all senders are summed."""
    by: Grouping | None = None
    """What each of the `rows` stands for. Days are in UTC."""
    limit: Annotated[int, Meta(ge=1, le=100_000)] = 100
    """Maximum number of rows."""
    prices: PricesBody = {}
    """The prices by the name of the model. With them, each row has its `cost`."""
    limits: Limits = []
    """Limits to report on. The response says how much of each a user message from `user` in
    `account` would find used and left."""
    prefix: Prefix = ""
    """The tenant. By default it is that of the API key."""
    context_prefix: Prefix = ""
    """In place of `prefix`: how the ids of your contexts begin. The node finds their tenant."""


class AccountRow(msgspec.Struct, frozen=True):
    """What an account, a user, a model or a day has used."""

    name: str
    """Empty for the unnamed account, and for senders whom the app has not named."""
    answers: int
    """The answers that have counted. An answer whose model has reported nothing yet is listed under
    the chat's model."""
    input_tokens: int
    """The input that providers have reported, including cached tokens."""
    output_tokens: int
    """The output that providers have reported, including reasoning."""
    cache_read_tokens: int
    """The part of `input_tokens` that was read from a prompt cache."""
    cache_write_tokens: int
    """The part of `input_tokens` that was written to a prompt cache."""
    reasoning_tokens: int
    """The part of `output_tokens` that was reasoning."""
    estimated_input_tokens: int
    """The node's own count of the input, from messages with `usage_estimated`. It is not part of
    `input_tokens`, and a later report replaces it."""
    estimated_output_tokens: int
    """The node's own count of the output of those messages."""
    tokens: int
    """All input and output, with the estimates. A limit on tokens counts these."""
    cost: float | UnsetType = UNSET
    """With `prices`: the cost of the reported and the estimated tokens. A limit on cost counts
    this."""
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
