"""Message ids: they make sure that a retry of an append never acts twice (H4).

The row of an id has the digests of the message's present and former revisions. Idempotency keys,
which do the same for whole requests, are in `shard_state`.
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
    """Return the stored rows of the ids in `messages` that the context has seen before."""
    return {
        message.id: row
        for message in messages
        if message.id is not None
        and (row := context.fresh_ids.get(message.id) or found.ids.get(message.id)) is not None
    }


def first_result(
    tree: Tree, messages: Sequence[PreparedMessage], rows: Mapping[str, IdRow]
) -> CommandResult:
    """Return the original result for a retried append. Raises `IdempotencyConflict` if known and
    new ids are mixed, or if the content or order differs."""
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


FORMER_MAX = 32
"""For how many earlier saves of a streaming message a hash is kept, so that a late retry of such a
save is recognised. A save that sent only the new text takes two hashes."""

DIGEST_BYTES = 16
_FORMER = Struct(f">{DIGEST_BYTES}sQQ")

DIGESTS_BYTES_MAX = DIGEST_BYTES + FORMER_MAX * _FORMER.size


def is_id_digest(digest: bytes) -> bool:
    """Return whether these bytes have a valid length for the stored hashes of a message: its
    content hash, followed by a fixed-size entry for each earlier save."""
    return len(digest) <= DIGESTS_BYTES_MAX and len(digest[DIGEST_BYTES:]) % _FORMER.size == 0


def with_former(digest: bytes, former: IdRow) -> bytes:
    """Return the hashes to store for an updated message: its new `digest`, followed by the hashes
    and results of its recent saves. A late retry of such a save is then recognised, and does not
    bring back old content."""
    last = _FORMER.pack(former.digest[:DIGEST_BYTES], former.version, former.estimate)
    return (digest + last + former.digest[DIGEST_BYTES:])[:DIGESTS_BYTES_MAX]


def with_delta(row: IdRow, delta_digest: bytes) -> IdRow:
    """Return a message's row with one more request hash: that of a save which sent only the new
    text. A retry of that save is then recognised."""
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
