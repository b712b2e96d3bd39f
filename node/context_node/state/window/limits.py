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
"""If the number of tokens available for messages changes by no more than this fraction, the window
is not rebuilt. This preserves the provider's prompt cache."""

ROOM_SHARE_MIN = 0.25
"""A window is rebuilt when its budget changes a lot relative to its room for unpinned messages. If
pinned messages leave almost no room, every change would look large. The room therefore counts as at
least this fraction of the budget."""


class Limits(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A fingerprint of the budget, model and policy with which a window was built. Comparing two of
    them shows whether the window should be rebuilt."""

    checksum: int = 0
    """A checksum of the model, tokenizer and policy with which a window was built, used to detect a
    change in any of them."""
    budget: int = 0
    """The number of tokens in the window's budget that are available for messages, after
    instructions and tools."""
    margin: int = 0
    """By how many tokens `budget` may change without the window being rebuilt."""

    def outgrows(self, earlier: "Limits") -> bool:
        """Return whether messages that were evicted under the `earlier` settings might fit now,
        because the budget is clearly larger or the model or policy has changed."""
        return self.checksum != earlier.checksum or self.budget > earlier.budget + earlier.margin

    def match(self, earlier: "Limits") -> bool:
        """Return whether a window built under the `earlier` settings can be reused: the model and
        policy are the same, and the budget is nearly the same."""
        return not self.outgrows(earlier) and self.budget >= earlier.budget - earlier.margin


def limits_of(plan: Plan, window: Window, model: str, tokenizer: str, corrected: int = 0) -> Limits:
    """Return a fingerprint of the settings with which a window is built, so that a later change can
    be detected.

    If the provider counts more tokens than we do, `plan.budget` has been lowered to compensate.
    `corrected` says by how many tokens.
    """
    named = f"{model} {tokenizer} {plan.trigger_ratio} {plan.target_ratio} {plan.strategy.checksum}"
    room = max(plan.room(window), plan.budget * ROOM_SHARE_MIN)
    # The correction is left out because it falls with each compaction, which a refill would then
    # undo.
    return Limits(crc32(named.encode()), plan.budget + corrected, int(room * SMALL_SHARE))
