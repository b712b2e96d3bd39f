"""The tokens that providers charged for messages, and their sums by model."""

from typing import Final

import msgspec

from context_windows.formats.reading.usage import TokenUsage

MODELS_MAX: Final = 32
"""Number of models that a context sums apart. Further ones are summed as `OTHER_MODELS`."""

OTHER_MODELS: Final = "other"


Sums = tuple[TokenUsage, ...]
"""One for each model, in the order of their first use."""


class Payer(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """For whom a model was called."""

    prefix: str = ""
    """That of the tenant."""
    key_id: str = ""
    """Empty for a call that the store has made itself."""


def add_usage(sums: Sums, usage: TokenUsage, sign: int = 1) -> Sums:
    """The sums with one more message. A `sign` of -1 takes back the one that was added last."""
    by_model = {each.model: each for each in sums}
    is_apart = usage.model in by_model or (sign > 0 and len(sums) < MODELS_MAX)
    model = usage.model if is_apart else OTHER_MODELS
    pairs = zip(by_model.get(model, TokenUsage(model)).counts, usage.counts, strict=True)
    by_model[model] = TokenUsage(model, *(max(0, old + sign * new) for old, new in pairs))
    return tuple(each for each in by_model.values() if any(each.counts))
