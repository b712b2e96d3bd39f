"""Tracks the token usage that model providers report, per message and in totals per model."""

from typing import Final

import msgspec

from context_windows.formats.reading.usage import TokenUsage

MODELS_MAX: Final = 32
"""The maximum number of models for which a context keeps separate token usage totals. Any further
models are counted together under the name `other`."""

OTHER_MODELS: Final = "other"


Sums = tuple[TokenUsage, ...]
"""The total token usage of each model, in order of first use."""


class Payer(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The tenant and API key to which a model call is attributed."""

    prefix: str = ""
    """Identifies the tenant, by the prefix with which all of its context ids begin."""
    key_id: str = ""
    """The id of the API key to which a model call's token usage is attributed. Empty if Context
    Store made the call itself."""


def add_usage(sums: Sums, usage: TokenUsage, sign: int = 1) -> Sums:
    """Add a message's token usage to the totals by model, or subtract it again if `sign` is -1."""
    by_model = {each.model: each for each in sums}
    is_apart = usage.model in by_model or (sign > 0 and len(sums) < MODELS_MAX)
    model = usage.model if is_apart else OTHER_MODELS
    pairs = zip(by_model.get(model, TokenUsage(model)).counts, usage.counts, strict=True)
    by_model[model] = TokenUsage(model, *(max(0, old + sign * new) for old, new in pairs))
    return tuple(each for each in by_model.values() if any(each.counts))
