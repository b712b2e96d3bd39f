"""The tokens that providers charged for messages, and their sums by model."""

from typing import Final

import msgspec

COUNT_MAX: Final = 1_000_000_000
"""Maximum of each count of one message. The sum over a whole history then fits in 63 bits."""

MODEL_CHARACTERS_MAX: Final = 256

MODELS_MAX: Final = 32
"""Number of models that a context sums apart. Further ones are summed as `OTHER_MODELS`."""

OTHER_MODELS: Final = "other"
UNKNOWN_MODEL: Final = "unknown"


class TokenUsage(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The counts of one response, or a sum of them. They mean the same for every provider."""

    model: str
    """Empty until the message is prepared, if the client did not name it."""
    input_tokens: int = 0
    """All that the model read, with the tokens of the cache."""
    output_tokens: int = 0
    """All that it wrote, with its reasoning."""
    cache_read_tokens: int = 0
    cache_write_tokens: int = 0
    reasoning_tokens: int = 0

    @property
    def counts(self) -> tuple[int, ...]:
        return msgspec.structs.astuple(self)[1:]

    def as_json(self) -> bytes:
        """The `usage` of a stored message."""
        return msgspec.json.encode(msgspec.structs.asdict(self))


Sums = tuple[TokenUsage, ...]
"""One for each model, in the order of their first use."""


def add_usage(sums: Sums, usage: TokenUsage, sign: int = 1) -> Sums:
    """The sums with one more message. A `sign` of -1 takes back the one that was added last."""
    by_model = {each.model: each for each in sums}
    is_apart = usage.model in by_model or (sign > 0 and len(sums) < MODELS_MAX)
    model = usage.model if is_apart else OTHER_MODELS
    pairs = zip(by_model.get(model, TokenUsage(model)).counts, usage.counts, strict=True)
    by_model[model] = TokenUsage(model, *(max(0, old + sign * new) for old, new in pairs))
    return tuple(each for each in by_model.values() if any(each.counts))
