"""Detects when messages that were dropped from a window may fit again, for example after a switch
to a larger model.

The window is then rebuilt. Small gains, as from a slightly shorter system prompt, are ignored,
because a rebuild invalidates the provider's prompt cache.
"""

from zlib import crc32

import msgspec

from context_windows.compaction.plan import Plan
from context_windows.window.window import Window

SMALL_SHARE = 0.2
"""A change to a context's token budget counts as small up to this fraction of the space for
messages. Small changes do not rebuild the window, which keeps the provider's prompt cache warm."""

ROOM_SHARE_MIN = 0.25
"""Keeps a tiny change of the token budget from causing a window to be rebuilt.

Changes are measured relative to the space available for messages, which can be nearly zero. That
space is therefore counted as at least this fraction of the budget.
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
    """How many tokens the budget may change by before the window has to be rebuilt."""

    def outgrows(self, earlier: Limits) -> bool:
        """Return whether a window might hold more messages under these limits than under `earlier`.

        True if the token budget has clearly grown. Also true if the model or policy has changed,
        since either affects what fits.
        """
        return self.checksum != earlier.checksum or self.budget > earlier.budget + earlier.margin

    def match(self, earlier: Limits) -> bool:
        """Return whether a window built under the `earlier` settings can be reused: the model and
        policy are the same, and the budget is nearly the same."""
        return not self.outgrows(earlier) and self.budget >= earlier.budget - earlier.margin


def limits_of(plan: Plan, window: Window, model: str, tokenizer: str, corrected: int = 0) -> Limits:
    """Return a fingerprint of a window's settings, so that a later change to them can be detected.

    `corrected` is the number of tokens that the node has deducted from the budget to allow for
    counting errors. The fingerprint ignores this deduction.
    """
    named = f"{model} {tokenizer} {plan.trigger_ratio} {plan.target_ratio} {plan.strategy.checksum}"
    room = max(plan.room(window), plan.budget * ROOM_SHARE_MIN)
    # The correction is left out because it falls with each compaction, which a refill would then
    # undo.
    return Limits(crc32(named.encode()), plan.budget + corrected, int(room * SMALL_SHARE))
