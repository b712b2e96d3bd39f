"""The in-memory state of a shard, with helpers for applying Raft commands to it.

Code here must follow two rules:

- Queue every change to a context in `ShardState.changes`, so that it reaches the
  database.
- Base every decision on the Raft log alone, so that all replicas reach the same
  state (promise W5 in docs/promises.md).
"""

from collections.abc import Collection, Sequence

import msgspec
from msgspec.structs import replace

from context_node.state.api.context_keys import ContextKey
from context_node.state.api.errors import ContextNotFound, IdempotencyConflict, Unavailable
from context_node.state.api.results import CommandResult
from context_node.state.shard.audit import (
    ERASE_MEMBER,
    ERASE_MESSAGE,
    PURGE,
    Actor,
    AuditEvent,
    member_hash,
    subject_hash,
)
from context_node.state.shard.changes import Changes, Found
from context_node.state.shard.cluster_state import ClusterState
from context_node.state.shard.commands import (
    NEWEST_RULES,
    ContextCommand,
    KeyUse,
    PolicySpec,
    Rules,
)
from context_node.state.shard.compactor_runs import UNSUMMARIZED_RANGES_MAX
from context_node.state.shard.context import (
    ArchivePosition,
    Config,
    Context,
    ContextMeta,
    KeyRow,
    adopt_preamble,
    calibration,
    messages_budget,
)
from context_node.state.shard.erasures import ERASED_DIGEST
from context_node.state.shard.file_state import Upload
from context_node.state.shard.fork_sources import ForkTask
from context_node.state.shard.guessed_budgets import has_ollama_guess, is_budget_guessed
from context_node.state.shard.loads import RestoreProgress
from context_node.state.shard.past_windows import rewrite_record
from context_node.state.shard.policies import (
    Policy,
    followed_spec,
    policy_preamble,
    recall_for,
    retaining_policy,
    retention_changed_ms,
    strategy_for,
    with_policy,
)
from context_node.state.shard.retention import HOLD_MS, RetentionState, retention_ms
from context_node.state.shard.sharing import RecallScope, Withdrawal
from context_node.state.window.limits import Limits, limits_of
from context_node.state.window.recalled_blocks import source_ids, without_stale_blocks
from context_node.state.window.stored_items import shared_blocks
from context_windows.compaction.compacting import compact
from context_windows.compaction.explanations import (
    UNCHANGED,
    Why,
    diff_extents,
    first_change,
    without_unread,
)
from context_windows.compaction.plan import NOTHING, Outcome, Plan, resolve_ratios
from context_windows.compaction.revisions import OLDEST_REVISION
from context_windows.messages.rewrites import Rewrite, with_rewrite
from context_windows.models.budgets import OLLAMA_ADVICE
from context_windows.window.blocks import has_blocks
from context_windows.window.extents import held_ranges
from context_windows.window.items import timestamp
from context_windows.window.preambles import NO_PREAMBLE, Preamble, Sizes, check_room
from context_windows.window.ranges import Range, merged
from context_windows.window.window import Window

KEYS_PER_SWEEP = 32
"""A context's expired idempotency keys are deleted each time it has stored this many new ones."""


class Event(msgspec.Struct, frozen=True, gc=False):
    """A notification of what a Raft command has changed.

    Most events go to the subscribers of one context, with a `kind` such as `message` or
    `compaction`. Four kinds concern the whole shard, and have an empty `context_id`: `erased` (the
    archive has deleted purged contexts), `restored` (a backup was restored), `discarded` (an upload
    was abandoned) and `clock_reset`.
    """

    kind: str
    context_id: str
    first_seq: int = 0
    """The seq of the first message that this event reports as appended or updated."""
    bodies: Sequence[bytes] = ()
    """The JSON of each message that this event reports as appended or updated."""
    compacted: bool = False
    """Whether the command changed what was already in the window, as compaction does, instead of
    only adding to its end."""
    forced: bool = False
    """Whether the window exceeded its token budget, so that more messages were dropped than the
    policy called for."""
    # Metrics do not count this as a compaction.
    over_budget: bool = False
    """Whether the window still exceeds its budget, because none of its remaining messages may be
    removed."""
    grown: bool = False
    """Whether message `first_seq` was updated rather than newly added, as when a streaming answer
    is saved again."""
    metadata: bytes = b""
    """If the event reports an edit to a message's metadata, the complete new metadata as JSON."""
    is_quote_cleanup: bool = False
    """Whether this event reports that text recalled from another chat was removed from the window,
    for example because the original was erased. The text must then be wiped from disk too."""
    erased_seqs: Sequence[int] = ()
    has_erased_member: bool = False
    """Whether a member's id and own fields must be wiped from disk, even if they wrote nothing."""


CommandOutcome = tuple[CommandResult, Event | None]
"""The outcome of applying a Raft command, as (result, event). The result, which may be an error,
goes to the client that sent the command. The event goes to the context's subscribers, and is None
if there is nothing to report."""


class ShardState:
    """The replicated state of one shard.

    `contexts` holds only the contexts that are in memory. The caller must load a command's context
    before applying the command, or it will be treated as nonexistent.

    `clock_ms` is the shard's clock: the latest timestamp of any applied command. `next_ordinal` is
    the database key that the next new context will get.
    """

    def __init__(self, *, clock_ms: int = 0, next_ordinal: int = 1) -> None:
        self.contexts: dict[str, Context] = {}
        self.policies: dict[str, Policy] = {}
        self.clock_ms = clock_ms
        self.reached_ms = 0
        """The highest time (Unix ms) that the shard's clock, or that of a restored backup, showed
        while it was wrongly ahead, or 0 if it never was.

        It is logged with each erasure. Otherwise an erasure could seem older than a backup made
        before it, and restoring that backup would bring the data back.
        """
        self.next_ordinal = next_ordinal
        self.cluster = ClusterState()
        """The cluster's nodes and settings. They are replicated by a special Raft group, so this is
        unused in ordinary shards."""
        self.erasures: dict[tuple[str, int], None] = {}
        """The erased contexts that must still be removed from the archive, as an ordered set,
        oldest first.

        Each key is `(context id, incarnation)`. An id can be reused after deletion, and the
        incarnation number says which use is meant.
        """
        self.saved_erasures: int | None = None
        """The number of the last audit event that a backup has saved, or None without a backup."""
        self.fork_tasks: dict[int, ForkTask] = {}
        """The deletions and restores that have not reached all forks yet, in the order of the log
        indexes that are their keys."""
        self.quote_cleanups: dict[int, Withdrawal] = {}
        """Unfinished cleanup tasks, keyed by the Raft log index that created them.

        Recall can copy a message's text into the windows of the user's other chats. When that
        message is erased or hidden, a task removes the copies.
        """
        self.cleanup_indexes: dict[int, int] = {}
        self.cleanup_index = 0
        """Recall discards the results of a search across chats if the search began before this Raft
        log index. They could contain text that has since been erased.

        This cutoff applies to the whole shard. `cleanup_indexes` holds cutoffs for individual
        users.
        """
        self.erased_messages = 0
        """The number of message erasures so far. A backup uses it to detect new erasures."""
        self.archive_id = ""
        """The id of the archive that the shard copies to, or empty if it never had one."""
        self.archive_epoch = 0
        """How many times the shard has been pointed at a new archive database. Archiving progress
        is tagged with this number, so that progress made with an earlier database can be
        ignored."""
        self.has_trimmed = False
        """Whether any archived messages were deleted from the nodes, so that the archive has the
        only copy."""
        self.restore = RestoreProgress()
        self.uploads: dict[bytes, Upload] = {}
        """The file uploads, forks and restores that are in progress in this shard, keyed by their
        ids."""
        self.retention = RetentionState()
        self.keys_since_ms = 0
        """The shard-wide cutoff for idempotency keys. A key that was used before this time has
        expired, and no longer marks a request as a retry."""
        self.reports = b""
        """The idempotency keys of recent token usage reports, hashed and concatenated. If an app
        sends a report again, its tokens are not counted twice."""
        self.changes = Changes()
        self._stamp = (-1, b"")

    def timestamp(self) -> bytes:
        """Return the shard's clock, which is the latest time of any applied command, in RFC 3339
        format."""
        if self._stamp[0] != self.clock_ms:
            self._stamp = (self.clock_ms, timestamp(self.clock_ms).encode())
        return self._stamp[1]

    def check_serves(self) -> None:
        """Raise `Unavailable` if the shard cannot serve requests because a backup is being restored
        into it."""
        if self.restore.is_running:
            raise Unavailable(
                "A backup is being restored; retry when `contextstore backup restore` has ended."
                " If it was interrupted, run it again.",
                retry_after_s=5,
                why="restoring",
            )

    def known_key(
        self, context: Context, use: KeyUse | None, rules: Rules, found: Found
    ) -> CommandResult | None:
        """Return the original result if a request is a retry, or else None.

        `use` holds the request's idempotency key and hash. `found` holds the database's record of
        that key, which is ignored once it has expired. Raises `IdempotencyConflict` if the key was
        used for a different request.
        """
        if use is None or (row := context.fresh_keys.get(use.key) or found.key) is None:
            return None
        # Replicas delete expired keys at different times, so finding the row is not enough (W5).
        keys = context.meta.keys
        if row.number < max(keys.first, keys.newest - rules.keys_max + 1):
            return None
        since_ms = max(self.keys_since_ms, keys.since_ms, self.clock_ms - rules.keys_ttl_ms + 1)
        if row.at_ms < since_ms:
            return None
        if row.digest not in (use.digest, ERASED_DIGEST):
            raise IdempotencyConflict(
                "This idempotency key was used before with a different request; use a new key.",
                key=use.key,
            )
        return row.result

    def remember(
        self, context: Context, use: KeyUse | None, rules: Rules, result: CommandResult
    ) -> None:
        """Store a command's result under its idempotency key, if it has one, so that a retry gets
        the same result. Also expire the context's oldest keys."""
        if use is None:
            return
        keys = context.meta.keys
        keys.newest += 1
        # Expired keys stay expired even if a limit is raised, because some replicas may have
        # deleted them already.
        keys.first = max(keys.first, keys.newest - rules.keys_max + 1)
        keys.since_ms = max(keys.since_ms, self.clock_ms - rules.keys_ttl_ms + 1)
        context.fresh_keys[use.key] = KeyRow(keys.newest, self.clock_ms, use.digest, result)
        self.changes.touch(context)
        if keys.newest % KEYS_PER_SWEEP == 0:
            self.changes.keys_below[context.ordinal] = keys.first, keys.since_ms

    def follow(self, tokenizer: str, old: str | None, new: str | None) -> None:
        """Record that a context has switched from the policy named `old` to the one named `new`.

        Each policy tracks how many contexts use it, and with which tokenizers.
        """
        if new is not None and new in self.policies and tokenizer not in self.policies[new].sizes:
            self.policies[new].sizes[tokenizer] = Sizes()  # it has no preamble: `checked_preamble`
            self.changes.touch_policy(self.policies[new].record)
        if old == new:
            return
        for name, step in ((old, -1), (new, 1)):
            if name is not None and name in self.policies:
                self.policies[name].users += step
                self.changes.touch_policy(self.policies[name].record)

    def preamble(self, config: Config, own: Preamble) -> Preamble:
        """Return the system instructions and tool definitions to send to the model. Those set on
        the context (`own`) take precedence over those of its policy."""
        return own.over(policy_preamble(config.policy.ref, config.tokenizer, self.policies))

    def checked_preamble(self, config: Config, own: Preamble = NO_PREAMBLE) -> Preamble:
        """Return a context's system instructions and tools, after checking that they fit the budget
        in `config`. They come from the context itself (`own`) or from its policy.

        Raises `BudgetTooSmallError` if they leave no room for messages, and `Unavailable` if their
        tokens have not been counted yet.
        """
        preamble = self.preamble(config, own)
        advice = OLLAMA_ADVICE if has_ollama_guess(config) else ""
        check_room(preamble.sizes, config.token_budget, advice)
        return preamble

    def set_preamble(self, context: Context, own: Preamble) -> None:
        """Set the system instructions and tool definitions of a context. The caller must call
        `touch` afterwards, so that the context is saved."""
        if own != context.preamble:
            context.preamble = own
            context.meta.rows.preamble_revision = context.meta.revision + 1
            self.changes.preambles.add(context.ordinal)
            self.changes.pending_bytes += len(own.instructions) + len(own.tools)

    def plan(self, context: Context, rules: Rules) -> Plan:
        """Return the budget and strategy for compacting a context's window. If the context's policy
        has changed, its settings are updated first."""
        if plan := self.kept_plan(context, rules):
            return plan
        meta, ref = context.meta, context.meta.config.policy.ref
        if self.follows_newer_policy(context):
            self._adopt_policy(meta, context.preamble)
        meta.window.policy_generation = self._generation(ref) if ref is not None else 0
        context.plan = plan = self.live_plan(context, rules)
        return plan

    def kept_plan(self, context: Context, rules: Rules) -> Plan | None:
        """Return the cached budget and strategy for compacting a context's window, or None if they
        must be recomputed."""
        plan = context.plan
        if plan is None or self.follows_newer_policy(context):
            return None
        is_guessed = is_budget_guessed(context.meta.config, rules)
        wanted = rules.window_items_max, rules.compaction_revision, is_guessed
        return plan if (plan.items_max, plan.revision, plan.is_budget_guessed) == wanted else None

    def live_plan(self, context: Context, rules: Rules) -> Plan:
        """Return the budget and strategy for compacting a context's window under the latest version
        of its policy. This does not modify the context."""
        meta = self.live_meta(context)
        return self.build_plan(meta.config, messages_budget(meta), rules)

    def limits(self, context: Context) -> Limits:
        """Return a context's current token budget, with a checksum of its model and policy. Callers
        use these to detect that a window was built with outdated settings."""
        plan, config = context.plan, context.meta.config
        if plan is None or self.follows_newer_policy(context):
            plan = self.live_plan(context, NEWEST_RULES)  # Limits are the same under all rules.
        return limits_of(
            plan, context.window, config.model, config.tokenizer, calibration(context.meta)
        )

    def needs_refill(self, context: Context) -> bool:
        """Return whether messages that were evicted from the window might fit again under the
        context's current settings, for example because its budget has grown."""
        trimmed_for = context.meta.window.trimmed_for
        return trimmed_for is not None and self.limits(context).outgrows(trimmed_for)

    def live_meta(self, context: Context) -> ContextMeta:
        """Return a context's settings and counters, updated for any edit of its policy that it has
        not picked up yet. The context itself is not modified."""
        if not self.follows_newer_policy(context):
            return context.meta
        meta = context.meta.copy()
        self._adopt_policy(meta, context.preamble)
        return meta

    def _adopt_policy(self, meta: ContextMeta, own: Preamble) -> None:
        meta.config = with_policy(meta.config, self.policies)
        meta.overridden = meta.overridden and with_policy(meta.overridden, self.policies)
        adopt_preamble(meta, self.preamble(meta.config, own))

    def needs_settings(self, context: Context) -> bool:
        """Return whether a context must be reconfigured before its next use, even if the request
        changes no settings.

        This happens when its default policy has changed, or when its window may have room for
        dropped messages again, as after a budget increase.
        """
        return self.has_new_default(context) or self.needs_refill(context)

    def has_new_default(self, context: Context) -> bool:
        """Return whether the context must switch policies because the cluster's default policy has
        changed."""
        config = context.meta.config
        return followed_spec(config, self.policies) != config.policy

    def build_plan(self, config: Config, budget: int, rules: Rules) -> Plan:
        """Turn a context's settings into the strategy and thresholds for compacting its window.
        `budget` is the number of tokens available for messages."""
        strategy = strategy_for(config.policy, self.policies)
        trigger, target = resolve_ratios(config.trigger_ratio, config.target_ratio, strategy)
        revision = rules.compaction_revision
        assert revision >= OLDEST_REVISION, "`check_rules` refuses such an entry"
        return Plan(
            budget,
            trigger,
            target,
            strategy,
            rules.window_items_max,
            revision=revision,
            is_budget_guessed=is_budget_guessed(config, rules),
        )

    def follows_newer_policy(self, context: Context) -> bool:
        """Return whether a context's named policy has changed since it was last applied to the
        context's window."""
        ref = context.meta.config.policy.ref
        return ref is not None and self._generation(ref) != context.meta.window.policy_generation

    def _generation(self, name: str) -> int:
        policy = self.policies.get(name)
        return policy.record.generation if policy is not None else 0

    def create(
        self, index: int, context_id: str, config: Config, own: Preamble = NO_PREAMBLE
    ) -> Context:
        """Create an empty context, and add it to the shard.

        `own` holds its system instructions and tools. `index` is the command's Raft log index,
        which is used to tell this context apart from earlier ones with the same id.
        """
        meta = ContextMeta(
            incarnation=self.restore.incarnation_base + index,
            config=config,
            created_at_ms=self.clock_ms,
            updated_at_ms=self.clock_ms,
            last_message_at_ms=self.clock_ms,
            archive=ArchivePosition(self.archive_epoch),
        )
        context = Context(context_id, self.next_ordinal, meta, Window(extents=[]))
        self.next_ordinal += 1
        self.contexts[context_id] = context
        self.follow(config.tokenizer, None, config.policy.ref)
        self.set_preamble(context, own)
        adopt_preamble(meta, self.preamble(config, own))
        if config.policy.ref is not None:
            meta.window.policy_generation = self._generation(config.policy.ref)
        return context

    def existing(self, command: ContextCommand, incarnation: int | None = None) -> Context:
        """Return the context that a command is addressed to, or raise `ContextNotFound`.

        Pass `incarnation`, the unique number that a context gets at its creation, to also reject a
        context that has been deleted and recreated under the same id.
        """
        context = self.find(ContextKey(command.context_id, incarnation))
        if context is None:
            raise not_found(command.context_id)
        return context

    def find(self, key: ContextKey) -> Context | None:
        """Return the loaded context that a key means, and never a later one with its id."""
        context = self.contexts.get(key.id)
        return context if context is not None and key.matches(context.key) else None

    def remove(self, context: Context) -> None:
        """Delete a context from the shard, with all its rows."""
        self.follow(context.meta.config.tokenizer, context.meta.config.policy.ref, None)
        del self.contexts[context.id]
        self.changes.purge(context)

    def settle(
        self, context: Context, rules: Rules, *, is_changed: bool, must_compact: bool
    ) -> Event | None:
        """Update a context's window after its settings or metadata have changed, and queue the
        context for saving.

        Returns an event that tells subscribers about the new window, or None if nothing changed.

        Args:
            is_changed: Whether the caller has already modified the window.
            must_compact: Whether to fit the window to its budget again. Otherwise that
                happens only if the policy has changed.
        """
        outcome = NOTHING
        is_changed |= self.leave_scope(context)
        if must_compact or self.follows_newer_policy(context):
            outcome = compact(context.window, self.plan(context, rules))
        event = None
        if outcome.changed or is_changed or context.meta.window.preamble.version is None:
            context.meta.version += 1
            self.note_rewrite(context, outcome, "configuration", margin=0)
            event = compaction_event(context)
        self.touch(context)
        return event

    def recalls_in(self, meta: ContextMeta, scope: RecallScope) -> bool:
        """Return whether recall for this context may search the group of chats `scope`, such as all
        chats of one user. The caller must also check that the context and the group have the same
        tenant."""
        settings = recall_for(meta.config.policy, self.policies)
        return (
            settings is not None and settings.scope == scope.key and scope.has(meta.shown_metadata)
        )

    def leave_scope(self, context: Context) -> bool:
        """Remove recalled text from a window if the context may no longer read the chats that the
        text came from. That happens, for example, when the context is assigned to another user.

        Returns whether the window changed. The caller must record a change with `note_rewrite`.
        """
        meta, window = context.meta, context.window
        if (scope := meta.sharing.received_in) is None or self.recalls_in(meta, scope):
            return False
        meta.sharing = msgspec.structs.replace(meta.sharing, received_in=None, has_no_profile=False)
        if not shared_blocks(context.window_extents()):
            return False
        window.replace_items([item for item in window.items if not source_ids(item)])
        return True

    def note_rewrite(
        self,
        context: Context,
        outcome: Outcome,
        command: str,
        base_version: int | None = None,
        changed_seq: int | None = None,
        hidden: Sequence[Range] = (),
        *,
        is_trimmed: bool = False,
        margin: int | None = None,
        unread: Collection[int] | None = None,
    ) -> None:
        """Add a window that was just compacted or edited to the context's history of windows.

        Args:
            outcome: What compaction removed.
            command: The name of the operation that changed the window.
            base_version: The version of the earlier window that this one was built from.
            changed_seq: The first seq affected by a change that the window's seq ranges
                do not show, such as an update to a message's content.
            hidden: The seq ranges that were just removed because a user has hidden them.
            is_trimmed: Whether the operation dropped messages for lack of room.
            margin: How many tokens the budget can grow before dropped messages are
                brought back.
            unread: The questions that the running turn's model does not get. What happens around
                them leaves its reasoning valid.
        """
        meta, window = context.meta, context.window
        if has_blocks(window.items):
            window.replace_items(without_stale_blocks(window.items))
        # With new instructions or tools, or nothing to compare with, the whole window counts as
        # changed.
        if window.extents is None or meta.window.preamble.version is None:
            changed_seq = 0
        before, window.extents = window.extents or [], None
        context.mark_stable()
        window.rewritten_version = meta.version
        changes = changed_seq, first_change(before, context.window_extents(), unread or ())
        if seqs := [seq for seq in changes if seq is not None]:
            rewrite = Rewrite(min(seqs), _finished_seq(context, unread), meta.version)
            window.rewrites = with_rewrite(window.rewrites, rewrite)
        if (preamble := meta.window.preamble).version is None:
            meta.window.preamble = msgspec.structs.replace(preamble, version=meta.version)
        window.forced = outcome.forced
        if outcome.unsummarized:
            missed = merged([*meta.window.unsummarized, *outcome.unsummarized])
            meta.window.unsummarized = tuple(missed[-UNSUMMARIZED_RANGES_MAX:])
        why = diff_extents(before, context.window_extents(), outcome, command)
        # Remember the limits, so that a larger budget can bring back what was removed.
        if is_trimmed or (why.compaction and (why.skipped or why.evicted or why.edited)):
            limits = self.limits(context)
            meta.window.trimmed_for = (
                limits if margin is None else msgspec.structs.replace(limits, margin=margin)
            )
        if hidden:
            why = msgspec.structs.replace(why, replaced=tuple(merged([*why.replaced, *hidden])))
        self.record_window(context, why, base_version)

    def record_window(
        self,
        context: Context,
        why: Why = UNCHANGED,
        base_version: int | None = None,
        *,
        is_without_last: bool = False,
    ) -> None:
        """Save a snapshot of the context's current window, so that clients can later look up what
        the model saw.

        Args:
            why: The reason that the window changed.
            base_version: The version of the older window that it was rebuilt from, if any.
            is_without_last: Whether to leave out the newest message, which must be blank.
                Readers add it, as they add any later message.
        """
        last_seq = context.meta.last_seq - is_without_last
        for opened in context.meta.opened:
            opened.is_recorded = opened.seq <= last_seq
        record = rewrite_record(context, self.limits(context), why, base_version, last_seq)
        context.meta.history.size_bytes += len(record)
        self.changes.add_rewrite(context, context.meta.version, record)

    def expires_at_ms(self, meta: ContextMeta, *, is_applying: bool = False) -> int | None:
        """Return when a context will expire if nobody writes to it, or None if it is kept forever.

        Pass `is_applying=True` while applying a Raft log entry. Contexts from release 0.2 then
        follow that release's expiry rules, so that old and new replicas agree during an upgrade.
        """
        idle_ms, purge_at_ms = self._idle_expiry_ms(meta, is_applying), meta.purge_at_ms
        if purge_at_ms is None:
            return idle_ms
        # Nobody could restore the context during an outage. The index of expiries counts the same.
        held_ms = self.retention.held_until_ms(purge_at_ms - meta.updated_at_ms)
        purge_at_ms = max(purge_at_ms, held_ms)
        return purge_at_ms if idle_ms is None else min(idle_ms, purge_at_ms)

    def _idle_expiry_ms(self, meta: ContextMeta, is_applying: bool) -> int | None:
        own, is_old = meta.overridden or meta.config, meta.config.sources is None
        if is_old and is_applying:
            return self._expiry_ms(meta, meta.config, heeds_deletion=False)
        expiry_ms = self._expiry_ms(meta, own)
        # The policy that one call names may keep a chat for longer, but never purges it sooner.
        of_call = meta.config if meta.config.owners_policy is None else _as_owners_call(meta)
        if expiry_ms and meta.overridden and (is_old or of_call.policy.ref):
            of_call_ms = self._expiry_ms(meta, of_call)
            return of_call_ms and max(expiry_ms, of_call_ms)
        return expiry_ms

    def _expiry_ms(
        self, meta: ContextMeta, config: Config, *, heeds_deletion: bool = True
    ) -> int | None:
        own, default = config.retention, self.retention.default
        policy = None if own else retaining_policy(config, meta.created_at_ms, self.policies)
        duration_ms = retention_ms(own or (policy and policy.retention) or default)
        if policy and policy.deleted and heeds_deletion:
            # Only the cluster's retention is left, but a deletion must not purge anything sooner.
            cluster_ms = retention_ms(default)
            duration_ms = duration_ms and cluster_ms and max(duration_ms, cluster_ms)
        if duration_ms is None:
            return None
        changed_ms = 0 if own else retention_changed_ms(config, self.policies)
        # A changed policy does not purge existing contexts at once, so a mistake can be undone.
        grace_ms = changed_ms + HOLD_MS if changed_ms > meta.created_at_ms else 0
        held_ms = self.retention.held_until_ms(duration_ms)
        return max(meta.updated_at_ms + duration_ms, held_ms, grace_ms)

    def has_expired(self, meta: ContextMeta, now_ms: int, *, is_applying: bool = False) -> bool:
        """Return whether a context has been idle for so long that it should be deleted. `now_ms` is
        the time on the shard's leader.

        Pass `is_applying=True` while applying a Raft log entry, so that replicas running different
        releases reach the same answer.
        """
        expires_at_ms = self.expires_at_ms(meta, is_applying=is_applying)
        return expires_at_ms is not None and expires_at_ms <= now_ms

    def record_erasure(
        self, context: Context, actor: Actor, seq: int = 0, *, keeps_forks: bool = False
    ) -> None:
        """Write to the audit log that message `seq` was erased, or the whole context if `seq` is 0.
        These entries are also used to erase the data again after an older backup is restored."""
        meta = context.meta
        event = AuditEvent(
            self.clock_ms,
            ERASE_MESSAGE if seq else PURGE,
            actor,
            subject_hash(context.id),
            count=None if seq else meta.last_seq,
            seq=seq,
            incarnation=meta.incarnation,
            created_at_ms=meta.created_at_ms,
            reached_ms=self.reached_ms,
            keeps_forks=keeps_forks,
        )
        self.changes.audit.append((event, context.id))

    def note_saved_erasures(self, number: int) -> None:
        """Keep the audit events after this one, and let the others go when the log is full."""
        if self.changes.kept_from is None:
            self.changes.kept_from = len(self.changes.audit) if self.saved_erasures is None else 0
        self.saved_erasures = max(number, self.saved_erasures or 0)

    def record_member_erasure(self, context: Context, actor: Actor, user: str) -> None:
        """As `record_erasure`, for a member of the context."""
        event = AuditEvent(
            self.clock_ms,
            ERASE_MEMBER,
            actor,
            member_hash(context.id, user),
            incarnation=context.meta.incarnation,
            created_at_ms=context.meta.created_at_ms,
            reached_ms=self.reached_ms,
            revision=context.meta.revision,
        )
        self.changes.audit.append((event, context.id))

    def touch(self, context: Context) -> None:
        """Mark a context as modified: increment its change counter, set its update time, and queue
        it to be saved."""
        context.meta.revision += 1
        context.meta.updated_at_ms = self.clock_ms
        self.changes.touch(context)


def _as_owners_call(meta: ContextMeta) -> Config:
    """Return the settings that count for the retention while a member's call is in force."""
    own = meta.overridden or meta.config
    if not meta.owners_policy:
        return own
    sources = own.sources and replace(own.sources, names_policy=True)
    return replace(own, policy=PolicySpec(ref=meta.owners_policy), sources=sources)


def compaction_event(context: Context) -> Event:
    """Return the event that tells subscribers that a context's window was compacted or
    rewritten."""
    window = context.window
    is_over = window.tokens > messages_budget(context.meta)
    return Event(
        "compaction", context.id, compacted=True, forced=window.forced, over_budget=is_over
    )


def not_found(context_id: str) -> ContextNotFound:
    """The error for a context that does not exist."""
    return ContextNotFound(
        "There is no context with this id; create it with PUT, or append with ?create=true.",
        id=context_id,
    )


def _finished_seq(context: Context, unread: Collection[int] | None) -> int:
    """Return the newest message that a model has finished. A turn's draft is not, even if questions
    have arrived behind it."""
    meta = context.meta
    if unread is None or meta.turn is None or meta.open_message(seq := meta.turn.draft_seq) is None:
        return meta.stable_seq
    held = held_ranges(without_unread(context.window_extents(), unread))
    return seq - 1 if all(last <= seq for _, last in held) else meta.stable_seq
