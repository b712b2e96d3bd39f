"""Reads windows: the present one, also fitted to another budget, and those of earlier versions.

In `windows/`, `sources` finds the items, `written` writes the new ones in the read's format,
`cache` keeps the result, and `patches` makes the response.
"""

from dataclasses import dataclass, replace
from functools import partial

import msgspec

from context_node.admission.scheduler import in_thread
from context_node.contexts.api.errors import (
    ContextNotFound,
    Unprocessable,
    VersionConflict,
    VersionGone,
)
from context_node.contexts.api.requests import ReadWindow
from context_node.contexts.api.views import RenderedWindow
from context_node.contexts.compaction.explanations import Explanation
from context_node.contexts.compaction.fitting import fit
from context_node.contexts.compaction.plan import WINDOW_BYTES_MAX, Plan, needs_compaction
from context_node.contexts.shard.commands import Rules
from context_node.contexts.shard.context import Context, extra_tokens
from context_node.contexts.shard.shard_state import not_found
from context_node.contexts.window.items import FILE_WEIGHT_DIVISOR
from context_node.contexts.window.window import Window
from context_node.replication.replica import Replica
from context_node.replication.shard_directory import ShardDirectory
from context_node.service.base.history import HistoryReader
from context_node.service.base.lookups import find_context
from context_node.service.base.preparation import MessagePreparer
from context_node.service.base.routing import On, OperationRouter, read
from context_node.service.windows.cache import Entry, WindowCache
from context_node.service.windows.explanations import explain_window
from context_node.service.windows.other_models import fitted_to_model, may_exceed
from context_node.service.windows.sources import (
    Source,
    after_adoption,
    fitted,
    past_source,
    present_source,
)
from context_node.service.windows.versions import Versions
from context_node.service.windows.written import Facts, WrittenWindow

WINDOW_FILE_BYTES_MAX = FILE_WEIGHT_DIVISOR * WINDOW_BYTES_MAX
"""Maximum size of the base64 in a response. Compaction keeps a window below it, except for its
floor."""


@dataclass(kw_only=True, eq=False)
class WindowReads:
    """The read operations on windows. Each raises `ContextNotFound` for an unknown context."""

    shards: ShardDirectory
    router: OperationRouter | None
    histories: HistoryReader
    preparer: MessagePreparer
    cache: WindowCache
    rules: Rules

    @read(On.SHARD_REPLICA)
    async def window(self, context_id: str, request: ReadWindow) -> RenderedWindow:
        """The window in a format: whole, as a patch, or without a body if the caller has its ETag.
        Raises `VersionConflict` for `if_version`, and the errors of `read_past_window`."""
        replica, _ = await find_context(self.shards, context_id, request.local)
        return await self.read_on(replica, context_id, request)

    async def read_on(
        self, replica: Replica, context_id: str, request: ReadWindow
    ) -> RenderedWindow:
        """As `window`, from what this replica has applied."""
        cache = self.cache
        references_to = context_id if request.has_references else None
        if request.at_version is None:
            is_fitted = request.budget_tokens is not None
            variant = request.format, request.model, request.model_family, is_fitted, references_to
            entry = cache.entry(replica.shard, context_id, variant, references_to)
        else:
            entry = Entry(written=WrittenWindow(references_to))
        try:
            # Reads that wait here find the window written.
            async with entry.lock:
                version = await self._write(replica, context_id, request, entry)
                document = entry.written.document
                assert document is not None
                if request.etag is not None and _has_tag(request.etag, document.etag):
                    return RenderedWindow(None, document.etag, version)
                _check_files(entry.written.file_bytes)
                pieces, is_patch = document.render(request.base)
                cache.counts.patches += is_patch
                return RenderedWindow(pieces, document.etag, version, entry.written.file_keys)
        except ContextNotFound:
            cache.forget(context_id)
            raise
        finally:
            cache.account(entry)

    async def _write(
        self, replica: Replica, context_id: str, request: ReadWindow, entry: Entry
    ) -> int:
        """Give the entry the document that the request asks for. Returns the window's version."""
        counts, written = self.cache.counts, entry.written
        model = request.model_family or request.model
        # The items of other reads are in memory anyway. These need only the new ones.
        counts_new_items = request.at_version is None and not request.explain
        while True:
            context = _checked_context(replica, context_id, request.if_version)
            stamp = None if request.explain else _stamp(replica, context, request.budget_tokens)
            if stamp is not None and stamp == entry.stamp:
                counts.hits += 1
                return context.meta.version
            entry.stamp = None
            source = await self._source(replica, context, request)
            is_in_doubt = may_exceed(source, model)
            if is_in_doubt and (not counts_new_items or entry.other_count.exceeds(source)):
                source = await fitted_to_model(source, model or "", self.preparer, context)
                is_in_doubt = False
            if request.explain:
                source = source.copy()
                rendered = await _explained_facts(replica, context, source)
            elif request.at_version is not None:
                rendered = await in_thread(source.facts)  # It hashes the whole prefix.
            else:
                rendered = source.facts()
            facts = Facts(rendered, request.format, request.model, request.model_family)
            items = source.window.items_from(written.resume(source.epoch, facts))
            # The context may change from here on.
            if is_in_doubt and not await entry.other_count.fits(source, model or "", self.preparer):
                counts_new_items = False
                continue
            was_begun = written.is_begun
            if await written.write(facts, [item.body for item in items], source.sealed_count):
                counts.hits += was_begun
                counts.writes_from_nothing += not was_begun
                entry.stamp = stamp
                return source.version

    async def _source(self, replica: Replica, context: Context, request: ReadWindow) -> Source:
        """The window at the request's version, fitted to its budget or to a newer policy."""
        items_max, budget_tokens = self.rules.window_items_max, request.budget_tokens
        if request.at_version is not None:
            read_at = partial(past_source, self.histories, replica, context, items_max)
            try:
                source = await read_at(request.at_version)
            except VersionGone:
                if request.nearest is None:
                    raise
                await replica.stored()
                versions = Versions(self.histories, replica, context)
                source = await read_at(await versions.nearest(request.at_version, request.nearest))
            if budget_tokens is not None:
                source, _ = await fitted(source, budget_tokens, None)
            return source
        source = present_source(replica, context, items_max)
        if budget_tokens is not None or replica.machine.follows_newer_policy(context):
            source, context.fitted = await fitted(source, budget_tokens, context.fitted)
        return source

    def _window_now(
        self, replica: Replica, context: Context, budget_tokens: int | None = None
    ) -> tuple[Window, Plan]:
        """The window that a read returns now: the stored one, or one fitted to `budget_tokens` or
        to a named policy that has changed."""
        plan = replica.machine.live_plan(context, self.rules.window_items_max)
        if budget_tokens is None and not replica.machine.follows_newer_policy(context):
            return context.window, plan
        if budget_tokens is not None:
            plan = replace(
                plan, budget=budget_tokens - extra_tokens(replica.machine.live_meta(context))
            )
        return fit(context.window, plan), plan

    def window_state(self, replica: Replica, context: Context) -> bytes:
        """The window without its messages, as JSON, for streams."""
        window, plan = self._window_now(replica, context)
        meta = replica.machine.live_meta(context)
        window = after_adoption(meta, window)
        return msgspec.json.encode(
            {
                "id": context.id,
                "incarnation": str(meta.incarnation),
                "status": context.status,
                "version": meta.version,
                "last_seq": meta.last_seq,
                "head_seq": meta.head_seq,
                "open_revision": meta.open_revision,
                "token_budget": meta.config.token_budget,
                "used_tokens": max(0, window.tokens + extra_tokens(meta)),
                "needs_compaction": needs_compaction(window, plan),
                "over_budget": window.tokens > plan.budget,
                "forced": window.forced,
                "stable_through_seq": window.stable_seq,
            }
        )


def _checked_context(replica: Replica, context_id: str, if_version: int | None) -> Context:
    context = replica.context(context_id)
    if context is None:
        raise not_found(context_id)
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
            f"The files of the window have {size} bytes in base64, and may have"
            f" {WINDOW_FILE_BYTES_MAX}; read it in a provider's format, or with media=reference.",
            field="media",
            bytes_max=WINDOW_FILE_BYTES_MAX,
        )


async def _explained_facts(replica: Replica, context: Context, source: Source) -> bytes:
    """The facts with `explanation`: what became of each message."""
    branch = source.meta.tree.branch(source.head_seq).ranges
    explanation = await in_thread(Explanation, source.window.items, source.last_seq, branch)
    if source.window is not source.stored:
        explanation.leave_out(source.stored.items)
    ranges = await explain_window(replica, context, source.version, explanation)
    return b'%b,"explanation":%b}' % ((await in_thread(source.facts))[:-1], ranges)


def _stamp(replica: Replica, context: Context, budget_tokens: int | None) -> object:
    """All that the present window depends on, besides format and model."""
    meta = context.meta
    return meta.incarnation, meta.revision, _generation(replica, context), budget_tokens


def _generation(replica: Replica, context: Context) -> int:
    """The generation of the context's named policy; 0 if it has none."""
    ref = context.meta.config.policy.ref
    policy = replica.machine.policies.get(ref) if ref is not None else None
    return policy.record.generation if policy is not None else 0


def _has_tag(if_none_match: str, tag: str) -> bool:
    """Whether an If-None-Match header matches the tag: by weak comparison with any in its list, or
    as `*` (RFC 9110 §13.1.2)."""
    if if_none_match == tag:
        return True
    given = [each.strip().removeprefix("W/") for each in if_none_match.split(",")]
    return tag in given or given == ["*"]
