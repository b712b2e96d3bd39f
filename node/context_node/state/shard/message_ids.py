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
    """Return whether two messages can have been consecutive in one append. If that append revised
    the first, other messages may lie between them."""
    is_revised = len(before.digest) > DIGEST_BYTES and before.version == row.version
    return tree.parent(row.seq) == before.seq or (is_revised and before.seq < row.seq)


FORMER_MAX = 32
"""The maximum number of a message's earlier revisions for which a retry is recognised. A revision
saved as a delta counts twice."""

DIGEST_BYTES = 16
_FORMER = Struct(f">{DIGEST_BYTES}sQQ")

DIGESTS_BYTES_MAX = DIGEST_BYTES + FORMER_MAX * _FORMER.size


def is_id_digest(digest: bytes) -> bool:
    """Return whether these bytes have a valid length for `IdRow.digest`."""
    return len(digest) <= DIGESTS_BYTES_MAX and len(digest[DIGEST_BYTES:]) % _FORMER.size == 0


def with_former(digest: bytes, former: IdRow) -> bytes:
    """Return a message's new digest, followed by the digests and results of its recent revisions.
    These keep a late retry from restoring old content."""
    last = _FORMER.pack(former.digest[:DIGEST_BYTES], former.version, former.estimate)
    return (digest + last + former.digest[DIGEST_BYTES:])[:DIGESTS_BYTES_MAX]


def with_delta(row: IdRow, delta_digest: bytes) -> IdRow:
    """Add the hash of a delta request to a message id's row, so that a retry of the delta is
    recognised."""
    own, formers = row.digest[:DIGEST_BYTES], row.digest[DIGEST_BYTES:]
    digests = own + _FORMER.pack(delta_digest, row.version, row.estimate) + formers
    return IdRow(row.seq, row.version, row.estimate, digests[:DIGESTS_BYTES_MAX])


def find_revision(row: IdRow, digest: bytes) -> IdRow | None:
    """Return a message id's row as it was when the content had this digest, or None if no
    remembered revision matches. An erased message matches any digest."""
    if row.digest[:DIGEST_BYTES] in (digest, ERASED_DIGEST):
        return row
    for former, version, estimate in _FORMER.iter_unpack(row.digest[DIGEST_BYTES:]):
        if former == digest:
            return IdRow(row.seq, version, estimate, digest)
    return None
