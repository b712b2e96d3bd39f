"""Tells whether a window was compacted for other settings than the present ones.

    then = limits_of(old_plan, window, "gpt-4", "cl100k_base")
    now = limits_of(new_plan, window, "gpt-5.2", "o200k_base")
    now.outgrows(then)    # True: messages that have left the window may fit again

A small difference of the budget does not count, so a corrected token count or a shorter prompt
keeps the provider's prompt cache.
"""

from zlib import crc32

import msgspec

from context_windows.compaction.plan import Plan
from context_windows.window.window import Window

SMALL_SHARE = 0.2
"""The share by which the room for messages may change without the window being rebuilt."""

ROOM_SHARE_MIN = 0.25
"""Whether a change of budget is large enough to rebuild a window is judged relative to the room for
messages. That room counts as at least this share of the budget, even if pinned messages leave
less."""


class Limits(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The settings that decide which messages a window has."""

    checksum: int = 0
    """A checksum of the model, the tokenizer, the strategy and the compaction ratios."""
    budget: int = 0
    """What the budget leaves for messages, in tokens."""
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
    """Summarize the settings under which a window is compacted, so that a later change can be
    detected. `corrected` is the tokens that were taken off the plan's budget because the provider
    counts more than we do."""
    named = f"{model} {tokenizer} {plan.trigger_ratio} {plan.target_ratio} {plan.strategy.checksum}"
    room = max(plan.room(window), plan.budget * ROOM_SHARE_MIN)
    # The correction is left out because it falls with each compaction, which a refill would then
    # undo.
    return Limits(crc32(named.encode()), plan.budget + corrected, int(room * SMALL_SHARE))
