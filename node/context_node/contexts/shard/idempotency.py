"""Idempotency keys and message ids: they make sure that a retry never acts twice (H4).

Invariant: whether a key is known follows from the log alone, that is from command times and key
numbers, not from the rows that a replica has deleted so far (W5).
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from struct import Struct

from context_node.contexts.api.errors import IdempotencyConflict
from context_node.contexts.api.patched_metadata import PatchedRow
from context_node.contexts.api.results import Appended, CommandResult
from context_node.contexts.shard.branches import Tree
from context_node.contexts.shard.commands import KeyUse, Rules, StoredMessage
from context_node.contexts.shard.context import Context, IdRow, KeyRow
from context_node.contexts.shard.erasures import ERASED_DIGEST
from context_node.contexts.shard.prepared_messages import PreparedMessage
from context_node.contexts.shard.stored_rows import StoredRows

KEYS_PER_SWEEP = 32
"""The rows of a context's forgotten keys are deleted once for this number of new keys."""

REQUEST_DIGEST_BYTES = 8
"""It only has to reveal a client that uses a key for two requests by mistake."""


@dataclass(frozen=True, slots=True)
class Found:
    """The rows that the database has for a command's key and message ids."""

    key: KeyRow | None = None
    ids: Mapping[str, IdRow] = field(default_factory=dict)
    opened: StoredMessage | None = None
    """The open message, for commands that build on it."""
    patched: Mapping[int, PatchedRow] = field(default_factory=dict)
    """By seq, the row that a patch changes."""
    rows: StoredRows | None = None
    """For an erasure, and for the end of a load."""


NOTHING_FOUND = Found()


def key_use(key: str | None, content: bytes) -> KeyUse | None:
    """An idempotency key with the digest of the request's content."""
    if key is None:
        return None
    return KeyUse(key, blake2b(content, digest_size=REQUEST_DIGEST_BYTES).digest())


def known_key(
    context: Context, use: KeyUse, rules: Rules, found: Found, clock_ms: int, since_ms: int
) -> CommandResult | None:
    """The result of the first request with this key. None if the key is new, not among the newest
    `rules.keys_max` of the context, older than `rules.keys_ttl_ms`, or from before `since_ms`.
    Raises `IdempotencyConflict`."""
    row = context.fresh_keys.get(use.key) or found.key
    if row is None:
        return None
    meta = context.meta
    if row.number < max(meta.keys.first, meta.keys.newest - rules.keys_max + 1):
        return None
    if row.at_ms < max(since_ms, meta.keys.since_ms, clock_ms - rules.keys_ttl_ms + 1):
        return None
    if row.digest not in (use.digest, ERASED_DIGEST):
        raise IdempotencyConflict(
            "This idempotency key was used before with a different request; use a new key.",
            key=use.key,
        )
    return row.result


def remember(
    context: Context, use: KeyUse, rules: Rules, result: CommandResult, clock_ms: int
) -> None:
    """Store the result under the key, and forget keys that are too old. Forgotten keys stay
    forgotten even if a setting grows, because some replicas may have deleted them already."""
    meta = context.meta
    meta.keys.newest += 1
    meta.keys.first = max(meta.keys.first, meta.keys.newest - rules.keys_max + 1)
    meta.keys.since_ms = max(meta.keys.since_ms, clock_ms - rules.keys_ttl_ms + 1)
    context.fresh_keys[use.key] = KeyRow(meta.keys.newest, clock_ms, use.digest, result)


def known_rows(
    context: Context, messages: Sequence[PreparedMessage], found: Found
) -> dict[str, IdRow]:
    """The rows of those message ids in `messages` that are known."""
    return {
        message.id: row
        for message in messages
        if message.id is not None
        and (row := context.fresh_ids.get(message.id) or found.ids.get(message.id)) is not None
    }


def first_result(
    tree: Tree, messages: Sequence[PreparedMessage], rows: Mapping[str, IdRow]
) -> CommandResult:
    """The result of the first append of these messages. Raises `IdempotencyConflict` for a mixture
    of known and new ids, different content or a different order."""
    forms: list[IdRow] = []
    for message in messages:
        row = rows.get(message.id) if message.id is not None else None
        form = find_form(row, message.digest) if row is not None else None
        if form is None or (forms and tree.parent(form.seq) != forms[-1].seq):
            break
        forms.append(form)
    if len(forms) < len(messages):
        known = sorted(rows.items(), key=lambda each: each[1].seq)[:100]
        raise IdempotencyConflict(
            "Some message ids were used before with different content or in a different order;"
            " nothing was appended. Only the newest message can be replaced, while it is open;"
            " a later message or a switch of the branch seals it. To edit a message, append one"
            " with a new id and `replaces`.",
            ids=[message_id for message_id, _ in known],
            seqs=[row.seq for _, row in known],
            seq=known[0][1].seq,
        )
    estimate = sum(form.estimate for form in forms)
    return Appended(forms[0].seq, forms[-1].seq, forms[-1].version, estimate)


FORMER_MAX = 32
"""Maximum number of former contents of a message whose retries are recognised. A delta counts as
one more."""

DIGEST_BYTES = 16
_FORMER = Struct(f">{DIGEST_BYTES}sQQ")

DIGESTS_BYTES_MAX = DIGEST_BYTES + FORMER_MAX * _FORMER.size


def is_id_digest(digest: bytes) -> bool:
    """Whether `find_form` can read the digest of an `IdRow`."""
    return len(digest) <= DIGESTS_BYTES_MAX and len(digest[DIGEST_BYTES:]) % _FORMER.size == 0


def with_former(digest: bytes, former: IdRow) -> bytes:
    """The digest of a message that replaces `former`, followed by the newest former digests with
    their versions and estimates. A late retry of a former content must not bring it back."""
    last = _FORMER.pack(former.digest[:DIGEST_BYTES], former.version, former.estimate)
    return (digest + last + former.digest[DIGEST_BYTES:])[:DIGESTS_BYTES_MAX]


def with_delta(row: IdRow, delta_digest: bytes) -> IdRow:
    """The row, in which `find_form` also finds the present content by the delta that made it."""
    own, formers = row.digest[:DIGEST_BYTES], row.digest[DIGEST_BYTES:]
    digests = own + _FORMER.pack(delta_digest, row.version, row.estimate) + formers
    return IdRow(row.seq, row.version, row.estimate, digests[:DIGESTS_BYTES_MAX])


def find_form(row: IdRow, digest: bytes) -> IdRow | None:
    """The row as it was when the message had the content with this digest; None if it never had, or
    too long ago. An erased message may have had any content."""
    if row.digest[:DIGEST_BYTES] in (digest, ERASED_DIGEST):
        return row
    for former, version, estimate in _FORMER.iter_unpack(row.digest[DIGEST_BYTES:]):
        if former == digest:
            return IdRow(row.seq, version, estimate, digest)
    return None
