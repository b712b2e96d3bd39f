"""The Raft state machine of a shard, which applies commands in log order.

The caller handles storage. It loads the data that a command needs, and saves `Machine.changes`
afterwards.

The state machine guarantees that:

- The same log produces the same stored bytes on every replica.
- An invalid command returns an error instead of raising one.
- A command raises a context's version number by at most 1. One that rewinds the chat
  and then appends, as an edit does, may raise it by 2.
"""

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from context_node.state.api.errors import ApiError, Unavailable, Unprocessable, to_result
from context_node.state.api.results import CommandResult, Done, Put
from context_node.state.apply.accounts import book_tokens, erase_usage
from context_node.state.apply.appends import append
from context_node.state.apply.archive_positions import note_archived, use_archive
from context_node.state.apply.checks import check_active, check_basis, conflict
from context_node.state.apply.closed_forks import (
    add_sources_to_task,
    add_task,
    close_fork,
    forget_closures,
    sets_visibility,
)
from context_node.state.apply.earlier_sources import add_sources, sources_to_pass_on
from context_node.state.apply.erasures import erase
from context_node.state.apply.files import apply_file_command
from context_node.state.apply.loads import (
    begin_restore,
    end_restore,
    finish_load,
    load_rows,
    restore_policies,
)
from context_node.state.apply.members import add_members, forget_member, remove_members
from context_node.state.apply.patched_metadata import patch_message
from context_node.state.apply.pins import pin
from context_node.state.apply.quote_cleanups import (
    begin_cleanup,
    note_cleanup,
    remove_quotes,
    share,
    shared_state,
    withhold,
)
from context_node.state.apply.rating_moves import follow_new_owner, owner_of, replaces_owner
from context_node.state.apply.readers import patch_own
from context_node.state.apply.recounts import recounted_items
from context_node.state.apply.rewrites import begin_run, fail_run, rebuild, replace_messages
from context_node.state.apply.switches import (
    carry_out_switch,
    check_detour,
    compacted_switch,
    head_window,
    switch_branch,
)
from context_node.state.apply.titles import checked_title
from context_node.state.apply.turns import append_to_turn, stop_turn_if_gone
from context_node.state.apply.user_merges import merge_user
from context_node.state.apply.write_times import before_command, note_writes
from context_node.state.shard.accounts import EraseUsage, RestoreUsage
from context_node.state.shard.audit import EVENT_BYTES, NoteCall, NoteSavedErasures, RestoreEvents
from context_node.state.shard.changes import NOTHING_FOUND, Found
from context_node.state.shard.clock_resets import reset_times
from context_node.state.shard.cluster_state import (
    AdvanceEpoch,
    MarkNode,
    NoteBackup,
    RaiseLevel,
    RegisterNode,
    SetReplication,
)
from context_node.state.shard.commands import (
    AddMembers,
    AddSources,
    AppendMessages,
    BeginRun,
    BeginWithdrawal,
    BranchWrite,
    CloseFork,
    Command,
    Compare,
    ContextCommand,
    CopyPolicy,
    DeletePolicyCommand,
    EndForkTasks,
    EndWithdrawals,
    EraseMember,
    EraseMessage,
    FailRun,
    FinishLoad,
    KeyedWrite,
    MergeUser,
    NewHead,
    NoteArchived,
    PatchMessageMetadata,
    PatchMetadataCommand,
    PatchOwn,
    PinMessage,
    PreparedCommand,
    Purge,
    PutConfig,
    PutPolicyCommand,
    RebuildWindow,
    Recount,
    RemoveMembers,
    ReportUsage,
    ResetClock,
    ResetTimes,
    RestorePolicies,
    RewriteWindow,
    Rules,
    ShareContext,
    SwitchBranch,
    Tombstone,
    UseArchive,
    WithdrawQuotes,
    WithholdMessages,
)
from context_node.state.shard.context import (
    ACTIVE,
    TOMBSTONED,
    Config,
    Context,
    ContextMeta,
    RowsGone,
    messages_budget,
    reconfigure,
)
from context_node.state.shard.file_state import EndUpload, MoveFile, StoreChunk
from context_node.state.shard.ledger import NoteUsage, with_report
from context_node.state.shard.lineage import SetLineage
from context_node.state.shard.loads import CANCELLED, BeginRestore, EndRestore, LoadRows, restore_of
from context_node.state.shard.member_records import forget_outsiders, store_shown_metadata
from context_node.state.shard.members import VISIBILITY
from context_node.state.shard.metadata_changes import (
    changed_metadata,
    patched_metadata,
    records_members,
)
from context_node.state.shard.policies import (
    changed_configs,
    copy_policy,
    deleted_policy,
    first_config,
    numbered_policy,
)
from context_node.state.shard.preamble_changes import changed_preamble
from context_node.state.shard.retention import ForgetKeys, WatchRetention, watched
from context_node.state.shard.shard_state import (
    CommandOutcome,
    Event,
    ShardState,
    compaction_event,
)
from context_node.state.window.recalled_blocks import source_ids
from context_windows.compaction import previous_rules
from context_windows.window.preambles import NO_PREAMBLE
from context_windows.window.window import Window


class Machine(ShardState):
    """Applies commands to a shard's state."""

    def apply(self, index: int, command: Command, found: Found = NOTHING_FOUND) -> CommandOutcome:
        """Apply the Raft log entry at `index` to the shard's state. `found` holds the database rows
        that the command needs, read in advance.

        Returns (result for the client, event for subscribers or None). The result of an invalid
        request is its error, which is not raised.
        """
        # Leaders' clocks differ, and the shard's time must not go back when the leader changes.
        if command.at_ms > self.clock_ms:
            self.clock_ms = command.at_ms
        try:
            if not isinstance(command, ContextCommand):
                return self._apply_checked(index, command, found)
            before = before_command(self.contexts.get(command.context_id))
            outcome = self._apply_checked(index, command, found)
            note_writes(self, command, before)
            return outcome
        except RowsGone:
            raise  # the database is damaged; other replicas have another result
        except ApiError as error:
            return to_result(error), None

    def _apply_checked(self, index: int, command: Command, found: Found) -> CommandOutcome:
        if self.restore.is_running and _needs_open_shard(command):
            self.check_serves()
        if (
            isinstance(command, PreparedCommand)
            and command.basis is not None
            and (context := self.contexts.get(command.context_id)) is not None
        ):
            check_basis(context, command.basis)
        if isinstance(command, BranchWrite):
            check_detour(self.contexts.get(command.context_id), command)
        if type(command) is AppendMessages:
            if command.turn is not None:
                return append_to_turn(self, index, command, command.turn, found)
            return append(self, index, command, found)
        context = (
            self.contexts.get(command.context_id) if isinstance(command, ContextCommand) else None
        )
        # Comparing before and after catches every command that invalidates quotes in other
        # contexts.
        before = shared_state(context)
        is_handover = context is not None and replaces_owner(context.meta, command)
        owner = owner_of(context.meta) if context is not None and is_handover else None
        outcome = self._apply_other(index, command, found)
        if context is not None and is_handover and owner_of(context.meta) != owner:
            follow_new_owner(self, context, found)
        if context is not None and isinstance(command, SwitchBranch | EraseMessage | Tombstone):
            erased = command.asked_seqs if type(command) is EraseMessage else ()
            stop_turn_if_gone(context.meta, erased)
        if context is not None and before is not None:
            note_cleanup(self, index, context, before)
        return outcome

    def _apply_other(self, index: int, command: Command, found: Found) -> CommandOutcome:
        if isinstance(command, KeyedWrite):
            return self._apply_keyed(command, found)
        match command:
            case PutConfig():
                return self._put(index, command, found)
            case PatchMessageMetadata():
                return patch_message(self, command, found)
            case Tombstone():
                return self._tombstone(index, command)
            case Purge():
                return self._purge(index, command)
            case CloseFork():
                return Done(), close_fork(self, command)
            case AddSources():
                add_sources(self, command)
            case AddMembers():
                return Done(), add_members(self, command)
            case RemoveMembers():
                return Done(), remove_members(self, command)
            case EraseMember():
                return Done(), forget_member(self, command, found)
            case MergeUser():
                return Done(), merge_user(self, command, found)
            case PatchOwn():
                return Done(), patch_own(self, command)
            case EndForkTasks():
                for done in command.indexes:
                    self.fork_tasks.pop(done, None)
            case EraseMessage():
                return erase(self, command, found)
            case ShareContext():
                share(self, command)
            case WithholdMessages():
                withhold(self, command)
            case BeginWithdrawal():
                begin_cleanup(self, index, command)
            case WithdrawQuotes():
                return Done(), remove_quotes(self, command)
            case EndWithdrawals():
                for done in command.indexes:
                    self.quote_cleanups.pop(done, None)
            case UseArchive():
                use_archive(self, command)
            case NoteArchived():
                note_archived(self, command)
                return Done(), Event("erased", "") if command.erased else None
            case PinMessage():
                return pin(self, command)
            case BeginRun():
                return begin_run(self, command), None
            case FailRun():
                fail_run(self, command)
            case LoadRows():
                load_rows(self, command)
            case FinishLoad():
                return finish_load(self, index, command, found)
            case BeginRestore():
                begin_restore(self, index, command)
            case EndRestore():
                return end_restore(self, command)
            case RestorePolicies():
                restore_policies(self, command)
            case StoreChunk() | EndUpload() | MoveFile():
                return apply_file_command(self, command)
            case CopyPolicy():
                if copy_policy(self.policies, command.record, command.sizes):
                    self.changes.touch_policy(command.record)
            case PutPolicyCommand():
                return self._put_policy(command), None
            case DeletePolicyCommand():
                self._delete_policy(command)
            case (
                RegisterNode()
                | MarkNode()
                | SetReplication()
                | RaiseLevel()
                | AdvanceEpoch()
                | NoteBackup()
                | SetLineage()
            ):
                return self.cluster.apply(command), None
            case WatchRetention():
                self.retention = watched(self.retention, command)
            case ForgetKeys():
                self.check_serves()
                self.keys_since_ms = max(self.keys_since_ms, command.before_ms)
                self.changes.expired_keys.append((command.first, command.last, command.before_ms))
            case ResetClock():
                self.reached_ms = max(self.reached_ms, self.clock_ms)
                self.clock_ms, self.keys_since_ms = command.at_ms, 0
                return Done(), Event("clock_reset", "")
            case ResetTimes():
                context = self.existing(command)
                reset_times(context.meta, self.clock_ms)
                self.changes.touch(context)
                return Done(), Event("configured", context.id)
            case NoteCall():
                self.changes.audit.append((replace(command.event, at_ms=self.clock_ms), ""))
            case NoteSavedErasures():
                self.note_saved_erasures(command.number)
            case NoteUsage():
                self._note_usage(command)
            case EraseUsage():
                erase_usage(self, command)
                return Done(), Event("erased", "")
            case RestoreUsage():
                self.changes.book(command)
            case RestoreEvents():
                self.changes.restored_events.append(command)
                self.changes.pending_bytes += EVENT_BYTES * len(command.events)
            case Compare():
                pass
            case _:
                raise AssertionError(f"no rule for {type(command).__name__}")
        return Done(), None

    def _apply_keyed(self, command: KeyedWrite, found: Found) -> CommandOutcome:
        context = self.existing(command)
        # A retry gets its original result, even if the context has been deleted since.
        if (known := self.known_key(context, command.key, command.rules, found)) is not None:
            return known, None
        # A deleted context can still be read, so its detour must be able to end.
        is_detour = context.meta.is_on_detour
        if not (type(command) is SwitchBranch and (is_detour or command.is_removal)):
            check_active(context)
        match command:
            case SwitchBranch():
                result, event = switch_branch(self, context, command)
            case PatchMetadataCommand():
                result, event = self._patch(context, command)
            case ReportUsage():
                result, event = self._report_usage(context, command)
            case RewriteWindow():
                result, event = replace_messages(self, context, command)
            case RebuildWindow():
                result, event = rebuild(self, context, command)
        self.remember(context, command.key, command.rules, result)
        return result, event

    # --- configuration and life ---------------------------------------------------------------

    def _put(self, index: int, command: PutConfig, found: Found) -> CommandOutcome:
        if command.may_create and command.context_id not in self.contexts:
            return self._create(index, command), None
        context = self.existing(command)
        known = self.known_key(context, command.key, command.rules, found)
        if known is not None:
            return known, None
        old, was_deleted = context.meta.shown_metadata, context.meta.status == TOMBSTONED
        written_at_ms = context.meta.updated_at_ms
        event = self._configure(context, command)
        is_change = command.sets_window or command.retention is not None
        if was_deleted and not is_change and context.meta.shown_metadata == old:
            _keep_idle(context, written_at_ms, command.rules)
        if was_deleted and context.meta.ancestry.closed_forks:
            add_task(self, index, context, None)
        if event is None and context.meta.shown_metadata != old:
            event = Event("configured", context.id)
        result = Put(False, context.meta.version, context.meta.revision)
        self.remember(context, command.key, command.rules, result)
        return result, event

    def _configure(self, context: Context, command: PutConfig) -> Event | None:
        """Apply new settings to an existing context. If that changes the window, return an event
        that announces the change to subscribers."""
        if command.is_override or not command.may_create:
            check_active(context)
        meta = context.meta
        config, overridden = changed_configs(meta, command, self.policies)
        metadata = changed_metadata(meta, command)
        own = changed_preamble(
            context.preamble, meta.config.tokenizer, command.preamble, config.tokenizer
        )
        is_configured = (config, overridden, own) != (
            meta.config,
            meta.overridden,
            context.preamble,
        )
        preamble = (self.checked_preamble if is_configured else self.preamble)(config, own)
        is_recounted = command.recounts is not None
        refilled = command.head and head_window(context, command.head, is_recounted=is_recounted)
        if command.gaps and not meta.tree.may_omit(command.gaps, meta.last_seq):
            raise Unprocessable("gaps must be branches that nothing continues.", field="gaps")
        # All checks have passed. Nothing below may raise, because the state changes from here on.
        is_changed = is_configured or metadata != meta.shown_metadata
        settings_hash = command.settings_hash or ("" if is_changed else meta.settings_hash)
        is_changed |= settings_hash != meta.settings_hash or meta.status != ACTIVE
        is_changed |= command.approvals not in (None, meta.approvals)
        is_changed |= command.gaps not in (None, meta.tree.omitted)
        if sets_visibility(meta, command):
            forget_closures(meta)
            is_changed = True
        if not (is_changed or command.recounts or refilled):
            return None
        old, before = meta.config, messages_budget(meta)
        is_recounted = config.tokenizer != old.tokenizer or command.recounts is not None
        reconfigure(meta, config, preamble, is_recounted)
        meta.overridden, meta.settings_hash = overridden, settings_hash
        _set_metadata(meta, metadata, command.rules)
        meta.status, meta.tombstoned_at_ms, meta.purge_after_ms = ACTIVE, None, None
        meta.approvals = command.approvals or meta.approvals
        meta.tree = replace(meta.tree, omitted=command.gaps or meta.tree.omitted)
        self.follow(config.tokenizer, old.policy.ref, config.policy.ref)
        self.set_preamble(context, own)
        context.plan = None
        if command.head and refilled:
            return self._refill(context, command.head, refilled, command.rules)
        has_new_limits = _limits(config) != _limits(old) or messages_budget(meta) != before
        has_new_counts = self._recount(context, command.recounts or ())
        return self.settle(
            context,
            command.rules,
            is_changed=has_new_counts,
            must_compact=has_new_counts or has_new_limits,
        )

    def _create(self, index: int, command: PutConfig) -> CommandResult:
        config = first_config(command, self.policies)
        own = changed_preamble(NO_PREAMBLE, "", command.preamble, config.tokenizer)
        self.checked_preamble(config, own)
        metadata = changed_metadata(None, command)
        context = self.create(index, command.context_id, config, own)
        _set_metadata(context.meta, metadata, command.rules)
        context.meta.settings_hash = command.settings_hash
        context.meta.approvals = command.approvals or context.meta.approvals
        context.meta.ancestry = command.ancestry or context.meta.ancestry
        self.touch(context)
        result = Put(True, context.meta.version, context.meta.revision)
        self.remember(context, command.key, command.rules, result)
        return result

    def _refill(self, context: Context, head: NewHead, window: Window, rules: Rules) -> Event:
        """Replace a context's window with one rebuilt for new settings, such as a larger budget
        with room for more old messages. Returns the event to send to subscribers."""
        if self.leave_scope(context):
            window.replace_items([item for item in window.items if not source_ids(item)])
        carry_out_switch(self, context, compacted_switch(self, context, head, window, rules), rules)
        self.touch(context)
        return compaction_event(context)

    def _recount(self, context: Context, recounts: Sequence[Recount]) -> bool:
        """Give the window's messages and summaries new token counts, as after a change of model.
        Return whether any count has changed."""
        if not recounts:
            return False
        items = context.window.items
        new = recounted_items(items, recounts)
        if [item.tokens for item in new] == [item.tokens for item in items]:
            return False
        context.window.replace_items(new)
        return True

    def _patch(self, context: Context, command: PatchMetadataCommand) -> CommandOutcome:
        meta = context.meta
        metadata = patched_metadata(meta, command.patch, command.rules)
        event, old = None, meta.shown_metadata
        _set_metadata(meta, metadata, command.rules)
        is_set = bool(meta.ancestry.closed_by) and VISIBILITY in msgspec.json.decode(command.patch)
        if is_set:
            forget_closures(meta)
        if is_set or meta.shown_metadata != old:
            event = self.settle(context, command.rules, is_changed=False, must_compact=False)
            event = event or Event("configured", context.id)
        return Put(False, meta.version, meta.revision), event

    def _report_usage(self, context: Context, command: ReportUsage) -> CommandOutcome:
        meta = context.meta
        must_compact = context.calibrate(command.extra_tokens)
        event = self.settle(context, command.rules, is_changed=False, must_compact=must_compact)
        return Put(False, meta.version, meta.revision), event

    def _note_usage(self, command: NoteUsage) -> None:
        reports = with_report(self.reports, command.key) if command.key else self.reports
        if reports is not None:
            self.reports = reports
            self.changes.add_charge(replace(command.charge, at_ms=self.clock_ms))
            if command.bill is not None:
                book_tokens(self, command.bill, command.charge.usage)

    def _tombstone(self, index: int, command: Tombstone) -> CommandOutcome:
        context, event = self.existing(command), None
        meta, written_at_ms = context.meta, context.meta.updated_at_ms
        if meta.status != TOMBSTONED:
            meta.status, meta.tombstoned_at_ms, meta.opened = TOMBSTONED, self.clock_ms, []
            meta.purge_after_ms = command.purge_after_ms
            self.touch(context)
            event = Event("tombstoned", context.id)
        elif command.purge_after_ms is not None:
            purge_at_ms = self.clock_ms + command.purge_after_ms
            # A retry delays nothing.
            if meta.purge_at_ms is None or purge_at_ms < meta.purge_at_ms:
                meta.purge_after_ms = purge_at_ms - (meta.tombstoned_at_ms or 0)
                self.touch(context)
        _keep_idle(context, written_at_ms, command.rules)
        if command.closed_prefix is not None:
            add_task(self, index, context, command.closed_prefix)
        return Done(), event

    def _purge(self, index: int, command: Purge) -> CommandOutcome:
        context = self.existing(command, command.incarnation)
        if command.if_expired:
            if not self.retention.is_plausible(command.at_ms):
                raise Unavailable("The clock has jumped.")
            if not self.has_expired(context.meta, command.at_ms, is_applying=True):
                raise conflict(context, "The context has not expired.")
        is_previous = previous_rules.apply_to(command.rules.compaction_revision, up_to=6)
        if self.restore.backup != CANCELLED:  # The next restore of the backup would repeat it.
            closes = command.closed_prefix is not None or context.meta.ancestry.closed_forks
            self.record_erasure(context, command.actor, keeps_forks=not (closes or is_previous))
        if command.is_archived:
            self.erasures[context.id, context.meta.incarnation] = None
        if command.closed_prefix is not None:
            add_task(self, index, context, command.closed_prefix)
        if not is_previous:
            if sources := sources_to_pass_on(context.meta):
                add_sources_to_task(self, index, context, sources)
            # The next context with this id needs another uid, even if the clock stands still.
            self.clock_ms = max(self.clock_ms, context.meta.created_at_ms + 1)
        self.remove(context)
        return Done(), Event("purged", context.id)

    # --- policies -----------------------------------------------------------------------------

    def _put_policy(self, command: PutPolicyCommand) -> CommandResult:
        present = self.policies.get(command.record.name)
        policy = numbered_policy(present, command.record, self.clock_ms)
        generation = policy.record.generation
        if policy is present:
            return Put(False, generation, generation)
        self.policies[policy.record.name] = policy
        self.changes.touch_policy(policy.record)
        return Put(present is None or present.record.deleted, generation, generation)

    def _delete_policy(self, command: DeletePolicyCommand) -> None:
        present = self.policies.get(command.name)
        self.policies[command.name] = deleted_policy(present, command, self.clock_ms)
        self.changes.touch_policy(self.policies[command.name].record)


def _keep_idle(context: Context, written_at_ms: int, rules: Rules) -> None:
    """Neither a deletion nor its undoing is activity, so the retention does not begin again."""
    if not previous_rules.apply_to(rules.compaction_revision, up_to=6):
        context.meta.updated_at_ms = written_at_ms


def _set_metadata(meta: ContextMeta, shown: bytes, rules: Rules) -> None:
    shown = checked_title(meta, shown, rules)
    if shown == meta.shown_metadata:
        return
    if records_members(meta, rules):
        store_shown_metadata(meta, shown)
    else:
        meta.metadata = shown
    forget_outsiders(meta)


def _needs_open_shard(command: Command) -> bool:
    """Return whether a command must be refused while the shard is restoring a backup. Clients'
    writes are refused, but commands that the restore itself sends are not."""
    if isinstance(command, Purge | EraseMessage | EraseMember):
        return command.actor.cause != "restore"
    if isinstance(command, WithholdMessages):
        return False
    if isinstance(command, Tombstone):  # From level 7 on, a restore closes public forks again.
        return command.closed_prefix is None
    if isinstance(command, LoadRows):
        return command.start is not None and not restore_of(command.part.name)
    if isinstance(command, FinishLoad):
        return not restore_of(command.name)
    return isinstance(command, ContextCommand | NoteArchived)


def _limits(config: Config) -> tuple[object, ...]:
    """Return the settings whose change requires compacting the window again: the budget, the
    compaction thresholds and the policy."""
    # The model and the tokenizer are absent, because changing them recounts the window.
    return config.token_budget, config.trigger_ratio, config.target_ratio, config.policy
