"""Validates a part of a backup at the shard's leader, and changes its records for the shard.

A backup is a set of files that people can change, so its rows are not trusted (S1). A context that
passes has all its messages, and every replica can load it.
"""

from hashlib import sha256
from typing import NamedTuple

import zstandard
from msgspec.structs import replace

from context_node.admission.scheduler import next_slice
from context_node.contexts.api.backup_parts import Piece, PieceEnd
from context_node.contexts.api.errors import Unprocessable
from context_node.contexts.apply.restore_checks import (
    MALFORMED,
    NUMBER_MAX,
    TIME_MAX_MS,
    check_patched,
    check_rewrite,
    checked_items,
    message_id,
    parse_preamble,
    parse_record,
    read_message,
)
from context_node.contexts.shard.changes import SEQ_MASK
from context_node.contexts.shard.context import (
    Config,
    ContextMeta,
    WindowRecord,
    encode_record,
    read_meta,
)
from context_node.contexts.shard.file_state import CHUNK_BYTES, chunk_count
from context_node.contexts.shard.idempotency import is_id_digest
from context_node.contexts.shard.sources import Source, message_ranges
from context_node.contexts.window.extents import BodyWithInfo, Edited, Unchanged
from context_node.contexts.window.folds import Totals
from context_node.contexts.window.items import info_decoder
from context_node.contexts.window.preambles import Preamble
from context_node.replication.replica import Replica
from context_node.replication.shards import shard_for
from context_node.storage.state.mapping import key_row
from context_node.storage.state.packing import NAME_BYTES, name_hash, unpack
from context_node.storage.state.rows import IdempotencyRow

MESSAGE_BYTES_MAX = 64 << 20
"""Maximum size of a message after decompression."""

STEP_MESSAGES = 100
"""Number of messages that are checked before other requests may run."""


class CheckedPart(NamedTuple):
    """A valid part."""

    pieces: list[Piece]
    """With the records that the shard stores."""
    clock_ms: int
    """The newest time in them."""
    configs: set[Config]
    preambles: set[tuple[Preamble, str]]
    """The contexts' own ones, each with its tokenizer."""


class PartChecker:
    """Checks the next part of a shard. Its database must have all earlier parts."""

    def __init__(self, replica: Replica, shards: int) -> None:
        self._replica = replica
        self._store = replica.store
        self._shards = shards
        self._progress = replica.machine.restore
        self._ordinal = replica.machine.next_ordinal
        self._pieces: dict[int, list[Piece]] = {}
        self._spans: dict[int, tuple[int, int] | None] = {}
        """By ordinal: its first and last own message."""
        self._kept: dict[int, int] = {}
        """By ordinal: up to where its messages never change or leave."""
        self._ids: set[str] = set()
        self._chunks: dict[tuple[bytes, int], bytes] = {}
        self._clock_ms = 0
        self._configs: set[Config] = set()
        self._preambles: set[tuple[Preamble, str]] = set()

    async def check(self, pieces: list[Piece]) -> CheckedPart:
        """Raises `Unprocessable`."""
        checked = []
        self._span(self._ordinal)  # the part may continue a context
        for piece in pieces:
            try:
                self._add(piece)
                for start in range(0, len(piece.messages), STEP_MESSAGES):
                    _check_messages(piece, start)
                    await next_slice()
                await self._check_files(piece)
                checked.append(self._ended(piece))
            except (*MALFORMED, zstandard.ZstdError, Unprocessable) as error:
                name = next((one.end.id for one in pieces[len(checked) :] if one.end), "")
                raise Unprocessable(
                    f"The backup has invalid rows{f' of {name}' if name else ''}; it is damaged or"
                    " from another version.",
                    why=str(error)[:200],
                ) from error
        return CheckedPart(checked, self._clock_ms, self._configs, self._preambles)

    def _add(self, piece: Piece) -> None:
        self._pieces.setdefault(self._ordinal, []).append(piece)
        if piece.messages:
            first, last = self._spans[self._ordinal] or (piece.first_seq, piece.first_seq - 1)
            _require(1 <= piece.first_seq == last + 1 < SEQ_MASK - len(piece.messages), "a gap")
            self._spans[self._ordinal] = first, last + len(piece.messages)
        for name, seq, version, estimate, digest in piece.ids:
            _require(
                len(name) == NAME_BYTES
                and 0 < seq < SEQ_MASK
                and 0 <= version <= NUMBER_MAX
                and 0 <= estimate <= NUMBER_MAX
                and is_id_digest(digest),
                "a message id is invalid",
            )
        for name, number, at_ms, digest, result in piece.keys:
            _require(
                len(name) == NAME_BYTES and 0 <= number <= NUMBER_MAX and 0 <= at_ms <= TIME_MAX_MS,
                "an idempotency key is invalid",
            )
            key_row(IdempotencyRow(number, at_ms, digest, result))
            self._clock_ms = max(self._clock_ms, at_ms)
        for version, record in piece.rewrites:
            check_rewrite(version, record)
        check_patched(piece.patched)

    async def _check_files(self, piece: Piece) -> None:
        """Check the contents as the shard will have them: of two equal chunks the first stays."""
        for digest, number, data in piece.chunks:
            is_valid = len(digest) == 32 and 0 <= number < SEQ_MASK and 0 < len(data) <= CHUNK_BYTES
            _require(is_valid, "a chunk of a file is invalid")
            self._chunks.setdefault((digest, number), data)
        for digest, file in () if piece.end is None else piece.end.files:
            _require(bool(piece.end and piece.end.id and file.seqs), "a file has no message")
            hashed = sha256()
            for number in range(chunk_count(file.size_bytes)):
                data = self._store.files.chunk(digest, number) or self._chunks.get(
                    (digest, number), b""
                )
                size = min(CHUNK_BYTES, file.size_bytes - number * CHUNK_BYTES)
                _require(len(data) == size, "a file is incomplete")
                hashed.update(data)
                await next_slice()
            _require(file.size_bytes > 0 and hashed.digest() == digest, "a file is damaged")

    def _ended(self, piece: Piece) -> Piece:
        """The piece as the shard stores it."""
        end = piece.end
        if end is None:
            return piece
        self._kept[self._ordinal] = SEQ_MASK
        if end.id:
            piece = replace(
                piece, end=PieceEnd(end.id, self._record(end), end.preamble, files=end.files)
            )
        self._ordinal += 1
        self._spans[self._ordinal] = None
        return piece

    def _record(self, end: PieceEnd) -> bytes:
        _require(shard_for(end.id, self._shards) == self._replica.shard, "it is of another shard")
        is_new = end.id not in self._ids and self._store.context_by_id(end.id) is None
        _require(is_new, "its id occurs twice")
        self._ids.add(end.id)
        meta, window = parse_record(end.record)
        meta.sources = tuple(
            Source(self._progress.first_ordinal + position, one.last_seq, one.last_version)
            for position, one in zip(end.sources, meta.sources, strict=True)
        )
        meta.file_bytes = sum(file.size_bytes for file in dict(end.files).values())
        self._check_history(meta)
        self._check_window(meta, window)
        if preamble := parse_preamble(end.preamble):
            self._preambles.add((preamble, meta.config.tokenizer))
        shared_seq = max(end.shared_seq, meta.sources[-1].last_seq if meta.sources else 0)
        _require(0 <= shared_seq <= meta.sealed_seq, "it shares a message that may change")
        meta.kept_seq = self._kept[self._ordinal] = shared_seq
        meta.incarnation = self._progress.incarnation_base
        # No archive of this cluster has the context yet.
        meta.archived_seq = meta.archived_revision = meta.archive_epoch = meta.trimmed_seq = 0
        # The first load then computes the totals from the messages.
        window.closed = Totals()
        self._clock_ms = max(self._clock_ms, meta.updated_at_ms)
        self._configs.add(meta.config)
        return encode_record(meta, window)

    def _check_history(self, meta: ContextMeta) -> None:
        before = Source(self._progress.first_ordinal - 1, 0, 0)
        for source in meta.sources:
            _require(
                before.ordinal < source.ordinal < self._ordinal
                and before.last_seq <= source.last_seq <= self._kept_seq(source.ordinal)
                and before.last_version <= source.last_version <= meta.version,
                "a source of the fork is invalid",
            )
            before = source
        for owner, first, last in message_ranges(self._ordinal, meta.sources, 1, meta.last_seq):
            span = self._span(owner)
            _require(span is not None and span[0] <= first and last <= span[1], "messages lack")
        own = self._spans[self._ordinal]
        _require(own is None or own[1] == meta.last_seq, "it has too many messages")
        if meta.open_revision is not None:
            name = message_id(self._message(meta, meta.last_seq)[0]) or ""
            row = name_hash(name), meta.last_seq
            stored = self._store.message_ids(self._ordinal, [name]).get(name)
            _require(
                any(one[:2] == row for piece in self._pieces[self._ordinal] for one in piece.ids)
                or (stored is not None and stored.seq == meta.last_seq),
                "its open message has no id",
            )

    def _check_window(self, meta: ContextMeta, window: WindowRecord) -> None:
        """Unchanged messages are checked already."""
        others = [extent for extent in window.extents if type(extent) is not Unchanged]
        if others:
            seqs = [extent.seq for extent in others if isinstance(extent, Edited)]
            checked_items(others, {seq: self._message(meta, seq) for seq in seqs})

    def _span(self, ordinal: int) -> tuple[int, int] | None:
        if ordinal not in self._spans:
            self._spans[ordinal] = self._store.own_seqs(ordinal)
        return self._spans[ordinal]

    def _kept_seq(self, ordinal: int) -> int:
        if ordinal not in self._kept:
            row = self._store.context_by_ordinal(ordinal)
            self._kept[ordinal] = SEQ_MASK if row is None else read_meta(row.record).kept_seq
        return self._kept[ordinal]

    def _message(self, meta: ContextMeta, seq: int) -> BodyWithInfo:
        ((owner, _, _),) = message_ranges(self._ordinal, meta.sources, seq, seq)
        for piece in self._pieces.get(owner, ()):
            if 0 <= seq - piece.first_seq < len(piece.messages):
                body, info = unpack(piece.messages[seq - piece.first_seq])
                break
        else:
            ((_, body, info),) = self._store.messages(owner, [(seq, seq)])
        return body, info_decoder.decode(info)


def _check_messages(piece: Piece, start: int) -> None:
    for seq, packed in enumerate(
        piece.messages[start : start + STEP_MESSAGES], piece.first_seq + start
    ):
        # Decompression allocates the size that the frame names.
        if not 0 < zstandard.frame_content_size(packed) <= MESSAGE_BYTES_MAX:
            raise ValueError(f"message {seq} has no valid size")
        read_message(seq, *unpack(packed))


def _require(holds: bool, problem: str) -> None:
    if not holds:
        raise ValueError(problem)
