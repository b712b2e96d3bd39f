"""Planted bugs of messages that grow: lost forms, and copies of a form that is not the last."""

from support.contexts.planted import Mutant

BATCHES = "context_node.jobs.archive.batches"
CHANGES = "context_node.state.shard.changes"
IDEMPOTENCY = "context_node.state.shard.message_ids"

MUTANTS = (
    Mutant(
        "a late retry brings back an earlier form of a message",
        "H1, H4",
        (
            (
                IDEMPOTENCY,
                "in _FORMER.iter_unpack(row.digest[DIGEST_BYTES:]):",
                'in _FORMER.iter_unpack(b""):',
            ),
        ),
    ),
    Mutant(
        "memory keeps the earlier form of a message that has grown",
        "H1",
        ((CHANGES, "context.tail[position], row\n", "(context.tail[position],) * 2\n"),),
    ),
    Mutant(
        "the archive copies the open message",
        "H1",
        (
            (
                BATCHES,
                "last = min(meta.sealed_seq, held",
                "last = min(meta.last_seq, held",
            ),
        ),
    ),
)
