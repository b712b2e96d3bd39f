"""The window that a read renders, before it has a format: stored or past, and fitted if need be.

A read may name another model than its context's. The window is then fitted only if it is above that
model's budget, by that model's way of counting.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import msgspec

from context_node.admission.scheduler import in_thread
from context_node.contexts.api.views import WindowMetadata
from context_node.contexts.apply.recounts import recounted_item
from context_node.contexts.compaction.fitting import Fitting
from context_node.contexts.compaction.plan import Plan
from context_node.contexts.render import render_window, window_metadata
from context_node.contexts.shard.commands import Defaults
from context_node.contexts.shard.context import (
    Config,
    Context,
    ContextMeta,
    Recounted,
    extra_tokens,
    messages_budget,
)
from context_node.contexts.window.items import MARKER, Item
from context_node.contexts.window.preambles import NO_PREAMBLE, Preamble, PreambleInfo, Sizes
from context_node.contexts.window.window import Window
from context_node.formats.acceptance import model_named, plain_name
from context_node.replication.replica import Replica
from context_node.service.base.history import HistoryReader
from context_node.service.base.models import defaults_for, model_members
from context_node.service.base.preambles import count_preamble
from context_node.service.base.preparation import MessagePreparer
from context_node.service.windows.past_windows import read_past_window

FITTED_HERE_MAX = 500
"""Larger windows are fitted to another budget in a thread: it takes up to 0.3 s."""

GROWTH_MAX = 16
"""A window is counted again only above this fraction of the model's budget. Text takes at most
three times as many tokens with another model, and a page of a PDF twelve times. Files that
the context's model does not read cost almost nothing, so many bytes have the same effect."""


@dataclass(slots=True)
class Source:
    """A window with what its metadata depends on. `meta`, `window` and `stored` may be the
    context's own, so a reader that awaits needs a `copy`."""

    meta: ContextMeta
    preamble: Preamble
    plan: Plan
    window: Window
    stored: Window
    """The window before it was fitted."""
    version: int
    last_seq: int
    head_seq: int
    epoch: object
    """While it is equal, the first `sealed_count` items have only grown at their end."""
    sealed_count: int

    def copy(self) -> "Source":
        """The source as it is now."""
        stored = self.stored.copy()
        window = stored if self.window is self.stored else self.window.copy()
        return replace(self, meta=self.meta.copy(), window=window, stored=stored)

    def metadata(self) -> WindowMetadata:
        """What the window says besides its messages."""
        return window_metadata(
            after_adoption(self.meta, self.window),
            self.plan,
            version=self.version,
            last_seq=self.last_seq,
            head_seq=self.head_seq,
            tokenizer=self.meta.config.tokenizer,
            about_model=model_members(self.meta.config),
            extra_tokens=extra_tokens(self.meta),
            preamble=self.preamble,
        )

    def render(self) -> bytes:
        """The whole window as JSON, in the format `parts`."""
        return render_window(self.metadata(), self.window.items, self.preamble)


def present_source(replica: Replica, context: Context, items_max: int) -> Source:
    """The stored window."""
    meta, window = replica.machine.live_meta(context), context.window
    preamble = replica.machine.preamble(meta.config, context.preamble)
    plan = replica.machine.live_plan(context, items_max)
    position = meta.version, meta.last_seq, meta.head_seq, context.epoch, context.sealed_count
    return Source(meta, preamble, plan, window, window, *position)


async def past_source(
    histories: HistoryReader, replica: Replica, context: Context, items_max: int, version: int
) -> Source:
    """The window at an earlier version. Budget and flags follow the present configuration, which
    has no versions. Instructions and tools are left out if they have changed since."""
    meta = replica.machine.live_meta(context).copy()
    preamble = replica.machine.preamble(meta.config, context.preamble)
    plan = replica.machine.live_plan(context, items_max)
    window, last_seq, head_seq = await read_past_window(histories, replica, context, version)
    if meta.window.preamble.version is None or version < meta.window.preamble.version:
        preamble, meta.window.preamble = NO_PREAMBLE, PreambleInfo()
        plan = replace(plan, budget=messages_budget(meta))
    position = version, last_seq, head_seq, object(), window.count
    return Source(meta, preamble, plan, window, window, *position)


async def fitted(
    source: Source, budget_tokens: int | None, fitting: Fitting | None
) -> tuple[Source, Fitting]:
    """The source fitted to its plan, with `budget_tokens` if given. `fitting` is the result of the
    last time; if the window has only grown since, only the new items join."""
    plan = source.plan
    if budget_tokens is not None:
        plan = replace(plan, budget=budget_tokens - extra_tokens(source.meta))
    new = source.window.count - (0 if fitting is None else len(fitting.items))
    if fitting is None or new > FITTED_HERE_MAX or not fitting.follow(source.window, plan):
        if source.window.count > FITTED_HERE_MAX:
            source = source.copy()
            fitting = await in_thread(Fitting, source.window, plan)
        else:
            fitting = Fitting(source.window, plan)
    window, epoch = fitting.window, fitting.epoch
    return replace(
        source, plan=plan, window=window, epoch=epoch, sealed_count=window.count
    ), fitting


def after_adoption(meta: ContextMeta, window: Window) -> Window:
    """The window as rewritten now, if its policy has a new preamble that no command has adopted."""
    if meta.window.preamble.version is not None:
        return window
    window = window.copy()
    window.rewritten_version = meta.version
    window.mark_stable(meta.sealed_seq, meta.open_seq)
    return window


def may_exceed(source: Source, model: str | None) -> bool:
    """Whether a window may be too large for the model of a read. The context's own budget holds for
    its own model, and for one of unknown size."""
    if not model or _is_own(source.meta.config, model):
        return False
    budget = model_named(model).budget_tokens
    tokens = source.window.tokens + max(0, extra_tokens(source.meta))
    return 0 < budget < max(GROWTH_MAX * tokens, source.window.size_bytes)


class OtherCount:
    """The size of a growing window for one other model. Each sealed item is counted once, and none
    stays in memory."""

    def __init__(self) -> None:
        self._epoch: object = None
        self._position = self._tokens = 0
        self._has_exceeded = False
        self._preamble = b"", Sizes()
        """The digest of the instructions and tools, and their sizes."""

    def exceeds(self, source: Source) -> bool:
        """Whether the window was too large before, and has only grown since."""
        return self._has_exceeded and source.epoch == self._epoch

    async def fits(self, source: Source, model: str, preparer: MessagePreparer) -> bool:
        """Whether the window fits `model`, as it is at the call."""
        if source.epoch != self._epoch:
            self._epoch, self._position, self._tokens = source.epoch, 0, 0
        meta, wanted = source.meta.copy(), defaults_for(model, Defaults())
        items = await _recounted(source.window.items_from(self._position), wanted, preparer)
        if meta.window.preamble.digest != self._preamble[0]:
            sizes = await count_preamble(source.preamble, wanted.tokenizer)
            self._preamble = meta.window.preamble.digest, sizes
        tokens = self._tokens + sum(item.tokens for item in items)
        sealed = items[: max(0, source.sealed_count - self._position)]
        self._position += len(sealed)
        self._tokens += sum(item.tokens for item in sealed)
        self._has_exceeded = tokens > messages_budget(_as_if(meta, wanted, self._preamble[1]))
        return not self._has_exceeded


async def fitted_to_model(
    source: Source, model: str, preparer: MessagePreparer, context: Context
) -> Source:
    """The source if it fits `model`; otherwise fitted to it, with that model's counts. The context
    keeps the counts, so that the next read counts and fits only new messages."""
    source, wanted, last = source.copy(), defaults_for(model, Defaults()), context.recounted
    if last is None or (last.model, last.digest) != (model, source.meta.window.preamble.digest):
        sizes = await count_preamble(source.preamble, wanted.tokenizer)
        last = Recounted(model, source.meta.window.preamble.digest, sizes, {})
    new = [item for item in source.window.items if item not in last.items]
    fresh = dict(zip(new, await _recounted(new, wanted, preparer), strict=True))
    counted = {item: fresh.get(item) or last.items[item] for item in source.window.items}
    context.recounted = last = last._replace(items=counted)
    meta = _as_if(source.meta, wanted, last.sizes)
    items = [counted[item] for item in source.window.items]
    if sum(item.tokens for item in items) <= messages_budget(meta):
        return source
    source.meta, source.preamble = meta, msgspec.structs.replace(source.preamble, sizes=last.sizes)
    source.plan = replace(source.plan, budget=messages_budget(meta))
    source.window = replace(source.window, recent=items)
    source, fitting = await fitted(source, None, last.fitting)
    context.recounted = last._replace(fitting=fitting)
    return source


def _is_own(config: Config, model: str) -> bool:
    if model in (config.alias, config.model):
        return True
    is_same = plain_name(model) == plain_name(config.model)
    return is_same and model_named(model).budget_tokens == model_named(config.model).budget_tokens


async def _recounted(
    items: Sequence[Item], wanted: Defaults, preparer: MessagePreparer
) -> list[Item]:
    counted = [item for item in items if item.kind != MARKER]
    recounts = iter(await preparer.recount(counted, wanted.tokenizer, wanted.model))
    return [
        item if item.kind == MARKER else recounted_item(item, [next(recounts)]) for item in items
    ]


def _as_if(meta: ContextMeta, wanted: Defaults, sizes: Sizes) -> ContextMeta:
    """A context as if it had the other model, and that model's budget."""
    config = msgspec.structs.replace(
        meta.config,
        token_budget=wanted.token_budget,
        tokenizer=wanted.tokenizer,
        opening_tokens=wanted.opening_tokens,
    )
    # Reports may stand for tools that every model gets. That a count was too high does not carry
    # over.
    extras = tuple(max(0, extra) for extra in meta.window.extras)
    preamble = msgspec.structs.replace(meta.window.preamble, sizes=sizes)
    window = msgspec.structs.replace(meta.window, extras=extras, preamble=preamble)
    return msgspec.structs.replace(meta, config=config, window=window)
