"""The window that a read writes, before it has a format: stored or past, and fitted if need be."""

from dataclasses import dataclass, replace

import msgspec

from context_node.admission.scheduler import in_thread
from context_node.contexts.compaction.fitting import Fitting
from context_node.contexts.compaction.plan import Plan
from context_node.contexts.render import Rendered, render_facts
from context_node.contexts.shard.context import Context, ContextMeta, extra_tokens, messages_budget
from context_node.contexts.window.preambles import NO_PREAMBLE, Preamble, PreambleMark
from context_node.contexts.window.window import Window
from context_node.replication.replica import Replica
from context_node.service.base.history import HistoryReader
from context_node.service.base.models import model_members
from context_node.service.windows.past_windows import read_past_window

FITTED_HERE_MAX = 500
"""Larger windows are fitted to another budget in a thread: it takes up to 0.3 s."""


@dataclass(slots=True)
class Source:
    """A window with what its facts depend on. `meta`, `window` and `stored` may be the context's
    own, so a reader that awaits needs a `copy`."""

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
        return replace(self, meta=msgspec.structs.replace(self.meta), window=window, stored=stored)

    def facts(self) -> bytes:
        """The window's JSON object without `messages`."""
        window, plan = self.window, self.plan
        return rendered_facts(
            self.meta, self.preamble, window, plan, self.version, self.last_seq, self.head_seq
        ).body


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
    meta = msgspec.structs.replace(replica.machine.live_meta(context))
    preamble = replica.machine.preamble(meta.config, context.preamble)
    plan = replica.machine.live_plan(context, items_max)
    window, last_seq, head_seq = await read_past_window(histories, replica, context, version)
    if meta.preamble.version is None or version < meta.preamble.version:
        preamble, meta.preamble = NO_PREAMBLE, PreambleMark()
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


def rendered_facts(
    meta: ContextMeta,
    preamble: Preamble,
    window: Window,
    plan: Plan,
    version: int,
    last_seq: int,
    head_seq: int,
) -> Rendered:
    """The JSON of a context's window at a version, without `messages`."""
    return render_facts(
        after_adoption(meta, window),
        plan,
        version=version,
        last_seq=last_seq,
        head_seq=head_seq,
        tokenizer=meta.config.tokenizer,
        about_model=model_members(meta.config),
        extra_tokens=extra_tokens(meta),
        preamble=preamble,
    )


def after_adoption(meta: ContextMeta, window: Window) -> Window:
    """The window as rewritten now, if its policy has a new preamble that no command has adopted."""
    if meta.preamble.version is not None:
        return window
    window = window.copy()
    window.rewritten_version = meta.version
    window.mark_stable(meta.sealed_seq, meta.open_seq)
    return window
