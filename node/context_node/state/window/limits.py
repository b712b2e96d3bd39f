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
"""The largest change of the room that counts as small, as a share of that room."""

ROOM_SHARE_MIN = 0.25
"""A pinned prefix may leave almost no room. Changes are then compared with this share of the
budget."""


class Limits(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The settings that decide which messages a window has."""

    checksum: int = 0
    """Of the model, the tokenizer, the strategy and the ratios."""
    budget: int = 0
    """What the budget leaves for messages, in tokens."""
    margin: int = 0
    """The largest change of `budget` that counts as small, in tokens."""

    def outgrows(self, earlier: "Limits") -> bool:
        """Whether these limits may keep something that the earlier ones have removed."""
        return self.checksum != earlier.checksum or self.budget > earlier.budget + earlier.margin

    def match(self, earlier: "Limits") -> bool:
        """Whether a window that was made for the earlier limits serves these too."""
        return not self.outgrows(earlier) and self.budget >= earlier.budget - earlier.margin


def limits_of(plan: Plan, window: Window, model: str, tokenizer: str, corrected: int = 0) -> Limits:
    """The limits of a window under a plan, with the token counts of a model. The plan's budget has
    been `corrected` by so many tokens after reports of usage. That is left out, because it falls
    with each compaction, which a refill would then undo."""
    named = f"{model} {tokenizer} {plan.trigger_ratio} {plan.target_ratio} {plan.strategy.checksum}"
    room = max(plan.room(window), plan.budget * ROOM_SHARE_MIN)
    return Limits(crc32(named.encode()), plan.budget + corrected, int(room * SMALL_SHARE))
