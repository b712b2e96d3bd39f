"""Builds the archive's rows from messages and contexts.

Besides the columns for users, each row has the binary column `node_data`, with the internal state
needed to restore it exactly. That column begins with a checksum of itself and of the row's key and
message, because Postgres does not notice a damaged or edited row. The checksum detects accidents,
not attacks.
"""

import re
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec

from context_node.state.api.patched_metadata import PatchedRow
from context_node.state.shard.commands import StoredMessage
from context_node.state.shard.context import (
    Context,
    ContextMeta,
    CopiedMessage,
    IdRow,
    exported_record,
    read_meta,
)
from context_node.state.shard.erasures import ERASED_DIGEST, Erasure, redacted
from context_node.state.shard.preamble_changes import encode_preamble

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
_BETWEEN, _BETWEEN_RAW = "\x1e", b"\x1e"
"""The separator, as str and as bytes, for joining many messages or roles into one Postgres
parameter. It cannot occur in a role, nor unescaped in JSON (RFC 8259, section 7)."""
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
    """The internal data that is archived with a message so that it can be restored exactly. `info`
    has its encoded token counts. If the client gave the message an id, `id` is the row that detects
    a repeated append."""

    info: bytes
    id: IdRow | None = None


class ArchivedMessage(msgspec.Struct, frozen=True, gc=False):
    """A row of the archive's messages table. `raw` is the message's exact JSON, and `node_data` is
    an encoded `MessageData` with a checksum."""

    context_id: str
    incarnation: int
    seq: int
    raw: bytes
    columns: ColumnValues
    node_data: bytes


class Lineage(NamedTuple):
    """Two columns of an archived context for analysts' SQL views. They say which messages are in
    the chat as its user now sees it, after edits, and which were copied from another chat by a
    fork."""

    active_bounds: str | None = None
    """The active branch as a Postgres array of half-open seq ranges: start, end, start, end. For
    messages 1, 2 and 5 it is `{1,3,5,6}`. None if the branch is unknown."""
    copied_seq: int = 0


class ArchivedContext(msgspec.Struct, frozen=True, gc=False):
    """A context's row, ready to be written to the archive's contexts table.

    The archive has the messages up to seq `held` before this write, and up to `seq` afterwards.
    `metadata` is JSON, and `record` is the context's encoded state at `revision`.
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
    """The revision of the context that the archive must already have, or else the write fails.
    Changes up to that revision (instructions, tools, message metadata and erasures) are not sent
    again."""
    patched: Sequence[PatchedRow] = ()
    erasures: tuple[Erasure, ...] = ()
    """The erasures of messages that the archive may not have applied yet."""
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
    """Verify the checksum of an archived message, and decode its internal column `node_data`.
    Returns None if the row is damaged."""
    data = verified(node_data, context_id, incarnation, seq, raw)
    try:
        return None if data is None else _message_data(data)
    except msgspec.DecodeError:
        return None


def read_messages(
    context_id: str, incarnation: int, rows: Iterable[tuple[int, str, bytes]]
) -> dict[int, CopiedMessage]:
    """Decode the rows of the query `schema.READ` into messages by seq, keeping their order. A
    damaged row gives an empty message."""
    found = {}
    for seq, text, node_data in rows:
        raw = text.encode()
        data = message_data(context_id, incarnation, seq, raw, node_data)
        found[seq] = _DAMAGED if data is None else CopiedMessage(raw, data.info, data.id)
    return found


def erased_row(
    context: ArchivedContext, seq: int, raw: bytes, node_data: bytes
) -> tuple[str, int, int, int, str, bool, bytes]:
    """Remove the erased content from an archived message, and return the parameters for the UPDATE
    statement `schema.CHANGE_MESSAGE`. If the row's checksum is wrong, the whole message is
    blanked."""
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


def verified(node_data: bytes, *columns: str | int | bytes) -> bytes | None:
    """Check and remove the checksum that `with_digest` added. Returns None on a mismatch."""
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
    """Build the archive's row for a context whose messages are being copied up to `seq`.

    Args:
        held: The last seq that the archive already has.
        unsealed: An answer that is still streaming, and all later messages. They are stored inside
            this row until they are final.
        held_revision: The revision of the context that the archive already has.
        patched: The changes to messages' metadata since that revision.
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
        metadata=meta.metadata,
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
        preview=meta.history.preview.text,
        lineage=_lineage(meta),
    )


def archived_lineage(context_id: str, incarnation: int, node_data: bytes) -> Lineage:
    """Decode from an archived context's row which messages are on its active branch, and which were
    copied from another chat by a fork. A damaged row gives an empty `Lineage`."""
    record = verified(node_data, context_id, incarnation)
    return Lineage() if record is None else _lineage(read_meta(record))


def _lineage(meta: ContextMeta) -> Lineage:
    bounds = ",".join(f"{first},{last + 1}" for first, last in meta.branch.ranges)
    return Lineage("{" + bounds + "}", meta.history.copied_seq)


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
    """Convert messages to parameters for the fast bulk INSERT `schema.ADD_BATCH`.

    The result is seven lists, each with one value per context:

    - the seq before the context's first message;
    - five lists of texts, in which the messages' JSON, roles, token counts, times and internal
      data are each joined by a separator;
    - a byte per message, which is 1 if jsonb cannot store it, or None if jsonb can store them all.

    Returns None if the messages are not in the order of the contexts, if a context's messages have
    a gap or do not end at its `seq`, or if a value contains the separator.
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
    return columns if at == len(messages) else None


def _next_messages(
    context: ArchivedContext, messages: Sequence[ArchivedMessage], at: int
) -> Sequence[ArchivedMessage] | None:
    """Return a context's consecutive messages from index `at` up to `context.seq`. Empty if the
    message at `at` belongs to another context, and None if there is a gap."""
    if at == len(messages) or messages[at].context_id != context.context_id:
        return ()
    part = messages[at : at + context.seq + 1 - messages[at].seq]
    is_whole = part and [one.seq for one in part] == list(range(part[0].seq, context.seq + 1))
    is_own = {one.context_id for one in part} == {context.context_id} and {
        one.incarnation for one in part
    } == {context.incarnation}
    return part if is_whole and is_own else None


def held_columns(contexts: Sequence[ArchivedContext]) -> tuple[list[Any], ...]:
    """Build the parameters of `schema.BEHIND`, which checks that the archive has lost nothing."""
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
    """Pack three columns of each context's row into a JSON array, so that they need only one SQL
    parameter: `last_message_at`, `preview` and `copied_seq`."""
    return [
        msgspec.json.encode(
            (
                one.last_message_at_ms and _EPOCH + timedelta(milliseconds=one.last_message_at_ms),
                one.preview or None,
                one.lineage.copied_seq,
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
    """Whether jsonb can store a JSON text: it cannot store U+0000 (PostgreSQL, "JSON Types"). Lone
    surrogates, which it cannot store either, are refused when a message is appended."""
    return b"\\u0000" not in raw or _NUL.search(raw) is None
