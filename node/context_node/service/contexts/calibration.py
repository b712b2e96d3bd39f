"""Corrects the store's token counts using the usage that model providers report.

If the store counts 1,000 tokens in a window and the provider bills 1,200, the store adds 200 to its
count from then on. The code calls this correction the *extra*.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile

from context_node.state.shard.context import Context, calibration, calibration_max, extra_tokens
from context_windows.messages.parts import CALL_AND_RESULT, HOSTED, RESULT, PartInfo
from context_windows.models.catalog import model_profile
from context_windows.preparation.new_messages import NewMessage
from context_windows.preparation.prepared_messages import PreparedMessage
from context_windows.tokens.vocabularies import ESTIMATES
from context_windows.window.items import Item

USAGE_TOLERANCE_MIN = 50
"""How many tokens our count of a window may differ from the model provider's before ours is
corrected. For large windows, the tolerance is 2% instead. It saves a write after most model
calls."""

SUM_RATIO_MIN = 1.7
"""The threshold for suspecting that a provider's token usage is the sum of several model calls, as
a multiple of the window's tokens.

Two calls would give about 2. This is a little lower, because our own count may be too high.
"""

BILLED_RATIO_MIN = 0.6
"""If a provider bills less than this share of the window's tokens, the model cannot have been sent
the whole window. Such a figure is not used to correct the store's token count."""


def reported_extra(
    context: Context, billed: int, used: int, new: Sequence[PartInfo] = ()
) -> int | None:
    """Return how many tokens to add to our count of a window, so that it matches the provider's
    count.

    Returns None if the two already roughly agree, or if the provider's count is implausible.

    Args:
        billed: The provider's count of input tokens.
        used: Our count of the same input.
        new: The content of any messages that the same request appends.
    """
    extra = calibration(context.meta) + billed - used
    tolerance = max(USAGE_TOLERANCE_MIN, billed // 50)
    if (
        not billed
        or extra > calibration_max(context.meta) + tolerance
        or all(abs(known - extra) <= tolerance for known in context.meta.window.extras)
        or _may_be_a_sum(billed, used, [*new, *_last_turn(context.window.newest_first())])
    ):
        return None
    return extra


def answered_extra(
    context: Context, given: Sequence[NewMessage], prepared: Sequence[PreparedMessage]
) -> int | None:
    """Return how many tokens to add to our count of a window, so that it matches what the provider
    billed for a new answer. Returns None if the count should stay as it is.

    `given` holds the messages being appended, with the answer last. `prepared` holds the same
    messages with our token counts.
    """
    meta, window, last = context.meta, context.window, given[-1]
    model, writer = meta.config.model, last.usage.model if last.usage else ""
    is_named = model and writer not in ("", meta.config.alias)
    # A count from another tokenizer, or for a window that has since been rewritten, is not
    # comparable.
    if is_named and model_profile(writer).tokenizer != model_profile(model).tokenizer:
        return None
    if last.window_version is not None and last.window_version < window.rewritten_version:
        return None
    answer: list[PreparedMessage | Item] = [*takewhile(_is_answer, reversed(prepared))]
    if len(answer) == len(prepared):  # It may have begun in an earlier append.
        answer += takewhile(_is_answer, window.newest_first())
    sizes = meta.window.preamble.sizes
    # Assume that the model has read the window and the new messages that precede its answer.
    used = window.tokens + extra_tokens(meta) + sum(each.tokens for each in prepared)
    used += sizes.sent_in((last.source or {}).get("format", "parts")).tools - sizes.tools
    used -= sum(each.tokens for each in answer)
    billed, parts = last.billed_tokens, [part for each in prepared for part in each.parts]
    # An AI SDK UI message with a tool call reports the summed usage of all its steps.
    if billed < BILLED_RATIO_MIN * used or any(part.kind == CALL_AND_RESULT for part in parts):
        return None
    if model and meta.config.tokenizer not in ESTIMATES:
        # Text is counted exactly, so an overcount comes from something like a file, which may soon
        # leave the window. Never correct below our own count.
        billed = max(billed, used - max(0, calibration(meta)))
    return reported_extra(context, billed, used, parts)


def _is_answer(message: PreparedMessage | Item) -> bool:
    return message.role == "assistant"


def _may_be_a_sum(input_tokens: int, used_tokens: int, parts: Sequence[PartInfo]) -> bool:
    """Guess whether a provider's reported `input_tokens` adds up several model calls, as can happen
    when an answer uses tools.

    Such a total must be ignored. It would make the window seem far too large, and most messages
    would be evicted. `used_tokens` is our own count of the window, and `parts` describes the
    answer's content.
    """
    # OpenAI's hosted tools, Anthropic's code execution and the AI SDK's `totalUsage` report such
    # sums without saying so.
    if any(part.kind == HOSTED for part in parts):
        return True
    has_steps = any(part.kind in (RESULT, CALL_AND_RESULT) for part in parts)
    # A real count can be as high, if the app's tools cost as much as the window. Ignoring it is
    # harmless: later reports are accepted once the window has grown.
    return has_steps and input_tokens >= SUM_RATIO_MIN * used_tokens


def _last_turn(newest_first: Iterable[Item]) -> Iterator[PartInfo]:
    """Yield the content blocks (text, tool calls and tool results) of the latest answer in a
    window, starting with its newest message."""
    is_answered = False
    for item in newest_first:
        if item.role != "user" or item.is_results_alone():
            is_answered = True
            yield from item.parts
        elif is_answered:
            return
