"""Uses client-chosen message ids to recognise a retried append, so that no message is stored twice.

Each id is stored with a hash of the message's content. For a streamed message, the hashes of its
earlier versions are kept too.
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
    """Look up the ids of incoming messages, to detect retried appends. Returns the stored row for
    each id that the context already has. `found` holds rows prefetched from the database."""
    return {
        message.id: row
        for message in messages
        if message.id is not None
        and (row := context.fresh_ids.get(message.id) or found.ids.get(message.id)) is not None
    }


def first_result(
    tree: Tree, messages: Sequence[PreparedMessage], rows: Mapping[str, IdRow]
) -> CommandResult:
    """Return the original result of an append that the client has retried. `rows` maps message ids
    to the records saved by the first attempt.

    Raises `IdempotencyConflict` if the retry adds, changes or reorders messages.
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
    """Return whether the message `row` could have come right after `before` in a single append
    request. Used to recognize a retry of such a request."""
    # If the append updated the first message, other messages may lie between the two.
    is_revised = len(before.digest) > DIGEST_BYTES and before.version == row.version
    return tree.parent(row.seq) == before.seq or (is_revised and before.seq < row.seq)


# A save that sent only the new text uses two hashes: of the request, and of the resulting content.
FORMER_MAX = 32
"""The maximum number of earlier content hashes kept for a streaming message. Such a message is
saved many times, and the hashes let the node recognise a late retry of an old save."""

DIGEST_BYTES = 16
_FORMER = Struct(f">{DIGEST_BYTES}sQQ")

DIGESTS_BYTES_MAX = DIGEST_BYTES + FORMER_MAX * _FORMER.size


def is_id_digest(digest: bytes) -> bool:
    """Return whether `digest` has a valid length for a message's fingerprint, which is used to
    detect retried appends.

    A fingerprint is the message's hash, followed by the hashes of any earlier versions.
    """
    return len(digest) <= DIGESTS_BYTES_MAX and len(digest[DIGEST_BYTES:]) % _FORMER.size == 0


def with_former(digest: bytes, former: IdRow) -> bytes:
    """Combine the hash of a streaming message's new content (`digest`) with the hashes of its
    recent versions (from `former`).

    The old hashes let the node recognise a late retry of an earlier update, which must not
    overwrite newer text.
    """
    last = _FORMER.pack(former.digest[:DIGEST_BYTES], former.version, former.estimate)
    return (digest + last + former.digest[DIGEST_BYTES:])[:DIGESTS_BYTES_MAX]


def find_revision(row: IdRow, digest: bytes) -> IdRow | None:
    """Detect a retried append, and return the original write's result. Return None if the content
    is new.

    `digest` is the hash of the incoming message. `row` records the earlier writes with the same
    message id. If the message was erased, every append counts as a retry, so that the text cannot
    come back.
    """
    if row.digest[:DIGEST_BYTES] in (digest, ERASED_DIGEST):
        return row
    for former, version, estimate in _FORMER.iter_unpack(row.digest[DIGEST_BYTES:]):
        if former == digest:
            return IdRow(row.seq, version, estimate, digest)
    return None
