"""Reads windows: the present one, also fitted to another budget, and those of earlier versions.

`sources` finds the items, `rendering` writes the new ones in the read's format and makes the
response, and the `WindowCache` keeps the result for the next read.
"""

import asyncio
from collections import OrderedDict
from dataclasses import dataclass, field
from functools import partial
from random import Random

import msgspec

from context_node.admission.scheduler import in_thread, next_slice
from context_node.contexts.api.errors import (
    ContextNotFound,
    Unprocessable,
    VersionConflict,
    VersionGone,
)
from context_node.contexts.api.requests import ReadWindow
from context_node.contexts.api.views import Explained, WindowJson, WindowMetadata
from context_node.contexts.compaction.explanations import Explanation
from context_node.contexts.compaction.fitting import fit
from context_node.contexts.compaction.plan import WINDOW_BYTES_MAX, needs_compaction
from context_node.contexts.shard.commands import Rules
from context_node.contexts.shard.context import Context, extra_tokens
from context_node.contexts.shard.erasures import erased_seqs
from context_node.contexts.shard.past_windows import RewriteRecord, read_rewrite
from context_node.contexts.shard.shard_state import not_found
from context_node.contexts.window.items import FILE_WEIGHT_DIVISOR
from context_node.replication.replica import Replica
from context_node.replication.shard_directory import ShardDirectory
from context_node.service.base.history import HistoryReader
from context_node.service.base.lookups import find_context
from context_node.service.base.preparation import MessagePreparer
from context_node.service.base.routing import On, OperationRouter, read
from context_node.service.windows.rendering import RenderedWindow, Variant
from context_node.service.windows.sources import (
    OtherCount,
    Source,
    after_adoption,
    fitted,
    fitted_to_model,
    may_exceed,
    past_source,
    present_source,
)
from context_node.service.windows.versions import Versions

WINDOW_FILE_BYTES_MAX = FILE_WEIGHT_DIVISOR * WINDOW_BYTES_MAX
"""Maximum size of the base64 in a response. Compaction keeps a window below it, except for its
floor."""

ENTRY_BYTES = 4_000
"""The memory of the objects of an entry."""

REWRITES_MAX = 20_000
"""Maximum number of rewrites that an explanation reads. What left before them is `unknown`."""


@dataclass(slots=True, eq=False)
class Entry:
    """What the reads of one context in one format and for one model share."""

    shard: int
    context_id: str
    rendered: RenderedWindow
    stamp: object = None
    """The state of the context and the options for which `rendered` has its document."""
    other_count: OtherCount = field(default_factory=OtherCount)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    position: int | None = None
    """In the cache's list; None if it is not in the cache."""
    used_at: int = 0
    size_bytes: int = 0


@dataclass(slots=True)
class WindowCounts:
    """What reads of windows have cost since the start."""

    hits: int = 0
    """Reads that wrote only new messages, or none."""
    writes_from_nothing: int = 0
    patches: int = 0
    evictions: int = 0


class WindowCache:
    """A cache of rendered windows, which take at most `bytes_max` between reads. They are in memory
    only. An entry survives when its context is unloaded.

        entry = cache.entry(shard, context_id, variant)
        ...    # write `entry.rendered`, under `entry.lock`
        cache.account(entry)

    A full cache first compresses windows, the least recently used first. Only then does it drop
    some."""

    def __init__(self, bytes_max: int) -> None:
        self.size_bytes = 0
        self.counts = WindowCounts()
        self._bytes_max = bytes_max
        self._by_context: dict[str, dict[Variant, Entry]] = {}
        self._entries: list[Entry] = []
        self._unpacked: OrderedDict[Entry, None] = OrderedDict()
        """Those that can be compressed, the least recently used first."""
        self._uses = 0
        self._random = Random(0)

    def entry(self, shard: int, context_id: str, variant: Variant) -> Entry:
        """The entry for a read; an empty one if there is none. `account` must follow."""
        variants = self._by_context.setdefault(context_id, {})
        entry = variants.get(variant)
        if entry is None:
            entry = Entry(shard, context_id, RenderedWindow(variant), position=len(self._entries))
            variants[variant] = entry
            self._entries.append(entry)
        self._uses += 1
        entry.used_at = self._uses
        return entry

    def account(self, entry: Entry) -> None:
        """Note the entry's present size, and make room for it."""
        if entry.position is None:
            return
        self._measure(entry)
        if entry.rendered.can_pack:
            self._unpacked[entry] = None
            self._unpacked.move_to_end(entry)
        if entry.size_bytes > self._bytes_max:
            self._pack(entry)
        if entry.size_bytes > self._bytes_max:
            self._evict(entry)
        while self.size_bytes > self._bytes_max:
            if self._unpacked:
                self._pack(next(iter(self._unpacked)))
            else:
                # The older of two. The oldest of all is the next one that is needed if contexts
                # take turns, so a working set that is a little too large would never hit.
                pair = self._random.choices(self._entries, k=2)
                self._evict(min(pair, key=lambda each: each.used_at))

    def forget(self, context_id: str) -> None:
        """Drop the entries of a context."""
        for entry in list(self._by_context.get(context_id, {}).values()):
            self._drop(entry)

    def forget_shard(self, shard: int) -> None:
        """Drop the entries of a shard."""
        for entry in [each for each in self._entries if each.shard == shard]:
            self._drop(entry)

    def _measure(self, entry: Entry) -> None:
        size_bytes = ENTRY_BYTES + entry.rendered.size_bytes
        self.size_bytes += size_bytes - entry.size_bytes
        entry.size_bytes = size_bytes

    def _pack(self, entry: Entry) -> None:
        self._unpacked.pop(entry, None)
        entry.rendered.pack()
        self._measure(entry)

    def _evict(self, entry: Entry) -> None:
        self.counts.evictions += 1
        self._drop(entry)

    def _drop(self, entry: Entry) -> None:
        assert entry.position is not None
        last = self._entries.pop()
        if last is not entry:
            self._entries[entry.position], last.position = last, entry.position
        entry.position = None
        self.size_bytes -= entry.size_bytes
        self._unpacked.pop(entry, None)
        variants = self._by_context[entry.context_id]
        del variants[entry.rendered.variant]
        if not variants:
            del self._by_context[entry.context_id]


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
    async def window(self, context_id: str, request: ReadWindow) -> WindowJson:
        """The window in a format: whole, as a patch, or without a body if the caller has its ETag.
        Raises `VersionConflict` for `if_version`, and the errors of `read_past_window`."""
        replica, _ = await find_context(self.shards, context_id, request.local)
        return await self.read_on(replica, context_id, request)

    async def read_on(self, replica: Replica, context_id: str, request: ReadWindow) -> WindowJson:
        """As `window`, from what this replica has applied."""
        cache = self.cache
        references_to = context_id if request.has_references else None
        is_fitted = request.budget_tokens is not None
        variant = Variant(
            request.format, request.model, request.model_family, is_fitted, references_to
        )
        if request.at_version is None:
            entry = cache.entry(replica.shard, context_id, variant)
        else:
            entry = Entry(replica.shard, context_id, RenderedWindow(variant))
        try:
            # Reads that wait here find the window rendered.
            async with entry.lock:
                version = await self._write(replica, context_id, request, entry)
                document = entry.rendered.document
                assert document is not None
                if request.etag is not None and _has_tag(request.etag, document.etag):
                    return WindowJson(None, document.etag, version)
                _check_files(entry.rendered.file_bytes)
                pieces, is_patch = document.render(request.base)
                cache.counts.patches += is_patch
                return WindowJson(pieces, document.etag, version, entry.rendered.file_keys)
        except ContextNotFound:
            cache.forget(context_id)
            raise
        finally:
            cache.account(entry)

    async def _write(
        self, replica: Replica, context_id: str, request: ReadWindow, entry: Entry
    ) -> int:
        """Give the entry the document that the request asks for. Returns the window's version."""
        counts, rendered = self.cache.counts, entry.rendered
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
                metadata = await _explained(replica, context, source)
            elif request.at_version is not None:
                metadata = await in_thread(source.metadata)  # It hashes the whole prefix.
            else:
                metadata = source.metadata()
            items = source.window.items_from(rendered.resume(source.epoch, metadata))
            # The context may change from here on.
            if is_in_doubt and not await entry.other_count.fits(source, model or "", self.preparer):
                counts_new_items = False
                continue
            was_begun = rendered.is_begun
            bodies = [item.body for item in items]
            if await rendered.write(metadata, source.preamble, bodies, source.sealed_count):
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

    def window_state(self, replica: Replica, context: Context) -> bytes:
        """The window without its messages, as JSON, for streams."""
        window, plan = (
            context.window,
            replica.machine.live_plan(context, self.rules.window_items_max),
        )
        if replica.machine.follows_newer_policy(context):
            window = fit(window, plan)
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
                "open_revision": meta.newest.revision,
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


async def _explained(replica: Replica, context: Context, source: Source) -> WindowMetadata:
    """The metadata with `explanation`: what became of each message, and why. Reads the rewrites
    that led to the window, the newest first."""
    version, branch = source.version, source.meta.tree.branch(source.head_seq).ranges
    explanation = await in_thread(Explanation, source.window.items, source.last_seq, branch)
    if source.window is not source.stored:
        explanation.leave_out(source.stored.items)
    await replica.stored()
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
        # Other requests run between, because the window of a rewrite may have many entries.
        await next_slice()
    ranges = explanation.end(unknown_to, erased_seqs(context.meta.history.erasures))
    explained = [
        Explained(first, last, **cause.fields(), **explanation.additions(first, last))
        for first, last, cause in ranges
    ]
    return msgspec.structs.replace(await in_thread(source.metadata), explanation=explained)
