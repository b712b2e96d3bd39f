"""Recall in requests and responses."""

from typing import Annotated

import msgspec
from msgspec import Meta

from context_node.contexts.api.recall import (
    TOKENS_MAX,
    RecallSettings,
    Skipped,
    When,
)
from context_node.contexts.api.searches import Coverage
from context_node.http.schema.fields import Count, Seq


class Recall(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Brings back messages that have left the window, as a block of at most `tokens` before a
    user's message. `when` is `always`, `asked` (only for an append with `recall=true`) or `auto`,
    the default: if the best match outside the window scores more than `ratio` times as much as
    the best one in it. By default `tokens` follows the budget, and `ratio` is 1.5, or 1 from a
    budget of 8,000 on."""

    when: When | None = None
    tokens: Annotated[int, Meta(ge=64, le=TOKENS_MAX)] | None = None
    ratio: Annotated[float, Meta(ge=0, le=100)] | None = None


class RecallResponse(msgspec.Struct, frozen=True):
    """The messages that were recalled for the question, and the size of their block. If there are
    none, `skipped` says why. Only for a key with the scope `read`. `embeddings` is as in a
    search, on a node with a model."""

    seqs: list[Seq]
    tokens: Count
    skipped: Skipped | msgspec.UnsetType = msgspec.UNSET
    embeddings: Coverage | msgspec.UnsetType = msgspec.UNSET


def recall_settings(given: Recall | None) -> RecallSettings | None:
    """The settings of a request, with the defaults."""
    if given is None:
        return None
    return RecallSettings(given.when or "auto", given.tokens, given.ratio)


def shown_recall(settings: RecallSettings | None) -> Recall | msgspec.UnsetType:
    """The settings for a response."""
    if settings is None:
        return msgspec.UNSET
    return Recall(settings.when, settings.tokens, settings.ratio)
