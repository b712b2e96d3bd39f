"""Reads a context's current or past window, in the format that the client asks for.

The resulting JSON is cached, so the next read has to convert only the messages appended since.

A client may ask for a different token budget or model. If the window is then too large, the client
gets a shortened copy. The stored window does not change.
"""

import dataclasses
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial

import msgspec
from msgspec.structs import replace

from context_node.admission.scheduler import (
    LARGE_WORK_BYTES,
    in_slices,
    in_thread,
    next_slice,
    reserve_memory,
)
from context_node.cluster.replication.replica import Replica
from context_node.service.chosen_branch import after_detour, find_for_history
from context_node.service.history import HistoryReader
from context_node.service.lookups import (
    require_context,
    window_bytes,
    window_members,
)
from context_node.service.preparation import MessagePreparer, count_preamble, defaults_for
from context_node.service.routing import On, Operations, read
from context_node.service.tool_rules import may_run_now
from context_node.service.windows.kept_prompts import read_prompt
from context_node.service.windows.past_windows import PastWindows
from context_node.service.windows.quote_cleanups import QuoteCleanups
from context_node.service.windows.rendering import MayRun, RenderedWindow, Variant
from context_node.service.windows.sent_requests import (
    NO_PROMPT,
    REDACTED,
    SHARED,
    Step,
    changed_warning,
    find_step,
)
from context_node.service.windows.window_cache import (
    Entry,
    Fitted,
    OtherCount,
    Recounted,
    WindowCache,
    items_bytes,
)
from context_node.state.api.errors import (
    ContextNotFound,
    Unprocessable,
    VersionConflict,
    VersionGone,
)
from context_node.state.api.requests import ReadWindow
from context_node.state.api.sent import SentView
from context_node.state.api.views import Explained, WindowJson, WindowMetadata
from context_node.state.apply.recounts import recounted_item
from context_node.state.render import window_metadata
from context_node.state.shard.commands import Defaults, Rules
from context_node.state.shard.context import (
    LONG_ITEMS,
    Config,
    Context,
    ContextMeta,
    adopt_preamble,
    extra_tokens,
    messages_budget,
)
from context_node.state.shard.erasures import erased_seqs
from context_node.state.shard.hiding import spans
from context_node.state.shard.past_windows import PastWindow, RewriteRecord, read_rewrite
from context_node.state.shard.policies import followed_config, followed_spec
from context_node.state.shard.preamble_changes import PreambleInfo
from context_node.state.shard.shard_state import ShardState
from context_node.state.window.fitting import Fitting, fit
from context_windows.compaction.explanations import Explanation
from context_windows.compaction.plan import WINDOW_BYTES_MAX, Plan, needs_compaction
from context_windows.messages.rewrites import Rewrite, is_overtaken, with_rewrite
from context_windows.models.budgets import default_budget
from context_windows.models.catalog import model_profile
from context_windows.preparation.tool_hints import with_hints
from context_windows.window.items import FILE_WEIGHT_DIVISOR, Item, MessageItem
from context_windows.window.preambles import NO_PREAMBLE, Preamble, Sizes
from context_windows.window.synthetic_items import (
    MarkerItem,
    RecalledItem,
    own_body,
    stored_summary,
)
from context_windows.window.window import Window

FITTED_HERE_MAX = 500
"""Maximum number of messages that a read fits to a token budget on the event loop. Larger windows
are fitted in a thread, because that can take up to 0.3 s."""

# Text can take up to 3 times as many tokens, and a PDF page up to 12 times.
GROWTH_MAX = 16
"""The largest factor by which a window's token count is assumed to grow under another model. If the
window would fit even then, it need not be counted again."""


WINDOW_FILE_BYTES_MAX = FILE_WEIGHT_DIVISOR * WINDOW_BYTES_MAX
"""The most bytes of attached files, in base64, that a window response may contain. Compaction
normally keeps a window below this; otherwise the read is refused."""

REWRITES_MAX = 20_000
"""How far back to look when a client asks why messages are missing from a window. Only this many of
the latest compactions and other changes are examined. Messages dropped earlier get the reason
`unknown`."""


class WindowView(msgspec.Struct):
    """A window, with the settings and counters needed to build a response from it.

    This view shares data with the live context. Call `copy` before any `await`, or a concurrent
    write may change the view.
    """

    meta: ContextMeta
    preamble: Preamble
    plan: Plan
    window: Window
    stored: Window
    """The context's window as it is stored. The client may get a smaller copy instead, if it has
    asked for another budget or model."""
    version: int
    last_seq: int
    head_seq: int
    epoch: object
    """A cache key for data computed from this window, such as its JSON. The key stays the same
    while the window only grows at its end. Any other change, such as compaction, gives a new
    key."""
    sealed_count: int
    format: str = "parts"
    """The message format in which the client wants the window, such as "openai". The default,
    "parts", is the store's native format."""
    has_segments: bool = True
    model: str | None = None
    """The model that the client wants the window for, with any alias resolved; None if it named no
    model."""
    needs_refill: bool = False
    warnings: tuple[str, ...] = ()
    sent: SentView | None = None

    def copy(self) -> WindowView:
        """Return a snapshot that later writes to the context do not affect."""
        stored = self.stored.copy()
        window = stored if self.window is self.stored else self.window.copy()
        return replace(self, meta=self.meta.copy(), window=window, stored=stored)

    def metadata(self) -> WindowMetadata:
        """Return the metadata that clients get with this window, such as its version and token
        count."""
        members = window_members(self.meta, self.plan, self.model, self.needs_refill)
        if self.warnings:
            members["warnings"] = [*members.get("warnings", ()), *self.warnings]
        if self.sent is not None:
            members["sent"] = self.sent
        return window_metadata(
            _after_adoption(self.meta, self.window),
            self.plan,
            version=self.version,
            last_seq=self.last_seq,
            head_seq=self.head_seq,
            tokenizer=self.meta.config.tokenizer,
            about_model=members,
            extra_tokens=extra_tokens(self.meta),
            preamble=self.preamble,
            has_segments=self.has_segments,
        )


@dataclass(kw_only=True, eq=False)
class WindowReads(Operations):
    """The read operations on windows. Each raises `ContextNotFound` for an unknown context."""

    histories: HistoryReader
    preparer: MessagePreparer
    cache: WindowCache
    quote_cleanups: QuoteCleanups

    @read(On.SHARD_REPLICA)
    async def window(self, context_id: str, request: ReadWindow) -> WindowJson:
        """Return a context's window in the requested format. A client that has cached an earlier
        window can ask for only the changes, and gets no body if its ETag matches.

        Raises `VersionConflict` if the context's version is not `request.if_version`. Reading a
        past window may also raise the errors of `PastWindows.at_version`.
        """
        replica = (await find_for_history(self, context_id, request.local))[0]
        return await self.read_chosen(replica, context_id, request)

    async def read_chosen(
        self, replica: Replica, context_id: str, request: ReadWindow
    ) -> WindowJson:
        """As `read_on`, but the window is that of the user's branch, or that of the calling task's
        own detour."""
        while True:  # A detour may begin while the window is loaded.
            context = await after_detour(self, replica, context_id)
            switched_version = context.meta.tree.switched_version
            del context  # The cache may drop it during the read.
            window = await self.read_on(replica, context_id, request)
            if require_context(replica, context_id).meta.tree.switched_version == switched_version:
                return window

    async def read_on(self, replica: Replica, context_id: str, request: ReadWindow) -> WindowJson:
        """Read a window from this replica as it is now. The caller must make sure that the replica
        is sufficiently up to date."""
        step = None
        if request.for_seq is not None:
            context = require_context(replica, context_id)
            step = await find_step(self.histories, replica, context, request.for_seq)
            request = step.reading(request)
        entry = self._cache_entry(replica, context_id, request)
        try:
            context = require_context(replica, context_id)
            if context.meta.sharing.received_in:
                context = await self.quote_cleanups.confine(replica, context_id)
            # Reserve memory before taking the lock. The other order could deadlock with a read that
            # holds the memory and waits for the lock.
            if size := _whole_window_bytes(entry, context, request):
                await reserve_memory(size)
            # Of concurrent reads, the first renders the window and the others reuse its output.
            async with entry.lock:
                if size and _needs_items(entry, require_context(replica, context_id), request):
                    await replica.load_window(context_id)
                # If the id is reused during the read, the answer to this window is refused.
                incarnation = require_context(replica, context_id).meta.incarnation
                version = await self._render(replica, context_id, request, entry, step)
                window = self._response(entry.rendered, request, version)
                return msgspec.structs.replace(window, incarnation=incarnation)
        except ContextNotFound:
            self.cache.forget(context_id)
            raise
        finally:
            self.cache.account(entry)

    def _cache_entry(self, replica: Replica, context_id: str, request: ReadWindow) -> Entry:
        """Return the cache entry for a window's JSON in the requested format. Past versions of a
        window are not cached, nor is one without some questions, so they get a temporary entry."""
        variant = Variant(
            request.format,
            request.model,
            request.model_family,
            is_fitted=request.budget_tokens is not None,
            references_to=context_id if request.has_references else None,
            has_segments=request.has_segments,
            has_cache_marks=request.has_cache_marks,
        )
        if request.at_version is not None or request.without:
            return Entry(replica.shard, context_id, RenderedWindow(variant))
        return self.cache.entry(replica.shard, context_id, variant)

    def _response(self, rendered: RenderedWindow, request: ReadWindow, version: int) -> WindowJson:
        """Build the response to a window read. If the request identifies a window that the client
        received earlier, send only the changes where possible."""
        document = rendered.document
        assert document is not None
        if request.etag is not None and _has_tag(request.etag, document.etag):
            return WindowJson(None, document.etag, version)
        _check_files(rendered.file_bytes)
        pieces, is_patch = document.render(request.base)
        self.cache.counts.patches += is_patch
        return WindowJson(pieces, document.etag, version, rendered.file_keys)

    async def _render(
        self,
        replica: Replica,
        context_id: str,
        request: ReadWindow,
        entry: Entry,
        step: Step | None,
    ) -> int:
        """Render the requested window as JSON into a cache entry, and return the window's version.
        Output from earlier reads is reused where possible."""
        model = request.model_family or request.model or ""
        # To see whether the window fits another model, counting its new items is usually enough.
        # Past and explained windows have all their items in memory anyway.
        counts_all = request.at_version is not None or request.explain
        # Start over if the window must first be loaded, if it turns out to be too large for the
        # requested model, or if new messages invalidate the cached output.
        while True:
            context = _checked_context(replica, context_id, request.if_version)
            stamp = None if request.explain else _stamp(replica, context, request.budget_tokens)
            if stamp is not None and stamp == entry.stamp:
                self.cache.counts.hits += 1
                return context.meta.version
            # Clear the stamp first, so that a cancelled read leaves no half-updated cache hit.
            entry.stamp, epoch = None, context.epoch

            view = await self._view(replica, context, request, entry, step)
            budget = _budget_for(view.meta.config, request, self.rules)
            may_overflow = may_exceed(view, model, budget)
            must_fit = may_overflow and (counts_all or entry.other_count.exceeds(view.epoch))
            if (must_fit or request.explain) and _is_slow_to_copy(view, context):
                await replica.load_window(context_id)
                continue
            if must_fit:
                view, entry.recounted = await fitted_to_model(
                    view, model, budget, self.preparer, entry.recounted
                )
            if request.explain:
                view = view.copy()

            metadata = await _metadata(replica, context, request, view)
            if request.note:  # It stands for earlier messages, on which later thinking depends.
                change = Rewrite(min(request.without), view.last_seq, view.version)
                metadata = replace(metadata, rewrites=with_rewrite(metadata.rewrites or (), change))
            # Take the items now: the view may share the live window, which changes during awaits.
            items = view.window.items_from(entry.rendered.resume(view.epoch, metadata))
            if request.without:
                items = _with_note(_without_messages(items, request.without), request.note)
                view = replace(view, sealed_count=0)
            may_run = partial(may_run_now, context, replica.machine.policies)
            must_check = may_overflow and not must_fit
            if must_check and not await _fits(
                entry.other_count, view, model, budget, self.preparer
            ):
                counts_all = True
            elif await self._render_items(entry.rendered, view, metadata, items, may_run):
                entry.stamp, entry.epoch = stamp, epoch
                return view.version

    async def _render_items(
        self,
        rendered: RenderedWindow,
        view: WindowView,
        metadata: WindowMetadata,
        items: Sequence[Item],
        may_run: MayRun,
    ) -> bool:
        """Add new messages (`items`) to a window's cached JSON (`rendered`), and count the cache
        hit or miss.

        Returns False if the JSON cannot simply be extended. The caller must then render the whole
        window again.
        """
        items = with_hints(items, view.preamble.tools)
        kept = await rendered.rewind(metadata, view.preamble, items, view.sealed_count)
        is_hit = rendered.is_begun
        if not await rendered.render(
            metadata, view.preamble, items[kept:], view.sealed_count, may_run
        ):
            return False
        self.cache.counts.hits += is_hit
        self.cache.counts.writes_from_nothing += not is_hit
        return True

    async def _view(
        self,
        replica: Replica,
        context: Context,
        request: ReadWindow,
        entry: Entry,
        step: Step | None,
    ) -> WindowView:
        """Return the window that `request` asks for, before conversion to a provider's format.

        The result may be a compacted copy, for example if the request sets its own token budget or
        the policy has changed. `entry` is the context's cache entry, which saves repeating that
        work on the next read.
        """
        rules, budget_tokens = self.rules, request.budget_tokens
        has_new_default = replica.machine.has_new_default(context)
        if step is not None:
            past = PastWindows(self.histories, replica, context)
            view = await _sent_view(past, replica, context, rules, step)
        elif request.at_version is not None:
            past = PastWindows(self.histories, replica, context)
            read_at = partial(_past_view, past, replica, context, rules)
            view = await _nearest_view(read_at, request.at_version, request.nearest)
        else:
            view = present_view(replica, context, rules)
            if has_new_default:
                view = await _with_new_default(view.copy(), replica, context.preamble, rules)
        if budget_tokens is not None:
            view.plan = dataclasses.replace(view.plan, is_budget_guessed=False)
        view.format, view.has_segments = request.format, request.has_segments
        view.model = request.model_family or request.model
        # Tools can cost a different number of tokens in this format, which changes the room for
        # messages.
        stored = view.preamble.sizes
        sizes = stored.sent_in(view.format)
        is_fitted = budget_tokens is not None or sizes is not stored
        if is_fitted:
            view.meta, view.preamble = (
                _with_sizes(view.meta, sizes),
                replace(view.preamble, sizes=sizes),
            )
            budget_tokens = budget_tokens or view.meta.config.token_budget
        if request.at_version is not None:
            return (await fitted(view, budget_tokens, None))[0] if is_fitted else view
        if is_fitted or has_new_default or replica.machine.follows_newer_policy(context):
            view, fitting = await fitted(view, budget_tokens, entry.fitted.fitting)
            entry.fitted = Fitted(fitting, items_bytes(view.stored))
        elif entry.fitted.fitting is not None:
            entry.fitted = Fitted()
        return view

    def window_state(self, replica: Replica, context: Context) -> bytes:
        """Describe a window for the subscribers of a context's event stream. Returns JSON with its
        version, token count and similar status fields, but no messages."""
        window = context.window
        plan = replica.plan(context, self.rules)
        if replica.machine.follows_newer_policy(context):
            window = fit(window, plan)
        meta = replica.machine.live_meta(context)
        window, newest = _after_adoption(meta, window), meta.open_message(meta.chosen_seq)
        return msgspec.json.encode(
            {
                "id": context.id,
                "incarnation": str(meta.incarnation),
                "status": context.status,
                "version": meta.version,
                "last_seq": meta.last_seq,
                "head_seq": meta.chosen_seq,
                "hidden": spans(meta.hidden()),
                "cleared_seq": meta.history.hiding.cleared_seq if meta.history.hiding else 0,
                "open_revision": newest and newest.revision,
                "open_seqs": [each.seq for each in meta.opened],
                "turn": meta.turn and meta.turn.view,
                "token_budget": meta.config.token_budget,
                "used_tokens": max(0, window.tokens + extra_tokens(meta)),
                "needs_compaction": needs_compaction(window, plan),
                "over_budget": window.tokens > plan.budget,
                "forced": window.forced,
                "stable_through_seq": window.stable_seq,
            }
        )


def present_view(replica: Replica, context: Context, rules: Rules) -> WindowView:
    """Bundle a context's current window with the settings needed to render it. Nothing is copied,
    so later writes can change the result."""
    return _view_in(replica.machine, context, replica.rules_in_force(rules))


async def copied_view(
    replica: Replica, copy: ShardState, context_id: str, rules: Rules
) -> WindowView:
    """Return the window that a plain read would get if the replica had the state of `copy`."""
    context = copy.contexts[context_id]
    view = _view_in(copy, context, replica.rules_in_force(rules))
    if has_new_default := copy.has_new_default(context):
        view = await _with_new_default(view.copy(), replica, context.preamble, rules)
    if has_new_default or copy.follows_newer_policy(context):
        view, _ = await fitted(view, None, None)
    return view


def _view_in(machine: ShardState, context: Context, rules: Rules) -> WindowView:
    plan = machine.kept_plan(context, rules)
    meta = context.meta if plan else machine.live_meta(context)
    return WindowView(
        meta=meta,
        preamble=machine.preamble(meta.config, context.preamble),
        plan=plan or machine.live_plan(context, rules),
        window=context.window,
        stored=context.window,
        version=meta.version,
        last_seq=meta.last_seq,
        head_seq=meta.head_seq,
        epoch=context.epoch,
        sealed_count=context.sealed_count,
        needs_refill=machine.needs_refill(context),
    )


async def _with_new_default(
    view: WindowView, replica: Replica, own: Preamble, rules: Rules
) -> WindowView:
    """Return the window `view`, updated to use the cluster's new default policy.

    Reads need this because a context adopts a new default only on its next write. `own` holds the
    context's instructions and tools, which override the policy's. Pass a copy of `view`, because it
    is modified.
    """
    machine, meta = replica.machine, view.meta
    meta.config = config = followed_config(meta.config, machine.policies)
    policy = machine.policies.get(config.policy.ref or "")
    inherited = policy.record.preamble if policy else NO_PREAMBLE
    preamble = own.over(replace(inherited, sizes=await count_preamble(inherited, config.tokenizer)))
    adopt_preamble(meta, preamble)
    plan = machine.build_plan(config, messages_budget(meta), replica.rules_in_force(rules))
    return replace(view, preamble=preamble, plan=plan)


async def _nearest_view(
    read_at: Callable[[int], Awaitable[WindowView]], version: int, side: str | None
) -> WindowView:
    """Read a past version of a window by calling `read_at(version)`.

    If that version is no longer stored, fall back to the nearest one in the direction `side`
    ("earlier" or "later"). If `side` is None, raise `VersionGone` instead.
    """
    while True:
        try:
            return await read_at(version)
        except VersionGone as gone:
            if side is None:
                raise
            version = gone.details.get("earlier_version", 0) if side == "earlier" else 0
            if not version:  # No earlier window has messages.
                side = "later"
                version = gone.details.get("later_version") or gone.details["oldest_version"]


async def _past_view(
    past: PastWindows, replica: Replica, context: Context, rules: Rules, version: int
) -> WindowView:
    """Return an earlier `version` of a context's window.

    Past settings are not stored. The result shows the current token budget, and omits the context's
    instructions and tools if they have changed since.
    """
    view = present_view(replica, context, rules)
    view.meta = view.meta.copy()
    _go_back(view, version, await past.at_version(version))
    if not _has_same_prompt(view):
        _set_prompt(view, None)
    return view


async def _sent_view(
    past: PastWindows, replica: Replica, context: Context, rules: Rules, step: Step
) -> WindowView:
    """Return the window that a step of an answer has got, with the settings of that time."""
    view, sent = present_view(replica, context, rules), step.sent
    view.meta = view.meta.copy()
    _go_back(view, sent.version, found := await past.at_version(sent.version, sent.without))
    step.restore_settings(view.meta)
    if sent.prompt_version is not None:
        _set_prompt(view, read_prompt(replica, context, sent.prompt_version))
    else:
        _set_prompt(view, view.preamble if _has_same_prompt(view) else None)
    changed = tuple(sorted({*found.changed} - {*sent.without}))
    missing = changed_warning(changed), REDACTED * found.is_redacted, SHARED * sent.has_shared
    view.warnings += tuple(filter(None, [step.warning, *missing]))
    view.sent = SentView(step.seq, not view.warnings, sent.format or None, changed)
    return view


def _go_back(view: WindowView, version: int, past: PastWindow) -> None:
    view.window, view.last_seq, view.head_seq = past.window, past.last_seq, past.head_seq
    view.stored, view.version, view.needs_refill = view.window, version, False
    view.epoch, view.sealed_count = object(), view.window.count


def _has_same_prompt(view: WindowView) -> bool:
    since = view.meta.window.preamble.version
    return since is not None and view.version >= since


def _set_prompt(view: WindowView, preamble: Preamble | None) -> None:
    """Give a past view its instructions and tools. None means that they are unknown."""
    if preamble is None:
        view.warnings += (NO_PROMPT,)
    view.preamble = preamble or NO_PREAMBLE
    view.meta.window.preamble = PreambleInfo(view.preamble.digest(), view.preamble.sizes)
    view.plan = dataclasses.replace(view.plan, budget=messages_budget(view.meta))


async def fitted(
    view: WindowView, budget_tokens: int | None, fitting: Fitting | None
) -> tuple[WindowView, Fitting]:
    """Compact a copy of a window to fit `budget_tokens`, or the context's own budget if that is
    None.

    Returns `(copy, cache)`. Pass the cache as `fitting` in the next call, so that only new messages
    are processed.
    """
    plan = view.plan
    if budget_tokens is not None:
        plan = dataclasses.replace(plan, budget=budget_tokens - extra_tokens(view.meta))
    new = view.window.count - (0 if fitting is None else len(fitting.items))
    if fitting is None or new > FITTED_HERE_MAX or not fitting.follow(view.window, plan):
        if view.window.count > FITTED_HERE_MAX:
            view = view.copy()
            fitting = await in_thread(Fitting, view.window, plan)
        else:
            fitting = Fitting(view.window, plan)
    window, epoch = fitting.window, fitting.epoch
    return replace(view, plan=plan, window=window, epoch=epoch, sealed_count=window.count), fitting


def _after_adoption(meta: ContextMeta, window: Window) -> Window:
    """Account for a policy's new instructions or tools when a window is read.

    They come first in a prompt, so changing them invalidates the provider's whole prompt cache. If
    they have changed since the context's last write, return a copy of `window` that reports this.
    Otherwise return `window` itself.
    """
    if meta.window.preamble.version is not None:
        return window
    window = window.copy()
    window.rewritten_version = meta.version
    window.rewrites = (Rewrite(0, meta.stable_seq, meta.version),)
    window.mark_stable(meta.stable_seq, meta.open_seq)
    return window


def _budget_for(config: Config, request: ReadWindow, rules: Rules) -> int:
    """Return the budget of the model that a read names, or 0 if it names none of a known size."""
    is_chosen = config.has_own_budget or rules.has_default_budget
    chosen = request.budget_tokens or (config.token_budget if is_chosen else None)
    alias = request.model or ""
    return default_budget(request.model_family or alias, alias, chosen=chosen)


def may_exceed(view: WindowView, model: str | None, budget: int) -> bool:
    """Cheaply estimate whether a window that was built for one model could be too large for
    another, `model`. Returns False if it is the same model, or if its `budget` is 0."""
    if not model or _is_own(view.meta.config, model):
        return False
    tokens = view.window.tokens + max(0, extra_tokens(view.meta))
    # Bytes matter too: a file that the context's model cannot read has almost no tokens, but
    # `model` may read it.
    return 0 < budget < max(GROWTH_MAX * tokens, view.window.size_bytes)


async def _fits(
    count: OtherCount, view: WindowView, model: str, budget: int, preparer: MessagePreparer
) -> bool:
    """Return whether the window fits the `budget` of `model`. `count` caches the window's token
    total between calls, so that only new messages need counting. It is updated in place."""
    if view.epoch != count.epoch:
        count.epoch, count.position, count.tokens = view.epoch, 0, 0
    meta, wanted = view.meta.copy(), defaults_for(model, Defaults())
    items = await _recounted(
        view.window.items_from(count.position), wanted, view.preamble, preparer
    )
    if meta.window.preamble.digest != count.digest:
        count.sizes = await count_preamble(view.preamble, wanted.tokenizer)
        count.digest = meta.window.preamble.digest
    tokens = count.tokens + sum(item.tokens for item in items)
    # A streaming message may still change, so it stays out of the running total.
    sealed = items[: max(0, view.sealed_count - count.position)]
    count.position += len(sealed)
    count.tokens += sum(item.tokens for item in sealed)
    sizes = count.sizes.sent_in(view.format)
    count.has_exceeded = tokens > messages_budget(_with_model(meta, wanted, budget, sizes))
    return not count.has_exceeded


async def fitted_to_model(
    view: WindowView, model: str, budget: int, preparer: MessagePreparer, last: Recounted
) -> tuple[WindowView, Recounted]:
    """Fit a window to a different model than the one it was built for. Its tokens are recounted for
    `model`, and a copy is compacted if it is above `budget`.

    Returns the window and a cache of token counts. Pass that cache as `last` next time, so that
    only new messages are counted.
    """
    view, wanted = view.copy(), defaults_for(model, Defaults())
    if (last.model, last.digest) != (model, view.meta.window.preamble.digest):
        sizes = await count_preamble(view.preamble, wanted.tokenizer)
        last = Recounted(model, view.meta.window.preamble.digest, sizes)
    new = [item for item in view.window.items if item not in last.items]
    fresh = dict(zip(new, await _recounted(new, wanted, view.preamble, preparer), strict=True))
    counted = {item: fresh.get(item) or last.items[item] for item in view.window.items}
    last = last._replace(items=counted, size_bytes=2 * items_bytes(view.window))
    meta = _with_model(view.meta, wanted, budget, sizes := last.sizes.sent_in(view.format))
    items = [counted[item] for item in view.window.items]
    if sum(item.tokens for item in items) <= messages_budget(meta):
        return view, last
    view.meta, view.preamble = meta, replace(view.preamble, sizes=sizes)
    view.plan = dataclasses.replace(
        view.plan, budget=messages_budget(meta), is_budget_guessed=False
    )
    view.window = dataclasses.replace(view.window, recent=items)
    view, fitting = await fitted(view, None, last.fitting)
    return view, last._replace(fitting=fitting)


def _is_own(config: Config, model: str) -> bool:
    if model in (config.alias, config.model):
        return True
    has_same_name = model_profile(model).name == model_profile(config.model).name
    return has_same_name and default_budget(model) == default_budget(config.model, config.alias)


async def _recounted(
    items: Sequence[Item], wanted: Defaults, preamble: Preamble, preparer: MessagePreparer
) -> list[Item]:
    counted = [item for item in items if type(item) is not MarkerItem]
    recounts = iter(await preparer.recount(counted, wanted.tokenizer, wanted.model, preamble.tools))
    return await in_slices(
        item if type(item) is MarkerItem else recounted_item(item, [next(recounts)])
        for item in items
    )


def _with_model(meta: ContextMeta, wanted: Defaults, budget: int, sizes: Sizes) -> ContextMeta:
    """Return a copy of a context's state, as if the context used a different model.

    Args:
        wanted: The new model's tokenizer and opening tokens.
        budget: The new model's token budget.
        sizes: The new model's token counts for the context's instructions and tools.
    """
    config = replace(
        meta.config,
        token_budget=budget,
        tokenizer=wanted.tokenizer,
        opening_tokens=wanted.opening_tokens,
    )
    return replace(_with_sizes(meta, sizes), config=config)


def _with_sizes(meta: ContextMeta, sizes: Sizes) -> ContextMeta:
    """Return a copy of a context's state in which the token counts of its instructions and tool
    definitions are replaced by `sizes`."""
    # Keep upward corrections from a provider's usage reports, because they may stand for tools that
    # every request has. Downward corrections may not hold for another window.
    extras = tuple(max(0, extra) for extra in meta.window.extras)
    preamble = replace(meta.window.preamble, sizes=sizes)
    return replace(meta, window=replace(meta.window, extras=extras, preamble=preamble))


def _whole_window_bytes(entry: Entry, context: Context, request: ReadWindow) -> int:
    """Return how many bytes of memory to reserve for reading a window.

    This is the window's size, or 0 if the read is cheap. A read is cheap if the window is small, or
    if only the changes since the client's last read must be sent.
    """
    size, document = window_bytes(context), entry.rendered.document
    if size < LARGE_WORK_BYTES:
        return 0
    if document is None or _needs_items(entry, context, request):
        return size
    is_patch = document.continues(request.base)
    return 0 if is_patch or request.etag == document.etag else size


def _needs_items(entry: Entry, context: Context, request: ReadWindow) -> bool:
    """Predict whether a read must load the current window's messages, because the cached response
    in `entry` is not enough."""
    return request.at_version is None and (entry.epoch != context.epoch or request.explain)


def _without_messages(items: Sequence[Item], seqs: Collection[int]) -> list[Item]:
    """Leave out these messages, with what was recalled for them."""
    own = MessageItem, RecalledItem, MarkerItem
    return [item for item in items if not (item.seq in seqs and type(item) in own)]


def _with_note(items: list[Item], note: str) -> list[Item]:
    """Add a system message before the last question and its blocks."""
    if not note:
        return items
    asked = next((item.seq for item in reversed(items) if item.is_question()), 0)
    position = next((at for at, item in enumerate(items) if item.seq == asked), len(items))
    body = own_body("system", {"type": "text", "text": note}, {}, 0)
    return [
        *items[:position],
        stored_summary((0, 0), body, "system", 0, (), (0, 0)),
        *items[position:],
    ]


def _is_slow_to_copy(view: WindowView, context: Context) -> bool:
    """Return whether copying the window would block the event loop, because many of its messages
    must first be read from disk."""
    return view.window is context.window and context.window.unloaded.unread_count > LONG_ITEMS


def _checked_context(replica: Replica, context_id: str, if_version: int | None) -> Context:
    context = require_context(replica, context_id)
    meta = context.meta
    if if_version is not None and if_version != meta.version:
        raise VersionConflict(
            f"The context is at version {meta.version}, not {if_version}.",
            version=meta.version,
            last_seq=meta.last_seq,
        )
    return context


def _check_files(size: int) -> None:
    if size > WINDOW_FILE_BYTES_MAX:
        raise Unprocessable(
            f"The window's files take {size} bytes in base64, above the limit of"
            f" {WINDOW_FILE_BYTES_MAX}; read it in a provider's format, or with media=reference.",
            field="media",
            bytes_max=WINDOW_FILE_BYTES_MAX,
        )


def _stamp(replica: Replica, context: Context, budget_tokens: int | None) -> object:
    """Return a value for checking whether a cached window is still current. The value changes
    whenever the context, its policy or the requested budget does."""
    meta, policies = context.meta, replica.machine.policies
    name = followed_spec(meta.config, policies).ref or ""
    generation = policies[name].record.generation if name in policies else 0
    return meta.incarnation, meta.revision, name, generation, budget_tokens


def _has_tag(if_none_match: str, tag: str) -> bool:
    """Return whether an `If-None-Match` header matches the ETag `tag`. Handles lists of tags, weak
    tags and `*` (RFC 9110 §13.1.2)."""
    if if_none_match == tag:
        return True
    given = [each.strip().removeprefix("W/") for each in if_none_match.split(",")]
    return tag in given or given == ["*"]


async def _metadata(
    replica: Replica, context: Context, request: ReadWindow, view: WindowView
) -> WindowMetadata:
    """Compute the fields of a window response other than its messages, such as the version and the
    token count."""
    if request.explain:
        return await _explained(replica, context, view)
    if request.at_version is not None:
        return await in_thread(view.metadata)  # It hashes the whole prefix.
    # Do not await on this path: the view is not a copy, so a write could change it in the meantime.
    return view.metadata()


async def _explained(replica: Replica, context: Context, view: WindowView) -> WindowMetadata:
    """Return the window's metadata with the field `explanation`, which says for each message of the
    chat whether it was kept, summarized or left out, and why."""
    version, branch = view.version, view.meta.tree.branch(view.head_seq).ranges
    hidden = spans(each for each in view.meta.hidden() if each.version <= version)
    explanation = await in_thread(Explanation, view.window.items, view.last_seq, branch, hidden)
    if view.window is not view.stored:
        explanation.leave_out(view.stored.items)
    await replica.flusher.stored()
    unknown_to = 0
    rewrite: RewriteRecord | None = None
    for count in range(REWRITES_MAX + 1):
        found = replica.store.last_rewrite(context.ordinal, version)
        if found is None or explanation.is_complete:
            break
        former, rewrite = rewrite, read_rewrite(found.record)
        if former is not None and (rewrite.last_seq < 0 or count == REWRITES_MAX):
            unknown_to = former.last_seq
            break
        explanation.read(found.version, rewrite.why)
        version = found.version - 1 if rewrite.base_version is None else rewrite.base_version
        # Decoding a record can be slow, so let other requests run.
        await next_slice()
    ranges = explanation.end(unknown_to, erased_seqs(context.meta.history.erasures))
    explained = [
        Explained(first, last, **cause.fields(), **explanation.additions(first, last))
        for first, last, cause in ranges
    ]
    metadata = await in_thread(view.metadata)
    model = model_profile(view.model or view.meta.config.model)
    stale: list[int] = []
    if model.provider == "anthropic" and model.rules.thinking_bound_to_prefix:
        stale = await in_thread(_stale_seqs, view.window.items, metadata.rewrites or ())
    return replace(
        metadata,
        explanation=explained,
        stale_thinking=stale or msgspec.UNSET,
        cache_breakpoints=model.caching.breakpoints or msgspec.UNSET,
    )


class _Authorship(msgspec.Struct):
    """The fields of a stored message that say who wrote it. For a model's answer, `window_version`
    identifies the window that the model was given."""

    role: str
    seq: int | None = None
    window_version: int | None = None
    overtaken: int = 0


def _stale_seqs(items: Sequence[Item], rewrites: Sequence[Rewrite]) -> list[int]:
    """Return the seqs of the assistant messages whose thinking blocks may no longer be valid.

    Some Claude models reject a thinking block if the messages before it have changed. `rewrites`
    lists such changes to the window, for example compactions.
    """
    messages = (msgspec.json.decode(item.body, type=_Authorship) for item in items)
    return [
        each.seq
        for each in messages
        if each.role == "assistant" and each.seq
        if each.overtaken or is_overtaken(rewrites, each.seq, each.window_version)
    ]
