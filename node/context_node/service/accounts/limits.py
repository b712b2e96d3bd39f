"""Prices tokens, and says how much of a limit is left. This module is pure."""

import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import Final

import msgspec

from context_node.state.api.accounts import Limit, LimitStatus, Price, Prices
from context_node.state.api.errors import InvalidRequest, LimitReached
from context_node.state.shard.accounts import QUARTER_MS, Counts

COST_DIGITS: Final = 9
"""Costs are rounded to this many decimals, so that ten times 0.1 reach a limit of 1."""

_SNAPSHOT: Final = re.compile(r"[-@](?:[0-9]{4}-[0-9]{2}-[0-9]{2}|[0-9]{8})$")


class PriceList:
    """Finds the price of a model. An unlisted one gets the highest price of each kind of token."""

    def __init__(self, prices: Prices) -> None:
        self._rates = {model: _rates(price) for model, price in prices.items()}
        self._highest = tuple(map(max, zip(*self._rates.values(), strict=True))) or (0, 0, 0, 0)

    def cost(self, model: str, counts: Counts) -> float:
        # Providers report the dated snapshot of the model that an app has named.
        rates = self._rates.get(model) or self._rates.get(_SNAPSHOT.sub("", model), self._highest)
        cached = counts.cache_read_tokens, counts.cache_write_tokens
        plain = max(0, counts.input_tokens - sum(cached)) + counts.estimated_input_tokens
        tokens = plain, counts.output_tokens + counts.estimated_output_tokens, *cached
        return sum(count * rate for count, rate in zip(tokens, rates, strict=True)) / 1e6


def check_limits(limits: Iterable[Limit], prices: Prices) -> None:
    """Raise `InvalidRequest` for a limit that cannot be checked."""
    for limit in limits:
        if len(limit.amounts) != 1:
            text = "Give each limit exactly one of answers, tokens and cost."
            raise InvalidRequest(text, field="limits")
        if limit.unit == "cost" and not prices:
            raise InvalidRequest("A limit on cost needs prices.", field="prices")


def quarter_of(time: datetime) -> int:
    return max(0, int(time.timestamp() * 1000) // QUARTER_MS)


def status_of(limit: Limit, by_model: Mapping[str, Counts], prices: Prices) -> LimitStatus:
    used: float
    match limit.unit:
        case "answers":
            used = sum(counts.answers for counts in by_model.values())
        case "tokens":
            used = sum(counts.tokens for counts in by_model.values())
        case "cost":
            listed = PriceList(prices)
            used = sum(listed.cost(model, counts) for model, counts in by_model.items())
    used = max(0, round(used, COST_DIGITS))
    left = max(0, round(limit.amounts[limit.unit] - used, COST_DIGITS))
    return LimitStatus(**msgspec.structs.asdict(limit), used=used, left=left)


def refusal(statuses: Sequence[LimitStatus], reached: LimitStatus) -> LimitReached:
    """Return the error for a question. Its user may read it, so it names no amount of money."""
    who, whose = ("Your account has", "its") if reached.shared else ("You have", "your")
    amount = reached.amounts[reached.unit]
    unit = reached.unit.removesuffix("s") if amount == 1 else reached.unit
    limit = "spending limit" if reached.unit == "cost" else f"limit of {amount:,} {unit}"
    text = f"{who} reached {whose} {limit}."
    return LimitReached(text, limits=msgspec.to_builtins(list(statuses)))


def _rates(price: Price) -> tuple[float, ...]:
    cached = price.cache_read, price.cache_write
    return price.input, price.output, *[price.input if rate is None else rate for rate in cached]
