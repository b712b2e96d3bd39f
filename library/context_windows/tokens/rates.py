"""Selects the model profile to count tokens with, and computes the token cost of images.

The formulas are from developers.openai.com ("images-vision"), platform.claude.com ("vision") and
ai.google.dev ("tokens"). docs/figures.md compares them with real bills.
"""

import math
from typing import Final

from context_windows.models.catalog import Model, profile_of, tokenizer_profile
from context_windows.models.profiles import ImageRate, ModelProfile

Size = tuple[int, int]
"""Width and height in pixels."""

INSERTED_ANSWER_TOKENS: Final = 8
"""The tokens of the filler assistant message that chat templates need between a tool result and a
user message. Every tool result reserves them, because it is counted before the next message is
known."""


def counting_profile(tokenizer: str, model: Model) -> ModelProfile:
    """The model profile whose token rates apply. If no model is named, a typical profile for the
    tokenizer is used."""
    profile = profile_of(model)
    return profile if profile.name else tokenizer_profile(tokenizer)


def cost_factors(tokenizer: str, model: Model) -> tuple[object, ...]:
    """All settings that affect token counts. Two combinations of tokenizer and model with equal
    factors give the same count for every message."""
    profile = counting_profile(tokenizer, model)
    of_model = profile.rates, profile.media, profile.provider, inserted_answer_tokens(profile)
    return tokenizer, *of_model, reads_reasoning(profile)


def reads_reasoning(model: ModelProfile) -> bool:
    """Whether earlier reasoning can be sent to this model, and therefore costs tokens."""
    return not model.is_open or bool(model.rules.reasoning_field)


def inserted_answer_tokens(model: ModelProfile) -> int:
    """The tokens that each tool result reserves for a filler assistant message, which may have to
    be inserted after it; 0 if the model never needs one."""
    is_needed = model.rules.chat_template and model.rules.tools
    return INSERTED_ANSWER_TOKENS + model.rates.template.message if is_needed else 0


def image_tokens(rate: ImageRate, size: Size, detail: str) -> int:
    """The tokens of an image of this size. `detail` is OpenAI's setting for the image's
    resolution."""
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
