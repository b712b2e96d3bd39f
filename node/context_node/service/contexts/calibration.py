"""Finds how many tokens a provider has counted more than the store: the extra of one report."""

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
"""Providers' counts that differ by this many tokens, or by 2 %, from what is known change nothing.
So most reports cost no write."""

SUM_RATIO_MIN = 1.7
"""Two passes cost at least twice the window, which the store may have counted too high."""

BILLED_RATIO_MIN = 0.6
"""An answer that was billed a smaller share of the window has not read all of it."""


def reported_extra(
    context: Context, billed: int, used: int, new: Sequence[PartInfo] = ()
) -> int | None:
    """The extra for a window of `used` tokens. None if it says nothing new, or is not credible for
    one window. `new` are parts of the last turn that the window does not have yet."""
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
    """`reported_extra` for an append whose last message has the usage of its response. Its model
    has read the window and the new messages, without the answer at their end."""
    meta, window, last = context.meta, context.window, given[-1]
    model, writer = meta.config.model, last.usage.model if last.usage else ""
    is_named = model and writer not in ("", meta.config.alias)
    if is_named and model_profile(writer).tokenizer != model_profile(model).tokenizer:
        return None
    if last.window_version is not None and last.window_version < window.rewritten_version:
        return None
    answer: list[PreparedMessage | Item] = [*takewhile(_is_answer, reversed(prepared))]
    if len(answer) == len(prepared):  # It may have begun in an earlier append.
        answer += takewhile(_is_answer, window.newest_first())
    sizes = meta.window.preamble.sizes
    used = window.tokens + extra_tokens(meta) + sum(each.tokens for each in prepared)
    used += sizes.sent_in((last.source or {}).get("format", "parts")).tools - sizes.tools
    used -= sum(each.tokens for each in answer)
    billed, parts = last.billed_tokens, [part for each in prepared for part in each.parts]
    # A UI message with a tool has the sum of its steps.
    if billed < BILLED_RATIO_MIN * used or any(part.kind == CALL_AND_RESULT for part in parts):
        return None
    if model and meta.config.tokenizer not in ESTIMATES:
        # Text is counted exactly. What was counted too high, such as a file, may leave at once.
        billed = max(billed, used - max(0, calibration(meta)))
    return reported_extra(context, billed, used, parts)


def _is_answer(message: PreparedMessage | Item) -> bool:
    return message.role == "assistant"


def _may_be_a_sum(input_tokens: int, used_tokens: int, parts: Sequence[PartInfo]) -> bool:
    """Whether a report of `input_tokens` for a window of `used_tokens` may be of several passes.
    `parts` are those of the last turn.

    An answer can take several passes of the model, and its usage then adds them up. Some usage says
    so (`formats.reading.usage`). That of OpenAI's hosted tools, of Anthropic's code execution and
    the AI SDK's `totalUsage` does not, so the window is asked too. Taken for one window, such a sum
    would evict most of it.

    A true count is as high if the app's tools cost as much as the window. Ignoring it does no harm:
    later reports are taken, when the window is larger.
    """
    if any(part.kind == HOSTED for part in parts):
        return True
    has_steps = any(part.kind in (RESULT, CALL_AND_RESULT) for part in parts)
    return has_steps and input_tokens >= SUM_RATIO_MIN * used_tokens


def _last_turn(newest_first: Iterable[Item]) -> Iterator[PartInfo]:
    """The parts behind the last question that has an answer, newest first."""
    is_answered = False
    for item in newest_first:
        if item.role != "user" or item.is_results_alone():
            is_answered = True
            yield from item.parts
        elif is_answered:
            return
