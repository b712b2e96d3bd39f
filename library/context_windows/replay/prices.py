"""Computes the price of a model request from its token counts."""

from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

from context_windows.errors import InvalidInputError
from context_windows.models.catalog import model_profile
from context_windows.replay.prompt_caches import Input

OUTPUT_FACTOR = 5
"""The ratio of the output price to the input price for Claude. It is assumed for `--prices`, which
has no output price."""

TIER_TOKENS = 4_000
"""Request sizes are rounded up to a multiple of this many tokens to look up their rates. Some
models charge more for large requests, and those tiers start above such a multiple."""


class Rates(NamedTuple):
    """Prices in dollars per million tokens: for uncached input, cache reads, cache writes and
    output."""

    input: float
    read: float
    write: float
    output: float


class Prices(NamedTuple):
    """The prices for a replay: the user's `rates` if given, otherwise the list prices of
    `model`."""

    model: str
    rates: Rates | None = None

    def of(self, used: Input, output_tokens: int = 0) -> float:
        """Return the cost of one request in dollars."""
        rates = self.rates or _listed(self.model, max(1, -(-used.total // TIER_TOKENS)))
        plain = used.total - used.read - used.written
        cached = rates.read * used.read + rates.write * used.written
        return (rates.input * plain + cached + rates.output * output_tokens) / 1e6


def read_prices(model: str, given: Sequence[float] | None) -> Prices:
    """Return the prices for a replay. `given` contains the dollars per million tokens for uncached
    input, cache reads and cache writes; without it, the model's list prices are used. Raises
    `InvalidInputError` if the rates are invalid or the model's prices are unknown."""
    if given:
        if not (given[0] > 0 and all(0 <= each < 1e6 for each in given)):
            raise InvalidInputError("--prices takes dollars, as in --prices 3 0.3 3.75.")
        return Prices(model, Rates(given[0], given[1], given[2], OUTPUT_FACTOR * given[0]))
    try:
        _listed(model, 1)
    except LookupError:
        raise InvalidInputError(
            f"The prices of {model!r} are not known; give them as in --prices 3 0.3 3.75."
        ) from None
    return Prices(model)


@lru_cache(maxsize=4_096)
def _listed(model: str, tier: int) -> Rates:
    import genai_prices  # imported late, because only the `replay` extra installs it

    size = tier * TIER_TOKENS
    plain, read, written = (
        genai_prices.calc_price(usage, model_profile(model).name)
        for usage in (
            genai_prices.Usage(input_tokens=size, output_tokens=size),
            genai_prices.Usage(input_tokens=size, cache_read_tokens=size),
            genai_prices.Usage(input_tokens=size, cache_write_tokens=size),
        )
    )
    dollars = plain.input_price, read.input_price, written.input_price, plain.output_price
    return Rates(*(float(each) * 1e6 / size for each in dollars))
