"""Applies a model's rates: finds the profile to count with, and works out the cost of an image.

The formulas are from developers.openai.com ("images-vision"), platform.claude.com ("vision") and
ai.google.dev ("tokens"). docs/design/formats.md compares them with real bills.
"""

import math
from typing import Final

from context_windows.models.catalog import Model, profile_of, tokenizer_profile
from context_windows.models.profiles import ImageRate, ModelProfile

Size = tuple[int, int]
"""Width and height in pixels."""

INSERTED_ANSWER_TOKENS: Final = 8
"""The cost of the answer that a chat template needs between a result and a user's message. A
message is counted before the next one is known, so each result pays for it."""


def counting_profile(tokenizer: str, model: Model) -> ModelProfile:
    """The profile whose rates apply. Without a model, it is one that suits the tokenizer."""
    profile = profile_of(model)
    return profile if profile.name else tokenizer_profile(tokenizer)


def cost_factors(tokenizer: str, model: Model) -> tuple[object, ...]:
    """Everything that decides the cost of a message. If it is equal, so are all counts."""
    profile = counting_profile(tokenizer, model)
    of_model = profile.rates, profile.media, profile.provider, inserted_answer_tokens(profile)
    return tokenizer, *of_model, reads_reasoning(profile)


def reads_reasoning(model: ModelProfile) -> bool:
    """Whether earlier reasoning can reach the model, and so costs tokens."""
    return not model.is_open or bool(model.rules.reasoning_field)


def inserted_answer_tokens(model: ModelProfile) -> int:
    """The tokens that each tool result reserves for an answer that the writer may insert."""
    is_needed = model.rules.chat_template and model.rules.tools
    return INSERTED_ANSWER_TOKENS + model.rates.template.message if is_needed else 0


def image_tokens(rate: ImageRate, size: Size, detail: str) -> int:
    """The cost of an image of this size. `detail` is OpenAI's setting for its resolution."""
    match rate.method:
        case "flat":
            return rate.tokens_max
        case "patches":  # Each row ends with a token of its own.
            squares = _squares((size[0] + rate.side_px, size[1]), rate.side_px)
            return max(rate.tokens_min, min(rate.tokens_max, squares))
        case "pixels":
            width, height = _shrunk(size, rate.side_px, max(size))
            return min(rate.tokens_max, math.ceil(width * height / 750))
        case "openai_patches":
            by_detail = {"high": min(rate.patches_max, 2500), "original": 10_000}
            patches = min(_squares(size, 32), by_detail.get(detail, rate.patches_max))
            return math.ceil(patches * rate.factor)
        case "openai_tiles":
            return _openai_tiles(size, detail)
        case "gemini_tiles":
            return 258 * _squares(size, 768)


def _openai_tiles(size: Size, detail: str) -> int:
    """OpenAI scales an image to fit 2048 × 2048, and then its short side to 768. It charges 85
    tokens, and 170 for each tile of 512 × 512 that the image touches."""
    if detail == "low":
        return 85
    size = _shrunk(size, 2048, max(size))
    return 85 + 170 * _squares(_shrunk(size, 768, min(size)), 512)


def _squares(size: Size, side_px: int) -> int:
    return math.ceil(size[0] / side_px) * math.ceil(size[1] / side_px)


def _shrunk(size: Size, side_px: int, actual_px: int) -> Size:
    """Scale a size down so that a side of `actual_px` becomes `side_px`, rounding half up."""
    if actual_px <= side_px:
        return size
    width, height = ((2 * side * side_px + actual_px) // (2 * actual_px) for side in size)
    return max(1, width), max(1, height)
