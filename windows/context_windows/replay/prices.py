"""What a request to a model costs."""

from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

from context_windows.errors import InvalidInputError
from context_windows.models.catalog import model_profile
from context_windows.replay.prompt_caches import Input

OUTPUT_FACTOR = 5
"""Claude's output costs so many times its input. It is assumed if no output price is given."""

TIER_TOKENS = 4_000
"""Large requests may have higher prices. These begin above a multiple of this size."""


class Rates(NamedTuple):
    """Dollars for a million tokens."""

    input: float
    read: float
    write: float
    output: float


class Prices(NamedTuple):
    """The `rates` that were given, or else the list prices of the `model`."""

    model: str
    rates: Rates | None = None

    def of(self, used: Input, output_tokens: int = 0) -> float:
        """In dollars."""
        rates = self.rates or _listed(self.model, max(1, -(-used.total // TIER_TOKENS)))
        plain = used.total - used.read - used.written
        cached = rates.read * used.read + rates.write * used.written
        return (rates.input * plain + cached + rates.output * output_tokens) / 1e6


def read_prices(model: str, given: Sequence[float] | None) -> Prices:
    """`given` has the rates for uncached, read and written input. Raises `InvalidInputError`."""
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
    import genai_prices  # Only the extra `replay` has it.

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
