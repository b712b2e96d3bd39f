"""Detects whether a context's settings have changed enough that its window should be rebuilt.

    then = limits_of(old_plan, window, "gpt-4", "cl100k_base")
    now = limits_of(new_plan, window, "gpt-5.2", "o200k_base")
    now.outgrows(then)    # True: messages that have left the window may fit again

Small changes in the tokens available, as from a slightly shorter system prompt, are ignored.
Rebuilding the window for them would needlessly invalidate the provider's prompt cache.
"""

from zlib import crc32

import msgspec

from context_windows.compaction.plan import Plan
from context_windows.window.window import Window

SMALL_SHARE = 0.2
"""A small change to a context's token budget does not rebuild its window, which preserves the
provider's prompt cache. A change is small if it is at most this fraction of the room for
messages."""

ROOM_SHARE_MIN = 0.25
"""Keeps small budget changes from rebuilding a window that is nearly full of pinned messages.

A budget change is ignored if it is small compared with the space left for unpinned messages. In
that comparison, the space counts as at least this fraction of the budget.
"""


class Limits(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A compact record of the budget, model and policy that a window was built for. It is compared
    with the current settings to decide whether to rebuild the window."""

    checksum: int = 0
    """A checksum of the model, tokenizer and policy with which a window was built, used to detect a
    change in any of them."""
    budget: int = 0
    """The number of tokens in the window's budget that are available for messages, after
    instructions and tools."""
    margin: int = 0
    """The tolerance, in tokens, for comparing budgets. A change of budget up to this size is too
    small to rebuild the window for."""

    def outgrows(self, earlier: "Limits") -> bool:
        """Return whether these limits might leave room for messages that did not fit under
        `earlier`. That is so if the token budget is clearly larger, or the model or policy
        differs."""
        return self.checksum != earlier.checksum or self.budget > earlier.budget + earlier.margin

    def match(self, earlier: "Limits") -> bool:
        """Return whether a window built under the `earlier` settings can be reused: the model and
        policy are the same, and the budget is nearly the same."""
        return not self.outgrows(earlier) and self.budget >= earlier.budget - earlier.margin


def limits_of(plan: Plan, window: Window, model: str, tokenizer: str, corrected: int = 0) -> Limits:
    """Return a fingerprint of a window's settings, so that a later change to them can be detected.

    `corrected` is the number of tokens taken off the budget because the provider counts more tokens
    than we do. That adjustment is not a change of settings, so it is added back.
    """
    named = f"{model} {tokenizer} {plan.trigger_ratio} {plan.target_ratio} {plan.strategy.checksum}"
    room = max(plan.room(window), plan.budget * ROOM_SHARE_MIN)
    # The correction is left out because it falls with each compaction, which a refill would then
    # undo.
    return Limits(crc32(named.encode()), plan.budget + corrected, int(room * SMALL_SHARE))
