"""Writes whole contexts into a shard, to copy a chat or to restore data.

Upload the context's database rows in numbered parts, and then create the context from them:

    await loads.load_rows(shard, LoadPart(name, 1, [batch]), Upload(context_id))
    view = await loads.finish_load(context_id, name, 1, completion)

The shard's leader validates each context first. A backup or archive may have been tampered with,
and bad data in the Raft log could stop the shard.
"""

from dataclasses import dataclass
from hashlib import sha256

import zstandard
from msgspec.structs import replace

from context_node.admission.scheduler import next_slice, reserve_memory, take_turn
from context_node.cluster.replication.replica import Replica
from context_node.control.placement.shard_ids import shard_for
from context_node.jobs.backup.copies import as_loaded
from context_node.jobs.backup.row_checks import (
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
from context_node.service.lookups import find_view, stored_replica
from context_node.service.preparation import count_policy, count_preamble
from context_node.service.routing import On, Operations, write
from context_node.state.api.errors import Stale, Unprocessable, accepted
from context_node.state.api.views import ContextView
from context_node.state.apply.loads import INTERRUPTED, exists, waiting_load
from context_node.state.shard.audit import NO_ACTOR, Actor
from context_node.state.shard.commands import FinishLoad, KeyUse, StoredMessage
from context_node.state.shard.context import (
    SEQ_MASK,
    Config,
    Context,
    ContextMeta,
    WindowRecord,
    read_meta,
)
from context_node.state.shard.erasures import redacted
from context_node.state.shard.file_state import CHUNK_BYTES, Upload, chunk_count
from context_node.state.shard.loads import (
    PART_MESSAGES_BYTES_MAX,
    Completion,
    ContextEnd,
    LoadPart,
    LoadRows,
    RowBatch,
    restore_of,
)
from context_node.state.shard.message_ids import is_id_digest
from context_node.state.window.stored_items import info_decoder
from context_node.storage.databases.packing import unpack, unpacked_bytes
from context_node.storage.databases.rows import decode_result
from context_node.storage.databases.state_store import NAME_BYTES, name_hash
from context_windows import tokens
from context_windows.window.extents import BodyWithInfo, Edited, Unchanged
from context_windows.window.preambles import NO_PREAMBLE, Preamble
from context_windows.window.ranges import Range

MESSAGE_BYTES_MAX = 64 << 20
"""The maximum decompressed size of a message that is being restored or copied. A larger one is
rejected as damaged."""

STEP_MESSAGES = 100
"""How many restored or copied messages are validated at a time, before yielding to other
requests."""

COMPARED_MESSAGES = 16
"""How many messages of two histories are in memory at a time, while they are compared."""


class _LoadChecker:
    """Validates one part of the data that a shard receives when contexts are restored or a chat is
    copied. All earlier parts must already be in the shard's database."""

    def __init__(self, replica: Replica, shards: int, load: Upload) -> None:
        self.clock_ms = 0
        """The latest modification time (Unix ms) of the contexts being copied into the shard. Later
        writes to the shard must not get an earlier timestamp."""
        self.configs: set[Config] = set()
        self.preambles: set[tuple[Preamble, str]] = set()
        """An `(instructions and tools, tokenizer name)` pair for each context being restored or
        copied that has its own instructions or tools. Used to check that this node can count their
        tokens."""
        self._replica = replica
        self._store = replica.store
        self._shards = shards
        self._load = replace(load, chunks=dict(load.chunks))
        """How many messages and file chunks have arrived so far for the context that is being
        restored or copied. The next batch must continue exactly there."""
        self._batches: list[RowBatch] = []
        """The batches of rows that this checker has seen so far for the context that is being
        restored or copied."""
        self._chunks: dict[tuple[bytes, int], bytes] = {}
        self._ids: set[str] = set()
        self._messages_bytes = 0

    async def check(self, batches: list[RowBatch]) -> list[RowBatch]:
        """Validate batches of data from a restore or a fork (a copy of a chat), and return them
        ready to be stored in this shard. Raises `Unprocessable` for invalid data."""
        checked: list[RowBatch] = []
        for batch in batches:
            try:
                self._add(batch)
                for start in range(0, len(batch.messages), STEP_MESSAGES):
                    _check_messages(batch, start)
                    await next_slice()
                checked.append(replace(batch, end=batch.end and await self._ended(batch.end)))
            except (*MALFORMED, zstandard.ZstdError, Unprocessable) as error:
                ends = (one.end.id for one in batches[len(checked) :] if one.end)
                name = next(ends, self._load.context_id or "a context")
                raise Unprocessable(
                    f"The rows of {name} are invalid; they are damaged or from another version.",
                    why=str(error)[:200],
                ) from error
        return checked

    def _add(self, batch: RowBatch) -> None:
        self._batches.append(batch)
        for seq, packed in enumerate(batch.messages, batch.first_seq):
            _require(self._messages_bytes <= PART_MESSAGES_BYTES_MAX, "the part is too large")
            size = unpacked_bytes(packed)
            _require(0 < size <= MESSAGE_BYTES_MAX, f"message {seq} has no valid size")
            self._messages_bytes += size
        if batch.messages:
            is_next = batch.first_seq == self._load.last_seq + 1 < SEQ_MASK - len(batch.messages)
            _require(is_next, "a gap")
            self._load.last_seq += len(batch.messages)
        for name, seq, version, estimate, digest in batch.ids:
            _require(
                len(name) == NAME_BYTES
                and 0 < seq < SEQ_MASK
                and 0 <= version <= NUMBER_MAX
                and 0 <= estimate <= NUMBER_MAX
                and is_id_digest(digest),
                "a message id is invalid",
            )
        for name, number, at_ms, _digest, result in batch.keys:
            _require(
                len(name) == NAME_BYTES and 0 <= number <= NUMBER_MAX and 0 <= at_ms <= TIME_MAX_MS,
                "an idempotency key is invalid",
            )
            decode_result(result)
        for version, record in batch.rewrites:
            check_rewrite(version, record)
        check_patched(batch.patched)
        for digest, number, data in batch.chunks:
            is_next = len(digest) == 32 and number == self._load.chunks.get(digest, 0)
            _require(is_next and 0 < len(data) <= CHUNK_BYTES, "a chunk of a file is invalid")
            self._load.chunks[digest] = number + 1
            self._chunks.setdefault((digest, number), data)

    async def _ended(self, end: ContextEnd) -> ContextEnd:
        """Validate `end`, the last record of a context that is being restored or copied. Returns
        the record in the form to be stored.

        The record holds the context's settings and window, which must agree with the messages and
        files received before.
        """
        _require(shard_for(end.id, self._shards) == self._replica.shard, "wrong shard")
        if not self._load.context_id:  # Otherwise the state machine looks for the id.
            is_new = end.id not in self._ids and self._store.context_by_id(end.id) is None
            _require(is_new, "its id occurs twice")
            self._ids.add(end.id)
        meta, window = parse_record(end.record)
        _require(meta.last_seq == self._load.last_seq, "its record does not match its messages")
        await self._check_files(end)
        self._check_open_message(meta)
        await self._check_window(window)
        if preamble := parse_preamble(end.preamble):
            self.preambles.add((preamble, meta.config.tokenizer))
        self.clock_ms = max(self.clock_ms, meta.updated_at_ms)
        self.configs.add(meta.config)
        self._load, self._batches = Upload(self._load.context_id), []
        return as_loaded(end, self._replica.machine.restore.incarnation_base)

    async def _check_files(self, end: ContextEnd) -> None:
        """Check the attached files of a context that is being restored or copied. Each must be
        complete and match its SHA-256 digest."""
        for digest, file in end.files:
            count, hashed = chunk_count(file.size_bytes), sha256()
            _require(bool(file.seqs), "a file has no message")
            if digest in end.lost_files and digest not in self._load.chunks:
                continue
            _require(self._load.chunks.get(digest) == count, "a file is incomplete")
            for number in range(count):
                # If the shard already has a chunk, it keeps that instead of the uploaded one, so
                # check that one.
                data = self._store.files.chunk(digest, number) or self._chunks.get(
                    (digest, number), b""
                )
                size = min(CHUNK_BYTES, file.size_bytes - number * CHUNK_BYTES)
                _require(len(data) == size, "a file is incomplete")
                hashed.update(data)
                await next_slice()
            _require(hashed.digest() == digest, "a file is damaged")

    def _check_open_message(self, meta: ContextMeta) -> None:
        for opened in (each for each in meta.opened if each.id):  # A turn's draft may have none.
            name = message_id(self._message(opened.seq)[0]) or ""
            row = name_hash(name), opened.seq
            stored = self._store.message_ids(self._load.ordinal, [name]).get(name)
            _require(
                any(one[:2] == row for batch in self._batches for one in batch.ids)
                or (stored is not None and stored.seq == opened.seq),
                "an open message has no id",
            )

    async def _check_window(self, window: WindowRecord) -> None:
        """Validate the window of a context that is being restored or copied. Only entries such as
        summaries and shortened messages are checked, because the original messages have been
        validated already."""
        others = [extent for extent in window.extents if type(extent) is not Unchanged]
        for start in range(0, len(others), STEP_MESSAGES):
            some = others[start : start + STEP_MESSAGES]
            seqs = [extent.seq for extent in some if isinstance(extent, Edited)]
            checked_items(some, {seq: self._message(seq) for seq in seqs})
            await next_slice()

    def _message(self, seq: int) -> BodyWithInfo:
        for batch in self._batches:
            if 0 <= seq - batch.first_seq < len(batch.messages):
                body, info = unpack(batch.messages[seq - batch.first_seq])
                break
        else:
            ((_, body, info),) = self._store.messages(self._load.ordinal, [(seq, seq)])
        return body, info_decoder.decode(info)


@dataclass(kw_only=True, eq=False)
class Loads(Operations):
    """Writes whole contexts into a shard, to restore or copy them. The data arrives in a series of
    batches.

    Methods raise `Unprocessable` for invalid data, `ContextExists` if the context id is taken, and
    `Stale` if the transfer has been aborted.
    """

    @write(On.SHARD_LEADER)
    async def restore_context(
        self, context_id: str, part: LoadPart, completion: Completion | None, actor: Actor
    ) -> None:
        """Store one piece of a context that is being restored from the archive. Sending a piece
        again has no effect.

        With the last piece, pass the context's settings and window as `completion`. The context
        then becomes visible to clients.
        """
        replica = self.shards.replica_for(context_id)
        await replica.read_barrier()
        if completion is not None and (present := replica.context(context_id)) is not None:
            if present.meta.created_at_ms == parse_record(completion.end.record).meta.created_at_ms:
                return
            raise exists(context_id)
        await self.load_archived(replica, context_id, part, completion, actor)

    async def load_archived(
        self,
        replica: Replica,
        context_id: str,
        part: LoadPart,
        completion: Completion | None,
        actor: Actor,
    ) -> None:
        """Store one piece of an archived context in the shard that this node leads, and with
        `completion` create the context."""
        try:
            await self.load_rows(replica.shard, part, Upload(context_id))
            if completion is not None:
                await self.finish_load(context_id, part.name, part.number, completion, actor)
        except Stale as error:
            raise Unprocessable(error.message) from None  # A repeat of this part would not help.

    @write(On.SHARD_LEADER)
    async def load_rows(self, shard: int, part: LoadPart, start: Upload | None) -> None:
        """Validate and store the next `part` of the rows while contexts are restored or a chat is
        copied. Safe to retry.

        With the first part, pass a description of the whole transfer as `start`. A backup needs
        none, because its transfer starts when the restore begins.
        """
        await reserve_memory(_unpacked_size(part))
        await take_turn()
        replica = await stored_replica(self.shards, shard)
        if (load := waiting_load(replica.machine, part, start)) is None:
            return
        if load.context_id and any(batch.end for batch in part.batches):
            raise Unprocessable("Only a backup has records among its rows.")
        checker = _LoadChecker(replica, self.shards.count, load)
        try:
            part = replace(part, batches=await checker.check(part.batches))
        except Unprocessable:
            if waiting_load(replica.machine, part, start) is not None:
                raise
            return  # an earlier attempt was applied during the check
        await self._count(replica, checker)
        at_ms = max(self.now_ms(), checker.clock_ms)
        accepted(await replica.propose(LoadRows(at_ms, part, start)))

    @write(On.SHARD_LEADER)
    async def finish_load(
        self,
        context_id: str,
        name: str,
        parts: int,
        completion: Completion,
        actor: Actor = NO_ACTOR,
        base_version: int | None = None,
        key: KeyUse | None = None,
        too_old: tuple[Range, ...] = (),
    ) -> ContextView:
        """Finish copying a context, and make the copy visible to clients. This is the last step of
        a restore or a fork, after the messages have been uploaded in batches.

        Args:
            name: The id of the upload.
            parts: How many batches were uploaded.
            completion: The context's settings and window.
            base_version: For a fork, the version number of the original chat's window.
        """
        replica = await stored_replica(self.shards, shard_for(context_id, self.shards.count))
        if (load := replica.machine.uploads.get(name.encode())) is None:
            raise Stale(INTERRUPTED, retry_after_s=1)
        if completion.end.id != context_id:
            raise Unprocessable("The record belongs to another context.")
        check_patched(completion.patched)
        checker = _LoadChecker(replica, self.shards.count, load)
        try:
            (batch,) = await checker.check([RowBatch(end=completion.end)])
        except Unprocessable:
            if name.encode() in replica.machine.uploads:
                raise
            raise Stale(INTERRUPTED, retry_after_s=1) from None  # its rows went during the check
        if restore_of(name) and (present := replica.context(context_id)) is not None:
            await _check_prefix(replica, present, load.ordinal, read_meta(completion.end.record))
        await self._count(replica, checker, is_fork=base_version is not None)
        command = FinishLoad(
            context_id=context_id,
            at_ms=max(self.now_ms(), checker.clock_ms),
            rules=self.rules,
            name=name,
            parts=parts,
            completion=replace(completion, end=batch.end),
            base_version=base_version,
            key=key,
            actor=actor,
            too_old=too_old,
        )
        accepted(await replica.propose(command))
        return find_view(replica, context_id)

    async def _count(
        self, replica: Replica, checker: _LoadChecker, *, is_fork: bool = False
    ) -> None:
        """Prepare a shard to count tokens for contexts that are being restored or copied into it.

        `checker` lists the tokenizers and policies that these contexts use. Raises `Unprocessable`
        if a tokenizer is unknown, or if a restored context's policy is missing.
        """
        for preamble, tokenizer in checker.preambles:
            await check_countable(preamble, tokenizer)
        for ref, tokenizer in {(one.policy.ref, one.tokenizer) for one in checker.configs}:
            await check_countable(NO_PREAMBLE, tokenizer)
            # A fork's policy does exist, but may not have been copied to this shard yet.
            if not is_fork and ref is not None and ref not in replica.machine.policies:
                raise Unprocessable(
                    f"The policy {ref!r} is missing. Create it, and run the command again.",
                    name=ref,
                )
            # The context may be the first in this shard to use its policy with its tokenizer.
            await count_policy(replica, ref, tokenizer, self.now_ms())


async def check_countable(preamble: Preamble, tokenizer: str) -> None:
    """Check that the tokens of a context's or policy's instructions and tools (`preamble`) can be
    counted. Raises `Unprocessable` if they are malformed or `tokenizer` is unknown."""
    if tokenizer not in tokens.TOKENIZERS:
        raise Unprocessable(f"This version has no tokenizer {tokenizer!r}.", field="tokenizer")
    try:
        await count_preamble(preamble, tokenizer)
    except MALFORMED as error:
        raise Unprocessable("The restored instructions or tools cannot be read.") from error


async def _check_prefix(replica: Replica, old: Context, ordinal: int, meta: ContextMeta) -> None:
    """Raise `Unprocessable` unless the history that was loaded under `ordinal`, and whose record is
    `meta`, begins with that of `old`. Erased text and open messages may differ."""
    error = Unprocessable("Its history in the archive does not go on from that of the backup.")
    if meta.created_at_ms != old.meta.created_at_ms or meta.last_seq < old.meta.last_seq:
        raise error
    erasures, sealed_seq = (*old.meta.history.erasures, *meta.history.erasures), old.meta.sealed_seq
    for first in range(1, sealed_seq + 1, COMPARED_MESSAGES):
        seqs = [(first, min(sealed_seq, first + COMPARED_MESSAGES - 1))]
        before, after = (
            [redacted(StoredMessage(*row), erasures).body for row in rows]
            for rows in (replica.store.messages(each, seqs) for each in (old.ordinal, ordinal))
        )
        if before != after:
            raise error
        await next_slice()


def _unpacked_size(part: LoadPart) -> int:
    """Return how much memory the messages in `part` need once decompressed, in bytes. Returns 0 if
    they are corrupt, since a later check rejects them."""
    try:
        return sum(unpacked_bytes(packed) for batch in part.batches for packed in batch.messages)
    except zstandard.ZstdError:
        return 0


def _check_messages(batch: RowBatch, start: int) -> None:
    for seq, packed in enumerate(
        batch.messages[start : start + STEP_MESSAGES], batch.first_seq + start
    ):
        read_message(seq, *unpack(packed))


def _require(holds: bool, problem: str) -> None:
    if not holds:
        raise ValueError(problem)
