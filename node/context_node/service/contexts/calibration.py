"""Decides whether a provider's count is that of one window.

An answer can take several passes of the model, and its usage then adds them up. Some usage says so
(`formats.usage`). That of OpenAI's hosted tools, of Anthropic's code execution and the AI SDK's
`totalUsage` does not, so the window is asked too. Taken for one window, such a sum would evict most
of it.
"""

from collections.abc import Iterable, Iterator

from context_node.contexts.window.items import Item
from context_node.messages.parts import CALL_AND_RESULT, HOSTED, RESULT, PartInfo

SUM_RATIO_MIN = 1.7
"""Two passes cost at least twice the window, which the store may have counted too high."""


def may_be_a_sum(input_tokens: int, used_tokens: int, newest_first: Iterable[Item]) -> bool:
    """Whether a report of `input_tokens` for a window of `used_tokens` may be of several passes.

    A true count is as high if the app's tools cost as much as the window. Ignoring it does no harm:
    later reports are taken, when the window is larger.
    """
    marks = list(_last_turn(newest_first))
    if any(mark.kind == HOSTED for mark in marks):
        return True
    has_steps = any(mark.kind in (RESULT, CALL_AND_RESULT) for mark in marks)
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
