"""Reads windows: the present one, also fitted to another budget, and those of earlier versions."""

import asyncio
from dataclasses import replace
from hashlib import blake2b

import msgspec

from context_node.contexts.api.errors import VersionConflict
from context_node.contexts.api.views import RenderedWindow
from context_node.contexts.apply.checks import check_whole
from context_node.contexts.compaction.explanations import Explanation
from context_node.contexts.compaction.fitting import Fitting, fit
from context_node.contexts.compaction.plan import Plan, needs_compaction
from context_node.contexts.render import REVISION, Rendered, render_facts, render_window
from context_node.contexts.shard.context import Context, ContextMeta, extra_tokens, messages_budget
from context_node.contexts.window.preambles import NO_PREAMBLE, Preamble, PreambleMark
from context_node.contexts.window.window import Window
from context_node.replication.replica import Replica
from context_node.service.contexts import find_context
from context_node.service.models import model_members
from context_node.service.operations import Operations
from context_node.service.routing import On, read
from context_node.service.windows.explanations import explain_window
from context_node.service.windows.other_models import Recounted, may_exceed, too_large_for
from context_node.service.windows.past_windows import read_past_window

FITTED_HERE_MAX = 500
"""Larger windows are fitted to another budget in a thread: it takes up to 0.3 s."""


class WindowReads(Operations):
    """The read operations on windows. Each raises `ContextNotFound` for an unknown context."""

    @read(On.SHARD_REPLICA)
    async def window(
        self,
        context_id: str,
        budget_tokens: int | None,
        if_version: int | None,
        etag: str | None,
        local: int | None = None,
        model: str | None = None,
    ) -> RenderedWindow:
        """The window, fitted for this read to `budget_tokens` and to `model` if given. `etag` is
        the caller's If-None-Match; if it matches, the response has no body. Raises
        `VersionConflict` if the context is not at `if_version`."""
        replica, context = await find_context(self._shards, context_id, local)
        check_whole(context)
        is_too_large = await self._is_too_large(replica, context, model)
        meta = context.meta
        if if_version is not None and if_version != meta.version:
            raise VersionConflict(
                f"The context is at version {meta.version}, not {if_version}.",
                version=meta.version,
                last_seq=meta.last_seq,
            )
        if is_too_large:
            return await self._window_at(replica, context, None, budget_tokens, etag, False, model)
        cached = context.rendered
        generation = _generation(replica, context)
        if cached is not None and cached[0] == generation and budget_tokens is None:
            tag, body = cached[1], cached[2]
        else:
            tag = window_etag(meta, budget_tokens, generation)
            if etag is not None and _has_tag(etag, tag):
                return RenderedWindow(None, tag, meta.version)
            if budget_tokens is not None or replica.machine.follows_newer_policy(context):
                version = meta.version
                return RenderedWindow(
                    await self._fitted(replica, context, budget_tokens), tag, version
                )
            plan = replica.machine.live_plan(context, self._rules.window_items_max)
            preamble = replica.machine.preamble(meta.config, context.preamble)
            body = rendered(meta, preamble, context.window, plan, meta.version, meta.last_seq).body
            context.rendered = (generation, tag, body)
        if etag is not None and _has_tag(etag, tag):
            return RenderedWindow(None, tag, meta.version)
        return RenderedWindow(body, tag, meta.version)

    @read(On.SHARD_REPLICA)
    async def past_window(
        self,
        context_id: str,
        version: int | None,
        budget_tokens: int | None,
        etag: str | None,
        explain: bool = False,
        model: str | None = None,
    ) -> RenderedWindow:
        """The window at an earlier version; None is the present one. Budget and flags follow the
        present configuration, which has no versions. Instructions and tools are left out if they
        have changed since. `explain` adds what became of each message. `etag` and `model` as for
        `window`."""
        replica, context = await find_context(self._shards, context_id)
        check_whole(context)
        return await self._window_at(replica, context, version, budget_tokens, etag, explain, model)

    async def _is_too_large(self, replica: Replica, context: Context, model: str | None) -> bool:
        """Whether the stored window may be too large for a model, when this returns."""
        meta, revision = replica.machine.live_meta(context), context.meta.revision
        if model is None or not may_exceed(meta, context.window, model):
            return False
        preamble = replica.machine.preamble(meta.config, context.preamble)
        preparer = self._parts.preparer
        other = await too_large_for(model, preparer, context, meta, preamble, context.window)
        return other is not None or context.meta.revision != revision

    async def _window_at(
        self,
        replica: Replica,
        context: Context,
        version: int | None,
        budget_tokens: int | None,
        etag: str | None,
        explain: bool,
        model: str | None,
    ) -> RenderedWindow:
        # The context may change while others work on the window.
        meta = msgspec.structs.replace(replica.machine.live_meta(context))
        preamble = replica.machine.preamble(meta.config, context.preamble)
        plan = replica.machine.live_plan(context, self._rules.window_items_max)
        must_fit = budget_tokens is not None
        if version is None:
            version, last_seq = meta.version, meta.last_seq
            stored = context.window.copy()
            must_fit |= replica.machine.follows_newer_policy(context)
        else:
            stored, last_seq = await read_past_window(self._histories, replica, context, version)
            if meta.preamble.version is None or version < meta.preamble.version:
                preamble, meta.preamble = NO_PREAMBLE, PreambleMark()
                plan = replace(plan, budget=messages_budget(meta))
        if budget_tokens is not None:
            plan = replace(plan, budget=budget_tokens - extra_tokens(meta))
        window = await asyncio.to_thread(fit, stored, plan) if must_fit else stored
        other: Recounted | None = None
        if model is not None and may_exceed(meta, window, model):
            preparer = self._parts.preparer
            other = await too_large_for(model, preparer, context, meta, preamble, window)
        if other is not None:
            meta, preamble = other.meta, other.preamble
            plan = replace(plan, budget=messages_budget(meta))
            window = await asyncio.to_thread(fit, other.window, plan)
        body = (
            await asyncio.to_thread(rendered, meta, preamble, window, plan, version, last_seq)
        ).body
        if explain:
            explanation = await asyncio.to_thread(Explanation, window.items, last_seq)
            if window is not stored:
                explanation.leave_out(stored.items)
            ranges = await explain_window(replica, context, version, explanation)
            body = b'%b,"explanation":%b}' % (body[:-1], ranges)
        tag = f'"{blake2b(body, digest_size=12).hexdigest()}"'
        is_known = etag is not None and _has_tag(etag, tag)
        return RenderedWindow(None if is_known else body, tag, version)

    async def _fitted(self, replica: Replica, context: Context, budget_tokens: int | None) -> bytes:
        """The window that fits `budget_tokens` or a newer policy, as it is now."""
        meta, stored = replica.machine.live_meta(context), context.window
        preamble = replica.machine.preamble(meta.config, context.preamble)
        plan = replica.machine.live_plan(context, self._rules.window_items_max)
        if budget_tokens is not None:
            plan = replace(plan, budget=budget_tokens - extra_tokens(meta))
        fitting = context.fitted
        new = len(stored.items) - (0 if fitting is None else len(fitting.items))
        if fitting is None or new > FITTED_HERE_MAX or not fitting.follow(stored, plan):
            if len(stored.items) > FITTED_HERE_MAX:
                # The context may change in the meantime.
                meta = msgspec.structs.replace(meta)
                stored = stored.copy()
                fitting = await asyncio.to_thread(Fitting, stored, plan)
            else:
                fitting = Fitting(stored, plan)
            context.fitted = fitting
        return rendered(meta, preamble, fitting.window, plan, meta.version, meta.last_seq).body

    def _window_now(
        self, replica: Replica, context: Context, budget_tokens: int | None = None
    ) -> tuple[Window, Plan]:
        """The window that a read returns now: the stored one, or one fitted to `budget_tokens` or
        to a named policy that has changed."""
        plan = replica.machine.live_plan(context, self._rules.window_items_max)
        if budget_tokens is None and not replica.machine.follows_newer_policy(context):
            return context.window, plan
        if budget_tokens is not None:
            plan = replace(
                plan, budget=budget_tokens - extra_tokens(replica.machine.live_meta(context))
            )
        return fit(context.window, plan), plan

    def _window_state(self, replica: Replica, context: Context) -> bytes:
        """The window without its messages, as JSON, for streams."""
        window, plan = self._window_now(replica, context)
        meta = replica.machine.live_meta(context)
        window = _after_adoption(meta, window)
        return msgspec.json.encode(
            {
                "id": context.id,
                "incarnation": str(meta.incarnation),
                "status": context.status,
                "version": meta.version,
                "last_seq": meta.last_seq,
                "open_revision": meta.open_revision,
                "token_budget": meta.config.token_budget,
                "used_tokens": max(0, window.tokens + extra_tokens(meta)),
                "needs_compaction": needs_compaction(window, plan),
                "over_budget": window.tokens > plan.budget,
                "forced": window.forced,
                "stable_through_seq": window.stable_seq,
            }
        )


def rendered(
    meta: ContextMeta, preamble: Preamble, window: Window, plan: Plan, version: int, last_seq: int
) -> Rendered:
    """The JSON of a context's window at a version."""
    facts = rendered_facts(meta, preamble, window, plan, version, last_seq)
    return render_window(facts, window.items)


def rendered_facts(
    meta: ContextMeta, preamble: Preamble, window: Window, plan: Plan, version: int, last_seq: int
) -> Rendered:
    """The same without `messages`."""
    return render_facts(
        _after_adoption(meta, window),
        plan,
        version=version,
        last_seq=last_seq,
        tokenizer=meta.config.tokenizer,
        about_model=model_members(meta.config),
        extra_tokens=extra_tokens(meta),
        preamble=preamble,
    )


def _after_adoption(meta: ContextMeta, window: Window) -> Window:
    """The window as rewritten now, if its policy has a new preamble that no command has adopted."""
    if meta.preamble.version is not None:
        return window
    window = window.copy()
    window.rewritten_version = meta.version
    window.mark_stable(meta.sealed_seq, meta.open_seq)
    return window


def window_etag(meta: ContextMeta, budget_tokens: int | None, generation: int) -> str:
    """The ETag of a window. It depends on the context and its revision, the budget of the query,
    the named policy's generation and the renderer's revision."""
    inputs = f"{meta.incarnation}.{meta.revision}.{budget_tokens}.{generation}.{REVISION}"
    return f'"{blake2b(inputs.encode(), digest_size=12).hexdigest()}"'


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
