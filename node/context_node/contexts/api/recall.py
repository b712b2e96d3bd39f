"""The settings of recall, and what an append reports about it."""

from typing import Literal

import msgspec

from context_node.contexts.api.searches import Coverage

When = Literal["asked", "auto", "always"]

Skipped = Literal[
    "not_needed",
    "no_match",
    "no_room",
    "timeout",
    "archive_unavailable",
    "search_off",
    "search_failed",
]
"""Why a question has no block. `not_needed`: the window has all messages, or with `auto` a match
that is good enough. `no_match`: no message outside the window matches. `no_room`: the messages that
must stay leave none. With the others the search gave no result."""

TOKENS_MAX = 32_000
"""Maximum of `RecallSettings.tokens`. The record of a context has the blocks of its window."""


class RecallSettings(msgspec.Struct, frozen=True):
    """For which questions a policy brings back messages that have left the window."""

    when: When = "auto"
    tokens: int | None = None
    """Maximum size of a block, [64, `TOKENS_MAX`]; None follows the budget."""
    ratio: float | None = None
    """`auto` recalls if the best message outside the window scores more than so many times as much
    as the best one in it; None follows the budget."""


class RecallResult(msgspec.Struct, frozen=True, omit_defaults=True):
    """The messages in the block of a question and its size, or why it has none."""

    seqs: tuple[int, ...]
    tokens: int
    skipped: Skipped | None = None
    embeddings: Coverage = "off"
    """Of its search, if there was one."""


def skipped(reason: Skipped) -> RecallResult:
    """The result for a question without a block."""
    return RecallResult((), 0, reason)
