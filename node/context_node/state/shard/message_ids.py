"""Recognises a retried append by the ids that the client gave its messages, so that they are not
stored twice (promise H4 in docs/promises.md).

Each id is stored with a hash of the message's content. A streamed message also keeps the hashes of
its earlier saves. Idempotency keys do the same job for whole requests, and are handled in
`shard_state`.
"""

from collections.abc import Mapping, Sequence
from struct import Struct

from context_node.state.api.errors import IdempotencyConflict
from context_node.state.api.results import Appended, CommandResult
from context_node.state.shard.branches import Tree
from context_node.state.shard.changes import Found
from context_node.state.shard.context import Context, IdRow
from context_node.state.shard.erasures import ERASED_DIGEST
from context_windows.preparation.prepared_messages import PreparedMessage


def known_rows(
    context: Context, messages: Sequence[PreparedMessage], found: Found
) -> dict[str, IdRow]:
    """Find out which of these messages the context already has, judging by their ids. Return what
    is stored for each known id. `found` holds the rows that were read from the database for this
    command."""
    return {
        message.id: row
        for message in messages
        if message.id is not None
        and (row := context.fresh_ids.get(message.id) or found.ids.get(message.id)) is not None
    }


def first_result(
    tree: Tree, messages: Sequence[PreparedMessage], rows: Mapping[str, IdRow]
) -> CommandResult:
    """Return the result that an append got the first time, now that the client has retried it.
    `rows` holds what is stored for its message ids.

    Raises `IdempotencyConflict` if it is not an exact retry, because messages were added, changed
    or reordered.
    """
    revisions: list[IdRow] = []
    for message in messages:
        row = rows.get(message.id) if message.id is not None else None
        revision = find_revision(row, message.digest) if row is not None else None
        if revision is None:
            break
        if revisions and not _follows(tree, revisions[-1], revision):
            break
        revisions.append(revision)
    if len(revisions) < len(messages):
        known = sorted(rows.items(), key=lambda each: each[1].seq)[:100]
        raise IdempotencyConflict(
            "Some message ids were used before with different content or in a different order;"
            " nothing was appended. A message can be replaced only while it is open, and only"
            " one in a request. To edit a message, append one with a new id and `replaces`.",
            ids=[message_id for message_id, _ in known],
            seqs=[row.seq for _, row in known],
            seq=known[0][1].seq,
        )
    estimate = sum(revision.estimate for revision in revisions)
    return Appended(revisions[0].seq, revisions[-1].seq, revisions[-1].version, estimate)


def _follows(tree: Tree, before: IdRow, row: IdRow) -> bool:
    """Return whether two stored messages could have been sent one after the other in a single
    append, to check that a request is a true retry."""
    # If the append updated the first message, other messages may lie between the two.
    is_revised = len(before.digest) > DIGEST_BYTES and before.version == row.version
    return tree.parent(row.seq) == before.seq or (is_revised and before.seq < row.seq)


# A save that sent only the new text uses two hashes: of the request, and of the resulting content.
FORMER_MAX = 32
"""How many hashes of a streaming message's earlier saves are kept, so that a delayed retry of one
of those saves is recognised."""

DIGEST_BYTES = 16
_FORMER = Struct(f">{DIGEST_BYTES}sQQ")

DIGESTS_BYTES_MAX = DIGEST_BYTES + FORMER_MAX * _FORMER.size


def is_id_digest(digest: bytes) -> bool:
    """Return whether these bytes have a valid length for the stored hashes of a message: its
    content hash, followed by a fixed-size entry for each earlier save."""
    return len(digest) <= DIGESTS_BYTES_MAX and len(digest[DIGEST_BYTES:]) % _FORMER.size == 0


def with_former(digest: bytes, former: IdRow) -> bytes:
    """Build the hash field to store when a streaming message is updated.

    It starts with `digest`, the hash of the new content. The hashes and results of recent saves
    follow, taken from the previous row, `former`. They let us recognise a late retry of an older
    save, which would otherwise bring back old content.
    """
    last = _FORMER.pack(former.digest[:DIGEST_BYTES], former.version, former.estimate)
    return (digest + last + former.digest[DIGEST_BYTES:])[:DIGESTS_BYTES_MAX]


def with_delta(row: IdRow, delta_digest: bytes) -> IdRow:
    """Return a copy of a streaming message's `row` that also remembers `delta_digest`, the hash of
    a request that added text to the message. If that request is retried, the text is then not added
    twice."""
    own, formers = row.digest[:DIGEST_BYTES], row.digest[DIGEST_BYTES:]
    digests = own + _FORMER.pack(delta_digest, row.version, row.estimate) + formers
    return IdRow(row.seq, row.version, row.estimate, digests[:DIGESTS_BYTES_MAX])


def find_revision(row: IdRow, digest: bytes) -> IdRow | None:
    """Check whether a message was already saved with the content that has this `digest`. Return the
    seq, version and token estimate of that save, or None. An erased message matches any digest, so
    a retry cannot bring it back."""
    if row.digest[:DIGEST_BYTES] in (digest, ERASED_DIGEST):
        return row
    for former, version, estimate in _FORMER.iter_unpack(row.digest[DIGEST_BYTES:]):
        if former == digest:
            return IdRow(row.seq, version, estimate, digest)
    return None
