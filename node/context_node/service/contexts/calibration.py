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
"""The number of tokens by which our count of a window may always differ from the model provider's
without being corrected. Ignoring small differences avoids a write after most model calls."""

SUM_RATIO_MIN = 1.7
"""A threshold for detecting that a provider has reported the total usage of several model calls
instead of one.

It applies to the ratio of reported input tokens to our own count. Two calls give about 2, and 1.7
allows for error in our count.
"""

BILLED_RATIO_MIN = 0.6
"""The store corrects its token estimates with the usage that providers report. A report below this
fraction of the estimate is ignored, because the model cannot have been sent the whole window."""


def reported_extra(
    context: Context, billed: int, used: int, new: Sequence[PartInfo] = ()
) -> int | None:
    """Return how many tokens to add to our uncorrected count of a window, so that it matches the
    model provider's count.

    Returns None if the stored correction is already close enough, or if the provider's count is
    implausible.

    Args:
        billed: The provider's count of input tokens.
        used: Our count of the same input, including the stored correction.
        new: The content being appended. If it has tool calls, `billed` may be the total
            of several requests, which is useless for this comparison.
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
    """Return how many tokens to add to our estimates of this chat's prompts, based on the usage
    that the provider reported. None means no change.

    `given` holds the messages being appended. The last is the model's answer, which carries that
    usage. `prepared` holds the same messages with our token counts.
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
    """Guess whether a provider's token count is a total over several model calls, and so useless as
    the size of one window. This can happen when an answer uses tools.

    Args:
        input_tokens: The count that the provider reported.
        used_tokens: Our own count of the window.
        parts: The answer's content, such as text and tool calls.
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
    """Yield the text, tool calls and tool results of the model's latest answer, given a window's
    messages in reverse order."""
    is_answered = False
    for item in newest_first:
        if item.role != "user" or item.is_results_alone():
            is_answered = True
            yield from item.parts
        elif is_answered:
            return
