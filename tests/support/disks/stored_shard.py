"""A state machine with its database as plain dictionaries.

It loads contexts before it applies a command, and stores changes later. It can drop its memory or
restart at any time, and the results must not depend on when (W5).
"""

import json
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from context_node.jobs.backup.row_checks import message_id
from context_node.state.api.results import CommandResult, ErrorResult
from context_node.state.apply.machine import Machine
from context_node.state.apply.pins import find_unit, newest_callers
from context_node.state.render import render_window, window_metadata
from context_node.state.shard.changes import Found
from context_node.state.shard.commands import (
    AppendMessages,
    Command,
    Defaults,
    EraseMessage,
    FinishLoad,
    FoundCall,
    KeyUse,
    PinMessage,
    PolicySpec,
    PutConfig,
    RebuildWindow,
    RewriteWindow,
    Rules,
    StoredMessage,
    decode_command,
    encode_command,
)
from context_node.state.shard.context import Context, IdRow, KeyRow, read_context
from context_node.state.shard.erasures import ERASED_DIGEST
from context_node.state.shard.hiding import spans
from context_node.state.shard.past_windows import (
    needed_versions,
    past_window,
    read_rewrite,
    whole_extents,
)
from context_node.state.shard.policies import (
    StoredPolicy,
    encode_policy,
    parse_policy,
    policy_decoder,
)
from context_node.state.shard.preamble_changes import decode_preamble, encode_preamble
from context_node.state.shard.shard_state import Event
from context_node.state.window.fitting import fit
from context_node.state.window.stored_items import info_decoder
from context_node.storage.databases.packing import unpack
from context_windows.compaction.explanations import Explanation
from context_windows.window.extents import Extent, held_ranges
from support.contexts.window_messages import (
    RULES,
    Message,
    assistant,
    call,
    prepare_messages,
    result,
    system,
    user,
)

SEQ_MASK = (1 << 32) - 1
EARLY = Defaults(trigger_ratio=0.7)


class StoredShard:
    """One shard. `messages`, `records`, `rewrites`, `keys`, `ids` and `policies` are the database
    as of the last `flush`. `defaults` are those of the cluster. By default windows shrink early.
    With `folds`, they are folded before most commands."""

    def __init__(self, defaults: Defaults = EARLY, *, folds: bool = True) -> None:
        self.folds = folds
        self.rows_read = 0
        """By windows."""
        self.defaults = defaults
        self.machine = Machine()
        self.index = 0
        self.at_ms = 1_700_000_000_000
        self.messages: dict[int, tuple[bytes, bytes]] = {}
        self.records: dict[str, tuple[int, bytes]] = {}
        self.rewrites: dict[tuple[int, int], bytes] = {}
        self.keys: dict[tuple[int, str], KeyRow] = {}
        self.ids: dict[tuple[int, str], IdRow] = {}
        self.policies: dict[str, bytes] = {}
        self.preambles: dict[int, bytes] = {}

    def apply(self, command: Command) -> tuple[CommandResult, Event | None]:
        """Apply a command after encoding and decoding it, as the log does."""
        command = decode_command(encode_command(command))
        self.index += 1
        if self.folds and self.index % 3:
            self.fold()
        if isinstance(command, EraseMessage | FinishLoad):
            self.flush()
            self.context(command.context_id)
            outcome = self.machine.apply(self.index, command, Found(rows=_Rows(self)))
            self.flush()
            return outcome
        return self.machine.apply(self.index, command, self._found(command))

    def context(self, context_id: str) -> Context | None:
        context = self.machine.contexts.get(context_id)
        if context is None and context_id in self.records:
            ordinal, record = self.records[context_id]
            if ordinal in self.machine.changes.purged:
                return None
            context = read_context(context_id, ordinal, record, partial(self._window_rows, ordinal))
            if context.meta.rows.preamble_revision:
                context.preamble = decode_preamble(self.preambles[ordinal])
            self.machine.contexts[context_id] = context
        return context

    def rows(
        self, ordinal: int, ranges: Iterable[tuple[int, int]]
    ) -> list[tuple[int, bytes, bytes]]:
        """Stored messages by ranges of seq."""
        keys = (ordinal << 32 | seq for first, last in ranges for seq in range(first, last + 1))
        return [(key & SEQ_MASK, *self.messages[key]) for key in keys if key in self.messages]

    def _window_rows(
        self, ordinal: int, ranges: Iterable[tuple[int, int]]
    ) -> list[tuple[int, bytes, bytes]]:
        rows = self.rows(ordinal, ranges)
        self.rows_read += len(rows)
        return rows

    def history_rows(
        self, context: Context, first: int, last: int
    ) -> list[tuple[int, bytes, bytes]]:
        """Messages that a leader reads for a command. Subclasses may have them elsewhere."""
        return self.rows(context.ordinal, [(first, last)])

    def branch_rows(self, context: Context, head: int | None = None) -> list[StoredMessage]:
        """The visible messages of the active branch, or of that which ends at `head`."""
        branch = context.meta.visible(head)
        rows = [row for each in branch.ranges for row in self.history_rows(context, *each)]
        return [StoredMessage(*row) for row in rows]

    def _found(self, command: Any) -> Found:
        for mark in getattr(command, "archived", ()):
            self.context(mark.context_id)
        context = self.context(command.context_id) if hasattr(command, "context_id") else None
        if context is None:
            return Found()
        use: KeyUse | None = getattr(command, "key", None)
        messages = command.messages if isinstance(command, AppendMessages) else []
        names = [(context.ordinal, message.id or "") for message in messages]
        ids = {name[1]: self.ids[name] for name in names if name in self.ids}
        return Found(self.keys.get((context.ordinal, use.key)) if use is not None else None, ids)

    def flush(self) -> None:
        """Store all applied changes."""
        changes = self.machine.changes
        for ordinal, batch, _ in changes.loaded:
            rows = dict(enumerate(map(unpack, batch.messages), batch.first_seq))
            self.messages.update({ordinal << 32 | seq: row for seq, row in rows.items()})
            for named in batch.ids:
                self.ids[ordinal, message_id(rows[named[1]][0]) or ""] = IdRow(*named[1:])
        for ordinal in changes.purged:
            self._erase(ordinal)
        for ordinal, gone in changes.trimmed.items():
            for first, last in gone:
                for seq in range(first, last + 1):
                    self.messages.pop(ordinal << 32 | seq, None)
        for key, body, info in changes.messages:
            assert changes.erased_ids or _may_replace(
                self.messages.get(key, (body, info)), (body, info)
            ), "a message was written twice with different contents (H1)"
            self.messages[key] = (body, info)
        self.ids.update({(ordinal, name): row for ordinal, name, row in changes.message_ids})
        for at, row in self.ids.items() if changes.erased_ids else ():
            if (at[0], row.seq) in changes.erased_ids:
                self.ids[at] = replace(row, digest=ERASED_DIGEST)
        for ordinal, stored in changes.erased_keys:
            at = ordinal, stored.decode()
            self.keys[at] = replace(self.keys[at], digest=ERASED_DIGEST)
        for ordinal, version, record in changes.rewrites:
            self.rewrites[ordinal, version] = record
        for context in changes.contexts.values():
            self.records[context.id] = (context.ordinal, context.record())
            if context.ordinal in changes.preambles:
                self.preambles[context.ordinal] = encode_preamble(context.preamble)
            self.keys.update(
                {(context.ordinal, name): row for name, row in context.fresh_keys.items()}
            )
            context.note_stored()
        for ordinal, (number, at_ms) in changes.keys_below.items():
            old = [
                key
                for key, row in self.keys.items()
                if key[0] == ordinal and (row.number < number or row.at_ms < at_ms)
            ]
            for each in old:
                del self.keys[each]
        for name in changes.policies:
            policy = self.machine.policies[name]
            self.policies[name] = encode_policy(
                StoredPolicy(policy.record, policy.users, policy.sizes)
            )
        self.machine.changes = type(changes)()

    def _erase(self, ordinal: int) -> None:
        self.preambles.pop(ordinal, None)
        self.messages = {key: row for key, row in self.messages.items() if key >> 32 != ordinal}
        self.records = {name: row for name, row in self.records.items() if row[0] != ordinal}
        self.rewrites = {key: row for key, row in self.rewrites.items() if key[0] != ordinal}
        self.keys = {key: row for key, row in self.keys.items() if key[0] != ordinal}
        self.ids = {key: row for key, row in self.ids.items() if key[0] != ordinal}

    def fold(self) -> None:
        """Fold every window, as a full cache does."""
        for context in self.machine.contexts.values():
            context.unload_prefix(partial(self._window_rows, context.ordinal))

    def forget(self) -> None:
        """Drop every context from memory, as a full cache does."""
        self.flush()
        self.machine.contexts.clear()

    def restart(self) -> None:
        """Start a new state machine from the stored data, as after a snapshot."""
        self.flush()
        old = self.machine
        self.machine = Machine(clock_ms=old.clock_ms, next_ordinal=old.next_ordinal)
        self.machine.uploads = old.uploads
        for name, data in self.policies.items():
            stored = policy_decoder.decode(data)
            self.machine.policies[name] = parse_policy(stored.record, stored.users, stored.sizes)

    def dump(self) -> dict[str, Any]:
        """All stored rows."""
        self.flush()
        names = ("messages", "records", "rewrites", "keys", "ids", "policies", "preambles")
        return {name: dict(sorted(getattr(self, name).items())) for name in names}

    # --- requests -----------------------------------------------------------------------------

    def put(
        self,
        context_id: str = "c",
        *,
        strategy: str | None = None,
        config: bytes = b"{}",
        **more: Any,
    ) -> CommandResult:
        policy = PolicySpec(strategy, config) if strategy is not None else None
        return self.apply(
            PutConfig(context_id, self.at_ms, RULES, self.defaults, policy=policy, **more)
        )[0]

    def append(
        self, *messages: Message, context_id: str = "c", rules: Rules = RULES, **more: Any
    ) -> tuple[CommandResult, Event | None]:
        command = AppendMessages(context_id, self.at_ms, rules, prepare_messages(messages), **more)
        result, event = self.apply(command)
        if type(result) is ErrorResult and "calls" in result.details:
            head = None if command.parent is None else command.parent.seq
            found = self.found_calls(context_id, result.details["calls"], head)
            result, event = self.apply(replace(command, found=found))
        return result, event

    def found_calls(
        self, context_id: str, call_ids: Iterable[str], head: int | None = None
    ) -> tuple[FoundCall, ...]:
        """The units of calls that left the window, as the leader finds them."""
        self.flush()
        context = self.context(context_id)
        assert context is not None
        rows = self.branch_rows(context, head)
        callers = newest_callers(rows, set(call_ids))
        return tuple(
            FoundCall(
                call_id,
                tuple(find_unit(rows, callers[call_id], call_id)) if call_id in callers else (),
            )
            for call_id in call_ids
        )

    def rewrite(self, *messages: Message, context_id: str = "c", **more: Any) -> CommandResult:
        return self.apply(
            RewriteWindow(context_id, self.at_ms, RULES, prepare_messages(messages), **more)
        )[0]

    def rebuild(self, context_id: str = "c", **more: Any) -> CommandResult:
        self.flush()
        context = self.context(context_id)
        last = context.meta.sealed_seq if context is not None else 0
        rows = self.branch_rows(context) if context is not None else []
        sealed = tuple(row for row in rows if row.seq <= last)
        command = RebuildWindow(context_id, self.at_ms, RULES, sealed, last, **more)
        return self.apply(command)[0]

    def pin(self, seq: int, pinned: bool = True, context_id: str = "c") -> CommandResult:
        self.flush()
        context = self.context(context_id)
        restored: tuple[StoredMessage, ...] = ()
        if pinned and context is not None:
            restored = tuple(find_unit(self.branch_rows(context), seq))
        return self.apply(PinMessage(context_id, self.at_ms, RULES, seq, pinned, restored))[0]

    def erase(self, seq: int, context_id: str = "c") -> CommandResult:
        context = self.context(context_id)
        incarnation = 0 if context is None else context.meta.incarnation
        archived = () if context is None else self._archived(context, seq)
        command = EraseMessage(context_id, self.at_ms, RULES, incarnation, seq, archived)
        return self.apply(command)[0]

    def _archived(self, context: Context, seq: int) -> tuple[StoredMessage, ...]:
        self.flush()
        rows = self.history_rows(context, 1, context.meta.archive.trimmed_seq)
        return tuple(StoredMessage(*row) for row in rows if row[0] != seq)

    def ratios(self, context_id: str = "c") -> tuple[float, float]:
        """The trigger and the target ratio of a context."""
        context = self.context(context_id)
        assert context is not None
        plan = self.machine.live_plan(context, RULES)
        return plan.trigger_ratio, plan.target_ratio

    def window(self, context_id: str = "c", budget: int | None = None) -> dict[str, Any]:
        """The parsed window."""
        response: dict[str, Any] = json.loads(self.window_bytes(context_id, budget))
        return response

    def window_bytes(self, context_id: str = "c", budget: int | None = None) -> bytes:
        context = self.context(context_id)
        assert context is not None
        plan = self.machine.live_plan(context, RULES)
        window = context.window
        if budget is not None:
            plan = type(plan)(
                budget, plan.trigger_ratio, plan.target_ratio, plan.strategy, plan.items_max
            )
        if budget is not None or self.machine.follows_newer_policy(context):
            window = fit(window, plan)
        meta = context.meta
        metadata = window_metadata(
            window, plan, version=meta.version, last_seq=meta.last_seq, head_seq=meta.head_seq
        )
        return render_window(metadata, window.items_from(0))

    def past_window(self, version: int, context_id: str = "c") -> dict[str, Any]:
        """The parsed window at an earlier version, read as the service does."""
        self.flush()
        context = self.context(context_id)
        assert context is not None
        ordinal = context.ordinal
        records = {
            at: read_rewrite(record) for at, record in _Rows(self).rewrites(ordinal, 0, 1 << 62)
        }
        at = max((each for each in records if each <= version), default=None)
        rewrite = None if at is None else records[at]
        extents = []
        if rewrite is not None:
            assert rewrite.last_seq >= 0, "the version is from before a restore"
            others = [records[each] for each in (0, *needed_versions(rewrite)) if each in records]
            extents = whole_extents(rewrite, others)
        rows = {
            seq: (body, info_decoder.decode(info))
            for seq, body, info in self.rows(ordinal, [(1, context.meta.last_seq)])
        }
        since = rewrite.last_seq if rewrite is not None else 0
        later = [(seq, *row) for seq, row in rows.items() if seq > since]
        held = {seq: row for seq, row in rows.items() if _holds(extents, seq)}
        window, last_seq, head, *_ = past_window(version, rewrite, extents, held, later)
        hidden = spans(each for each in context.meta.hidden() if each.version <= version)
        branch = context.meta.tree.branch(head).ranges
        explanation = Explanation(window.items, last_seq, branch, hidden)
        unknown_to = 0
        upto = version
        for each in sorted(records, reverse=True):
            if each > upto:
                continue
            if (base_version := records[each].base_version) is not None:
                upto = base_version
            if records[each].last_seq < 0:
                unknown_to = records[min(at for at in records if at)].last_seq
            else:
                explanation.read(each, records[each].why)
        plan = self.machine.live_plan(context, RULES)
        response: dict[str, Any] = json.loads(
            render_window(
                window_metadata(window, plan, version=version, last_seq=last_seq, head_seq=head),
                window.items,
            )
        )
        response["explanation"] = explanation.end(unknown_to)
        return response

    def seqs(self, context_id: str = "c", budget: int | None = None) -> list[int | None]:
        """The seqs in the window; None for summaries and markers."""
        return [message["seq"] for message in self.window(context_id, budget)["messages"]]


class _Rows:
    """The database, as an erasure reads it."""

    def __init__(self, shard: StoredShard) -> None:
        self._shard = shard

    def messages(
        self, ordinal: int, ranges: Iterable[tuple[int, int]]
    ) -> list[tuple[int, bytes, bytes]]:
        return self._shard.rows(ordinal, ranges)

    def rewrites(self, ordinal: int, first: int, last: int) -> list[tuple[int, bytes]]:
        rows = self._shard.rewrites.items()
        return sorted((at, row) for (of, at), row in rows if of == ordinal and first <= at <= last)

    def keys(self, ordinal: int) -> list[tuple[bytes, CommandResult]]:
        rows = self._shard.keys.items()
        return [(name.encode(), row.result) for (owner, name), row in rows if owner == ordinal]

    def patched(self, ordinal: int, seq: int) -> None:
        return None


def fill(shard: StoredShard, *messages: Message, **config: Any) -> StoredShard:
    """Configure the context, by default with the plainest strategy, and append messages to it."""
    shard.put(**{"strategy": "last_n", **config})
    for message in messages:
        shard.append(message)
    return shard


def two_turns() -> StoredShard:
    """A context with a system prompt, two turns with a tool call each, and a question."""
    turns = [(user(), call(name), result(name), assistant()) for name in ("a", "b")]
    return fill(StoredShard(), system(), *turns[0], *turns[1], user(), token_budget=1_000)


def error(result: CommandResult, code: str = "unprocessable") -> dict[str, Any]:
    """Check that a command was refused with this code. Returns the details."""
    assert isinstance(result, ErrorResult) and result.code == code, result
    return result.details


def _holds(extents: Sequence[Extent], seq: int) -> bool:
    return any(first <= seq <= last for first, last in held_ranges(extents))


def _may_replace(old: tuple[bytes, bytes], new: tuple[bytes, bytes]) -> bool:
    """Whether a row of a message is the same, or of a later revision."""
    revisions = [json.loads(body).get("revision", 0) for body, _ in (old, new)]
    return old == new or revisions[0] < revisions[1]
