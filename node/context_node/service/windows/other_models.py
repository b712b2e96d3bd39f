"""Counts a window for a read that names another model than its context's.

The window is fitted only if it is above that model's budget, by that model's way of counting.
"""

from dataclasses import replace
from typing import NamedTuple

import msgspec

from context_node.contexts.apply.machine import recounted_item
from context_node.contexts.shard.commands import Defaults
from context_node.contexts.shard.context import Config, Context, ContextMeta, extra_tokens
from context_node.contexts.window.items import MARKER, Item
from context_node.contexts.window.preambles import Preamble
from context_node.contexts.window.window import Window
from context_node.formats.acceptance import model_named
from context_node.formats.names import plain_name
from context_node.service.models import defaults_for
from context_node.service.preambles import count_preamble
from context_node.service.preparation import MessagePreparer

GROWTH_MAX = 16
"""A window is counted again only above this fraction of the model's budget. Text takes at most
three times as many tokens with another model, and a page of a PDF twelve times. Files that
the context's model does not read cost almost nothing, so many bytes have the same effect."""


class Recounted(NamedTuple):
    """A context as if it had another model, and that model's budget."""

    meta: ContextMeta
    preamble: Preamble
    window: Window


def may_exceed(meta: ContextMeta, window: Window, model: str | None) -> bool:
    """Whether a window may be too large for the model of a read. The context's own budget holds for
    its own model, and for one of unknown size."""
    if not model or _is_own(meta.config, model):
        return False
    budget = model_named(model).budget_tokens
    tokens = window.tokens + max(0, extra_tokens(meta))
    return 0 < budget < max(GROWTH_MAX * tokens, window.size_bytes)


def _is_own(config: Config, model: str) -> bool:
    if model in (config.alias, config.model):
        return True
    is_same = plain_name(model) == plain_name(config.model)
    return is_same and model_named(model).budget_tokens == model_named(config.model).budget_tokens


async def too_large_for(
    model: str,
    preparer: MessagePreparer,
    context: Context,
    meta: ContextMeta,
    preamble: Preamble,
    window: Window,
) -> Recounted | None:
    """A window of the context with the counts of `model`, or None if it fits that model. The
    context keeps the counts, so that the next read counts only new messages."""
    wanted = defaults_for(model, Defaults())
    meta, window = msgspec.structs.replace(meta), window.copy()
    counted = context.recounted[1] if context.recounted and context.recounted[0] == model else {}
    new = [item for item in window.items if item.kind != MARKER and item not in counted]
    recounts = await preparer.recount(new, wanted.tokenizer, model) if new else ()
    fresh = {item: recounted_item(item, [each]) for item, each in zip(new, recounts, strict=True)}
    kept: dict[Item, Item] = {
        item: fresh.get(item) or counted.get(item) or item for item in window.items
    }
    context.recounted = model, kept

    sizes = await count_preamble(preamble, wanted.tokenizer)
    meta.preamble = msgspec.structs.replace(meta.preamble, sizes=sizes)
    meta.config = msgspec.structs.replace(
        meta.config,
        token_budget=wanted.token_budget,
        tokenizer=wanted.tokenizer,
        opening_tokens=wanted.opening_tokens,
    )
    # Reports may stand for tools that every model gets. That a count was too high does not carry
    # over.
    first, second, third = (max(0, extra) for extra in meta.extras)
    meta.extras = first, second, third
    items = [kept[item] for item in window.items]
    if sum(item.tokens for item in items) + extra_tokens(meta) <= wanted.token_budget:
        return None
    preamble = msgspec.structs.replace(preamble, sizes=sizes)
    return Recounted(meta, preamble, replace(window, recent=items))
