"""Converts messages and contexts to rows for the Postgres archive.

Besides its readable columns, each row has a binary column, `node_data`, with the internal state
needed for an exact restore. That column starts with a checksum, which covers the state, the row's
key and any message. The checksum detects accidental damage or edits, not attacks.
"""

import re
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec

from context_node.jobs.archive.errors import ArchiveError
from context_node.state.api.patched_metadata import PatchedRow
from context_node.state.shard.audit import AuditEvent
from context_node.state.shard.commands import StoredMessage
from context_node.state.shard.context import (
    Context,
    ContextMeta,
    CopiedMessage,
    IdRow,
    exported_record,
)
from context_node.state.shard.erasures import ERASED_DIGEST, Erasure, redacted
from context_node.state.shard.preamble_changes import encode_preamble
from context_node.state.shard.titles import preview_of

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
_BETWEEN, _BETWEEN_RAW = "\x1e", b"\x1e"
"""The separator, as str and as bytes, for sending a list of values to Postgres as one string. It is
safe because it cannot occur in a message's role or JSON (RFC 8259, section 7)."""
_event = msgspec.msgpack.Decoder(AuditEvent).decode

_DIGEST_BYTES = 8
_DAMAGED = CopiedMessage(b"", b"", None)
# Matches the JSON escape for U+0000, but not an escaped backslash followed by "u0000".
_NUL = re.compile(rb"(?<!\\)(?:\\\\)*\\u0000")


class ColumnValues(msgspec.Struct, frozen=True, gc=False):
    """The fields that the archiver parses from a message's JSON: the message's id, and the values
    that get their own Postgres columns."""

    role: str
    token_count: int
    inserted_at: datetime
    id: str | None = None


class MessageData(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Internal data that is archived with a message, so that the message can be restored exactly.

    `info` holds the encoded token counts. `id` is used to detect duplicate appends, and is set only
    if the client gave the message an id.
    """

    info: bytes
    id: IdRow | None = None


class ArchivedMessage(msgspec.Struct, frozen=True, gc=False):
    """A row of the archive's messages table. `raw` is the message's exact JSON. `node_data` holds a
    checksum and the internal data needed to restore the message, such as its token counts."""

    context_id: str
    incarnation: int
    seq: int
    raw: bytes
    columns: ColumnValues
    node_data: bytes


class Lineage(NamedTuple):
    """Facts about an archived chat that the SQL views in Postgres need:

    - Which messages are current, rather than superseded by an edit.
    - Which messages were copied from another chat, and from which.
    """

    active_bounds: str | None = None
    """The seqs of the messages that the user currently sees, leaving out those replaced by an edit
    or a regenerated answer. None if unknown.

    The value is a Postgres array of half-open ranges: `{1,3,5,6}` means messages 1, 2 and 5.
    """
    copied_seq: int = 0
    source_id: str | None = None
    """The chat from which this one was forked, if its ancestry is recorded."""


class ArchivedContext(msgspec.Struct, frozen=True, gc=False):
    """A context, ready to be written to the archive's contexts table.

    - `held`: the seq of the newest archived message before this write.
    - `seq`: the seq of the newest archived message after it.
    - `record`: the context's encoded state.
    - `revision`: the version of `record`.
    - `metadata`: the context's metadata, as JSON.
    """

    context_id: str
    incarnation: int
    seq: int
    held: int
    revision: int
    status: str
    metadata: bytes
    created_at_ms: int
    updated_at_ms: int
    record: bytes
    preamble: bytes | None = None
    """The context's encoded instructions and tools. None if the archive already has them."""
    held_revision: int = 0
    """The lowest value that the context's change counter may have in Postgres for this write to
    succeed. The write is incremental, so an older copy would end up with changes missing."""
    patched: Sequence[PatchedRow] = ()
    erasures: tuple[Erasure, ...] = ()
    """Requests to erase messages of this context that may not have been applied in Postgres yet."""
    last_message_at_ms: int | None = None
    preview: str = ""
    lineage: Lineage = Lineage()


column_values = msgspec.json.Decoder(ColumnValues).decode
_encode = msgspec.msgpack.Encoder().encode
_message_data = msgspec.msgpack.Decoder(MessageData).decode


def message_row(
    context_id: str,
    incarnation: int,
    seq: int,
    raw: bytes,
    info: bytes,
    columns: ColumnValues,
    id_row: IdRow | None,
) -> ArchivedMessage:
    """Build the archive's row for a message, including its checksum."""
    node_data = with_digest(_encode(MessageData(info, id_row)), context_id, incarnation, seq, raw)
    return ArchivedMessage(context_id, incarnation, seq, raw, columns, node_data)


def message_data(
    context_id: str, incarnation: int, seq: int, raw: bytes, node_data: bytes
) -> MessageData | None:
    """Decode the bookkeeping data that was archived with a message, such as its token counts, from
    `node_data`. Returns None if the row fails its checksum or cannot be decoded."""
    data = verified(node_data, context_id, incarnation, seq, raw)
    try:
        return None if data is None else _message_data(data)
    except msgspec.DecodeError:
        return None


def read_messages(
    context_id: str, incarnation: int, rows: Iterable[tuple[int, str, bytes]]
) -> dict[int, CopiedMessage]:
    """Decode a context's message rows from Postgres into `{seq: message}`, keeping their order. A
    damaged row gives a message with an empty body.

    `incarnation` tells apart contexts that have had the same id.
    """
    found = {}
    for seq, text, node_data in rows:
        raw = text.encode()
        data = message_data(context_id, incarnation, seq, raw, node_data)
        found[seq] = _DAMAGED if data is None else CopiedMessage(raw, data.info, data.id)
    return found


def erased_row(
    context: ArchivedContext, seq: int, raw: bytes, node_data: bytes
) -> tuple[str, int, int, int, str, bool, bytes]:
    """Return the parameters for `schema.CHANGE_MESSAGE`, the SQL statement that erases content from
    an archived message.

    `raw` is the message's current JSON, and `node_data` is the internal bookkeeping stored with it.
    If either is corrupt, the whole message is blanked.
    """
    key = context.context_id, context.incarnation, seq
    if (data := message_data(*key, raw, node_data)) is None:
        return *key, 0, "{}", True, b""
    new = redacted(StoredMessage(seq, raw, data.info), context.erasures)
    id_row = data.id and msgspec.structs.replace(data.id, digest=ERASED_DIGEST)
    row = message_row(*key, new.body, new.info, column_values(new.body), id_row)
    return *key, row.columns.token_count, row.raw.decode(), fits_jsonb(row.raw), row.node_data


def with_digest(data: bytes, *columns: str | int | bytes) -> bytes:
    """Prefix `data` with a checksum that covers it and the given columns of its row."""
    return blake2b(_encode((data, *columns)), digest_size=_DIGEST_BYTES).digest() + data


def read_erasures(rows: Iterable[tuple[str, bytes]]) -> list[AuditEvent]:
    """Decode rows of the table `erasures`, given as (subject, node_data). Raises `ArchiveError`."""
    try:
        return [_event(verified(data, subject) or b"") for subject, data in rows]
    except msgspec.MsgspecError as error:
        raise ArchiveError("damaged", "a row of the table erasures is damaged") from error


def verified(node_data: bytes, *columns: str | int | bytes) -> bytes | None:
    """Verify an archived row's checksum. Returns the row's binary payload, or None if the row is
    corrupt.

    `node_data` is the checksum followed by the payload. `columns` are the other values that the
    checksum covers, as they were passed to `with_digest`.
    """
    data = node_data[_DIGEST_BYTES:]
    return data if with_digest(data, *columns) == node_data else None


def context_row(
    context: Context,
    seq: int,
    held: int,
    unsealed: Sequence[CopiedMessage] = (),
    held_revision: int = 0,
    patched: Sequence[PatchedRow] = (),
) -> ArchivedContext:
    """Build a context's row for the Postgres archive.

    Args:
        seq: The seq of the last message to archive now.
        held: The seq of the last message that Postgres already has.
        unsealed: An answer that is still streaming, and the messages after it.
        held_revision: The revision of the context that Postgres already has.
        patched: The edits to message metadata made since that revision.
    """
    meta = context.meta
    is_new = meta.rows.preamble_revision > held_revision
    changes = [meta.rows.preamble_revision, *(each.revision for each in meta.history.erasures)]
    return ArchivedContext(
        context_id=context.id,
        incarnation=meta.incarnation,
        seq=seq,
        held=held,
        revision=meta.revision,
        status=context.status,
        metadata=meta.shown_metadata,
        created_at_ms=meta.began_at_ms,
        updated_at_ms=meta.updated_at_ms,
        record=exported_record(context.record(unsealed)),
        preamble=encode_preamble(context.preamble) if is_new else None,
        held_revision=max(
            [
                min(held_revision, meta.rows.patched_revision),
                *(at for at in changes if at <= held_revision),
            ]
        ),
        patched=patched,
        erasures=tuple(each for each in meta.history.erasures if each.revision > held_revision),
        last_message_at_ms=meta.last_message_at_ms if meta.last_seq else None,
        preview=preview_of(meta) or "",
        lineage=_lineage(meta),
    )


def _lineage(meta: ContextMeta) -> Lineage:
    bounds = ",".join(f"{first},{last + 1}" for first, last in meta.chosen_branch.ranges)
    ancestors = meta.ancestry.ancestors
    source_id = ancestors[-1].id if ancestors else None
    return Lineage("{" + bounds + "}", meta.history.copied_seq, source_id)


def message_columns(messages: Sequence[ArchivedMessage]) -> tuple[list[Any], ...]:
    """Convert messages to one list per column, as parameters for the bulk INSERT
    `schema.PUT_MESSAGES`."""
    return (
        [one.context_id for one in messages],
        [one.incarnation for one in messages],
        [one.seq for one in messages],
        [one.columns.role for one in messages],
        [one.columns.token_count for one in messages],
        [one.columns.inserted_at for one in messages],
        [one.raw.decode() for one in messages],
        [fits_jsonb(one.raw) for one in messages],
        [one.node_data for one in messages],
    )


def joined_columns(
    messages: Sequence[ArchivedMessage], contexts: Sequence[ArchivedContext]
) -> tuple[list[Any], ...] | None:
    """Pack messages into the parameters of `schema.ADD_BATCH`, a fast bulk INSERT for Postgres.

    For each column, a context's values are joined into one string, which Postgres splits again.
    Returns None if the messages cannot be packed, for example because their seqs have a gap.
    """
    columns: tuple[list[Any], ...] = ([], [], [], [], [], [], [])
    befores, raws, roles, tokens, times, data, unfit = columns
    at = 0
    for context in contexts:
        part = _next_messages(context, messages, at)
        if part is None:
            return None
        at += len(part)
        raw = _BETWEEN_RAW.join([one.raw for one in part])
        values = [one.columns for one in part]
        role = _BETWEEN.join([one.role for one in values])
        # A value that contains the separator would be split wrongly by Postgres.
        if part and not (role and raw.count(_BETWEEN_RAW) == role.count(_BETWEEN) == len(part) - 1):
            return None
        befores.append(context.seq - len(part))
        raws.append(raw.decode())
        roles.append(role)
        tokens.append(_BETWEEN.join([str(one.token_count) for one in values]))
        times.append(
            _BETWEEN.join([str((one.inserted_at - _EPOCH) // _MICROSECOND) for one in values])
        )
        data.append(_BETWEEN.join([one.node_data.hex() for one in part]))
        unfit.append(None if fits_jsonb(raw) else bytes([not fits_jsonb(one.raw) for one in part]))
    # Messages are left over if they were not in the same order as the contexts.
    return columns if at == len(messages) else None


def _next_messages(
    context: ArchivedContext, messages: Sequence[ArchivedMessage], at: int
) -> Sequence[ArchivedMessage] | None:
    """Return one context's messages from a list that is grouped by context, starting at index `at`.

    The result is empty if the context has no messages at that index. It is None if the seqs have a
    gap, or stop short of `context.seq`.
    """
    if at == len(messages) or messages[at].context_id != context.context_id:
        return ()
    part = messages[at : at + context.seq + 1 - messages[at].seq]
    is_whole = part and [one.seq for one in part] == list(range(part[0].seq, context.seq + 1))
    is_own = {one.context_id for one in part} == {context.context_id} and {
        one.incarnation for one in part
    } == {context.incarnation}
    return part if is_whole and is_own else None


def held_columns(contexts: Sequence[ArchivedContext]) -> tuple[list[Any], ...]:
    """Build the parameters for the SQL query `schema.BEHIND`, which checks that Postgres still has
    everything that was archived for these contexts."""
    return (
        [one.context_id for one in contexts],
        [one.incarnation for one in contexts],
        [one.held for one in contexts],
        [one.held_revision for one in contexts],
    )


def context_columns(contexts: Sequence[ArchivedContext], shard: int) -> tuple[Any, ...]:
    """Convert contexts to one list per column, as parameters for the bulk upsert
    `schema.PUT_CONTEXTS`."""
    return (
        [one.context_id for one in contexts],
        [one.incarnation for one in contexts],
        [one.seq for one in contexts],
        [one.revision for one in contexts],
        [one.status for one in contexts],
        [_for_jsonb(one.metadata) for one in contexts],
        [one.lineage.active_bounds for one in contexts],
        [_EPOCH + timedelta(milliseconds=one.created_at_ms) for one in contexts],
        [_EPOCH + timedelta(milliseconds=one.updated_at_ms) for one in contexts],
        [with_digest(one.record, one.context_id, one.incarnation) for one in contexts],
        shard,
        [
            one.preamble and with_digest(one.preamble, one.context_id, one.incarnation)
            for one in contexts
        ],
    )


def listed_column(contexts: Sequence[ArchivedContext]) -> list[str]:
    """Encode the fields that a list of chats needs, as one JSON array per context. This lets them
    share one SQL parameter.

    Each array is `[time of the last message, preview text, last copied seq, source's id]`. The last
    two apply only to a chat that began as a copy of another.
    """
    return [
        msgspec.json.encode(
            (
                one.last_message_at_ms and _EPOCH + timedelta(milliseconds=one.last_message_at_ms),
                one.preview or None,
                one.lineage.copied_seq,
                # An import may name any source, and Postgres cannot store U+0000.
                one.lineage.source_id and one.lineage.source_id.replace("\0", "\ufffd"),
            )
        ).decode()
        for one in contexts
    ]


def patched_columns(contexts: Sequence[ArchivedContext]) -> tuple[list[Any], ...]:
    """Convert the changes to messages' metadata to one list per column, as parameters for the bulk
    upsert `schema.PUT_PATCHED`."""
    rows = [
        (
            one.context_id,
            one.incarnation,
            seq,
            _for_jsonb(members),
            with_digest(members, one.context_id, one.incarnation, seq),
        )
        for one in contexts
        for seq, _, members in one.patched
    ]
    return tuple(map(list, zip(*rows, strict=True)))


def _for_jsonb(raw: bytes) -> str:
    """Replace U+0000 in a JSON text with U+FFFD, because Postgres cannot store U+0000 in jsonb."""
    return _NUL.sub(lambda found: found[0].replace(b"0000", b"fffd"), raw).decode()


def fits_jsonb(raw: bytes) -> bool:
    """Return whether Postgres can store this JSON as jsonb, which does not allow the character
    U+0000 (PostgreSQL manual, "JSON Types")."""
    # jsonb also rejects lone surrogates, but the API never accepts a message with those.
    return b"\\u0000" not in raw or _NUL.search(raw) is None
