"""Maps changes of the state machine to rows of a state database, and back.

Invariant: the rows are exactly the changes of commands up to the applied index. Contexts that are
read back equal the original ones (W5).
"""

import msgspec

from context_node.contexts.api.results import CommandResult
from context_node.contexts.apply.machine import Machine
from context_node.contexts.shard.changes import rowid
from context_node.contexts.shard.context import KeyRow, is_over_budget, saved_tokens
from context_node.contexts.shard.policies import StoredPolicy, policy_encoder
from context_node.contexts.window.preambles import encode_preamble
from context_node.storage.state.rows import Applied, IdempotencyRow, StateChanges


class MachineRecord(msgspec.Struct, frozen=True, array_like=True):
    """State of the state machine other than contexts and policies."""

    next_ordinal: int = 1
    cluster: bytes = b""
    erasures: tuple[tuple[str, int], ...] = ()
    archive_id: str = ""
    archive_epoch: int = 0
    has_trimmed: bool = False


_encode = msgspec.msgpack.Encoder().encode
_machines = msgspec.msgpack.Decoder(MachineRecord)
_results: msgspec.msgpack.Decoder[CommandResult] = msgspec.msgpack.Decoder(CommandResult)


def machine_record(data: bytes) -> MachineRecord:
    """Decode `Applied.machine`."""
    return _machines.decode(data) if data else MachineRecord()


def to_applied(machine: Machine, index: int, term: int, conf_state: bytes) -> Applied:
    """The progress of a state machine, for its database."""
    record = MachineRecord(
        machine.next_ordinal,
        machine.cluster.encode(),
        tuple(machine.erasures),
        machine.archive_id,
        machine.archive_epoch,
        machine.has_trimmed,
    )
    return Applied(index, term, conf_state, machine.clock_ms, _encode(record))


def state_changes(machine: Machine, index: int, term: int, conf_state: bytes) -> StateChanges:
    """Convert the machine's changes to rows, together with the applied index that they belong
    to."""
    changes = machine.changes
    rows = StateChanges(
        to_applied(machine, index, term, conf_state),
        deleted_contexts=changes.purged,
        trimmed=[
            (rowid(ordinal, first), rowid(ordinal, last))
            for ordinal, gone in changes.trimmed.items()
            for first, last in gone
        ],
        messages=changes.messages,
        message_ids=[
            (ordinal, message_id, row.seq, row.version, row.estimate, row.digest)
            for ordinal, message_id, row in changes.message_ids
        ],
        rewrites=changes.rewrites,
        shares=changes.shares,
        keys_below=[(ordinal, number, at) for ordinal, (number, at) in changes.keys_below.items()],
    )
    for context in changes.contexts.values():
        meta, ordinal = context.meta, context.ordinal
        metadata = meta.metadata.decode()
        rows.contexts.append(
            (
                ordinal,
                context.id,
                meta.status,
                meta.created_at_ms,
                meta.updated_at_ms,
                metadata,
                context.record(),
                meta.last_seq,
                context.size_bytes,
                saved_tokens(meta),  # after `record`, which notes the window's tokens
                int(is_over_budget(meta)),
            )
        )
        if ordinal in changes.preambles:
            rows.preambles.append((ordinal, encode_preamble(context.preamble)))
        for key, kept in context.fresh_keys.items():
            rows.keys.append(
                (ordinal, key, kept.number, kept.at_ms, kept.digest, _encode(kept.result))
            )
    for name in sorted(changes.policies):
        policy = machine.policies[name]
        record = policy_encoder.encode(StoredPolicy(policy.record, policy.users, policy.sizes))
        rows.policies.append((name, policy.record.generation, int(policy.record.deleted), record))
    return rows


def key_row(row: IdempotencyRow | None) -> KeyRow | None:
    """Convert a stored idempotency key to the state machine's form."""
    return (
        None if row is None else KeyRow(row.number, row.at, row.digest, _results.decode(row.result))
    )
