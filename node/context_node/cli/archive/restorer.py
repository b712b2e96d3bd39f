"""`contextstore restore`: restores the contexts of an archive into an empty cluster.

A restore is safe to repeat. It restores named policies first, then the missing messages of each
context in order, and the record of the context last. Repeated parts have no effect. The cluster
validates all data.

At most `concurrency` contexts are in progress, each with two parts in memory. A failed context does
not stop the others.
"""

import asyncio
import os
from collections.abc import Iterable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote

import msgspec

from context_node.archive.reader import ArchivedContextRow, ArchiveReader, MessageRow
from context_node.backup.erasures import KnownErasures
from context_node.cli.remote.client import REQUEST_ERRORS, context_path, find_context
from context_node.cli.remote.progress import ProgressBar
from context_node.contexts.api.requests import Restore, RestoredMessage, RestoreEnd
from context_node.contexts.apply.evicted_units import UNIT_REACH
from context_node.contexts.apply.restore_checks import MALFORMED
from context_node.contexts.shard.commands import PolicyRecord
from context_node.contexts.shard.context import (
    ContextMeta,
    read_meta,
    read_open_message,
    read_record,
)
from context_node.contexts.shard.file_state import split_chunks
from context_node.contexts.window.extents import held_ranges
from context_node.contexts.window.items import info_decoder
from context_node.server.exits import CannotStart, WorkFailed
from contextstore import AsyncStore, NotFound

PART_BYTES = 512 * 1024
REBUILT_FROM_MAX = 10_000
"""Maximum number of messages from which a window is rebuilt; a window cannot have more."""

PROBLEMS_SHOWN_MAX = 50
MSGPACK = "application/msgpack"
_pack = msgspec.msgpack.Encoder().encode


@dataclass(slots=True)
class RestoreReport:
    """The results of a run."""

    contexts: int = 0
    present: int = 0
    """Contexts that were already complete."""
    messages: int = 0
    """Messages sent by this run."""
    size_bytes: int = 0
    older: int = 0
    """Purged contexts that were skipped, because a newer context has the same id."""
    cut: int = 0
    """Contexts whose newest messages had not reached the archive."""
    policies: int = 0
    erased: dict[str, list[int]] = field(default_factory=dict)
    """By context: the messages that were erased again; [0] if it was purged, and so left out."""
    failed: set[str] = field(default_factory=set)
    """The ids of failed contexts."""


class ContextFailed(Exception):
    """A context could not be restored. The message has the reason."""


@dataclass(frozen=True, slots=True)
class Restorable:
    """A context of the archive that can be restored up to message `last_seq`."""

    row: ArchivedContextRow
    record: bytes
    meta: ContextMeta
    last_seq: int
    opened: MessageRow | None
    """The last message, if it was open. It is in no row of its own."""
    preamble: bytes = b""
    """Its own instructions and tools, as stored."""


async def restorable(archive: ArchiveReader, row: ArchivedContextRow) -> Restorable:
    """Determine how much of a context can be restored. Raises `ArchiveError` or `ContextFailed`."""
    record = await archive.record(row)
    if record is None:
        raise ContextFailed("Its row in the archive is damaged. Restore it from a backup.")
    try:
        meta, opened = read_meta(record), read_open_message(record)
    except MALFORMED as error:
        raise ContextFailed(
            "Its record in the archive cannot be read; it may be of a newer version."
        ) from error
    preamble = await archive.preamble(row) if meta.preamble_revision else b""
    if preamble is None:
        raise ContextFailed(
            "Its instructions and tools in the archive are damaged. Restore its row from a backup."
        )
    last_seq = row.archived_seq
    if meta.last_seq > last_seq:
        last_seq = await archive.whole_upto(row, meta.last_seq)
    if opened is not None and meta.last_seq == last_seq + 1:
        newest = MessageRow(meta.last_seq, opened.body, opened.info, opened.id_row)
        return Restorable(row, record, meta, meta.last_seq, newest, preamble)
    return Restorable(row, record, meta, last_seq, None, preamble)


class SeqSet:
    """A set of seqs, as ascending ranges that are not adjacent."""

    def __init__(self, ranges: Sequence[tuple[int, int]]) -> None:
        self.ranges = ranges
        self._position = 0

    def __contains__(self, seq: int) -> bool:
        """Fast for ascending seqs."""
        ranges, position = self.ranges, self._position
        if position and ranges[position - 1][1] >= seq:
            position = 0
        while position < len(ranges) and ranges[position][1] < seq:
            position += 1
        self._position = position
        return position < len(ranges) and ranges[position][0] <= seq


def window_seqs(
    record: bytes, last_seq: int, newest: Iterable[tuple[int, int]]
) -> tuple[SeqSet, int]:
    """The messages up to `last_seq` that the restored window contains, and the seq from which the
    cluster must rebuild the window (0: no rebuild).

    `newest` yields (seq, tokens) of the messages up to `last_seq`, newest first. It is used only if
    the record is newer than `last_seq`. It is read until the budget is full and the tool call of
    the newest result must be included. Raises one of `restore_checks.MALFORMED` for an invalid
    record.
    """
    meta, window = read_record(record)
    ranges = [
        (first, min(last, last_seq))
        for first, last in held_ranges(window.extents)
        if first <= last_seq
    ]
    if meta.last_seq <= last_seq:
        return SeqSet(ranges), 0
    rebuild_from, spent, count, branch = last_seq + 1, 0, 0, meta.branch
    for seq, tokens in newest:
        if spent > meta.config.token_budget and count >= UNIT_REACH:
            break
        rebuild_from = seq
        if seq in branch:
            spent, count = spent + tokens, count + 1
    kept = [(first, min(last, rebuild_from - 1)) for first, last in ranges if first < rebuild_from]
    return (
        SeqSet([*kept, (rebuild_from, last_seq)] if rebuild_from <= last_seq else kept),
        rebuild_from,
    )


class Restorer:
    """One run of a restore. Call `check_target`, `policies` and `run`, in this order."""

    def __init__(
        self,
        client: AsyncStore,
        archive: ArchiveReader,
        progress: ProgressBar,
        *,
        concurrency: int = 8,
        resume: bool = False,
        known: KnownErasures | None = None,
    ) -> None:
        self.report = RestoreReport()
        self._client, self._archive, self._progress = client, archive, progress
        self._concurrency, self._resume = concurrency, resume
        self._generations: dict[str, int] = {}
        """The archive's generation of each named policy that exists in the cluster; 0 if the
        cluster's policy is different."""
        self._done = 0
        self._known = known or KnownErasures()

    async def check_target(self) -> None:
        """Raise `CannotStart` if the cluster is not empty, unless this resumes a restore."""
        page = await self._client.request("GET", "/v1/contexts?status=any&limit=1")
        if page["contexts"] and not self._resume:
            raise CannotStart(
                "The cluster is not empty. Start a restore with an empty cluster, or continue an"
                " interrupted one with --resume. It skips identical contexts; different ones stay"
                " unchanged and are listed."
            )

    async def policies(self) -> None:
        """Restore the named policies, oldest first. Existing policies of the cluster stay
        unchanged. Raises `WorkFailed`."""
        records = sorted(
            await self._archive.policies(), key=lambda record: (record.created_at_ms, record.name)
        )
        try:
            for record in records:
                await self._policy(record)
        except REQUEST_ERRORS as error:
            raise WorkFailed(f"Named policies could not be restored: {error}") from error
        listed = await self._client.request("GET", "/v1/policies")
        for policy in listed["policies"]:
            self._generations.setdefault(policy["name"], 0)

    async def _policy(self, record: PolicyRecord) -> None:
        path = f"/v1/policies/{quote(record.name, safe='')}"
        wanted = {
            "strategy": record.strategy,
            "config": msgspec.json.decode(record.config),
            "token_budget": record.token_budget,
            "trigger_ratio": record.trigger_ratio,
            "target_ratio": record.target_ratio,
            "tokenizer": record.tokenizer,
            "default": record.default,
            "retention": record.retention or None,
            "recall": record.recall
            and {
                name: at
                for name, at in msgspec.to_builtins(record.recall).items()
                if at is not None
            },
            "instructions": msgspec.json.decode(record.preamble.instructions or b"null"),
            "tools": msgspec.json.decode(record.preamble.tools or b"null"),
        }
        try:
            present: dict[str, Any] = await self._client.request("GET", path)
        except NotFound:
            await self._client.request("PUT", path, wanted)
            self.report.policies += 1
            if record.deleted:
                # Create it first, because contexts may still use the deleted policy.
                await self._client.request("DELETE", path)
        else:
            if {name: present.get(name) for name in wanted} != wanted:
                self._progress.say(
                    f"policy {record.name}: the cluster has a different policy with this name. It"
                    " stays and now applies to the restored contexts"
                )
                self._generations[record.name] = 0
                return
        self._generations[record.name] = record.generation

    async def run(self) -> RestoreReport:
        """Restore all contexts. Raises `ArchiveError` or `WorkFailed`."""
        free = asyncio.Semaphore(self._concurrency)
        newest = ""
        try:
            async with asyncio.TaskGroup() as tasks, aclosing(self._archive.contexts()) as rows:
                async for row in rows:
                    if row.id == newest:
                        # An older context with this id was purged, but the purge had not reached
                        # the archive.
                        self.report.older += 1
                        continue
                    newest = row.id
                    await free.acquire()
                    tasks.create_task(self._context(row, free))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        return self.report

    async def _context(self, row: ArchivedContextRow, free: asyncio.Semaphore) -> None:
        try:
            await self._restore(await restorable(self._archive, row))
        except (ContextFailed, *REQUEST_ERRORS) as failure:
            self.failed(row.id, str(failure))
        finally:
            free.release()

    def failed(self, context_id: str, reason: str) -> None:
        """Count a failed context and print the reason."""
        failed = self.report.failed
        failed.add(context_id)
        if len(failed) <= PROBLEMS_SHOWN_MAX:
            self._progress.say(f"{context_id}: {reason}")
        elif len(failed) == PROBLEMS_SHOWN_MAX + 1:
            self._progress.say("further failed contexts are counted, but not shown")

    async def _restore(self, context: Restorable) -> None:
        row, last_seq = context.row, context.last_seq
        erasures = self._known.of(row.id, context.meta, self._archive.cluster_id)
        if erasures:
            self.report.erased[row.id] = erasures
        if erasures == [0]:
            self._count(last_seq, 0, 0)
            return
        held, end = await self._end(context)
        first, is_present = await self._begin(context)
        if is_present:
            self._count(first - 1, 0, 0)
            if not erasures:  # They have changed the context, so it cannot be compared.
                await self._send(row.id, Restore(self._source(row), first, (), end))
            self.report.present += 1
            return
        self._count(first - 1, 0, 0)
        sent_files: set[bytes] = set()
        page = await self._page(context, first)
        while True:
            following = first + len(page)
            is_last = following > last_seq
            reading = None if is_last else asyncio.create_task(self._page(context, following))
            try:
                messages = tuple([_restored(message, held) for message in page])
                upload = await self._send_files(row, messages, sent_files)
                await self._send(
                    row.id,
                    Restore(
                        self._source(row),
                        first,
                        messages,
                        end if is_last else None,
                        upload,
                        erasures=tuple(erasures),
                    ),
                )
                self._count(len(page), len(page), sum(len(message.raw) for message in page))
                if reading is None:
                    break
                first, page = following, await reading
            finally:
                if reading is not None:
                    reading.cancel()
        self.report.contexts += 1
        self.report.cut += context.meta.last_seq > last_seq

    async def _end(self, context: Restorable) -> tuple[SeqSet, RestoreEnd]:
        row, last_seq, meta = context.row, context.last_seq, context.meta
        ref = meta.config.policy.ref
        if ref is not None and ref not in self._generations:
            raise ContextFailed(
                f"It uses the policy {ref!r}, which the archive does not have. Create the policy,"
                " then retry with --resume."
            )
        costs = (
            await self._archive.newest_costs(row, last_seq, REBUILT_FROM_MAX)
            if meta.last_seq > last_seq
            else []
        )
        try:
            held, rebuild_from = window_seqs(context.record, last_seq, costs)
        except MALFORMED as error:
            raise ContextFailed(
                "Its record in the archive cannot be read; it may be of a newer version."
            ) from error
        is_current = ref is None or self._generations[ref] == meta.policy_generation
        patched = (
            await self._archive.patched(row.id, row.incarnation) if meta.patched_revision else []
        )
        if patched is None:
            raise ContextFailed(
                "The patched metadata of a message is damaged in the archive. Restore its row from"
                " a backup, or delete the row."
            )
        return held, RestoreEnd(
            context.record,
            last_seq,
            rebuild_from,
            is_current,
            context.preamble,
            patched=tuple(patched),
        )

    async def _begin(self, context: Restorable) -> tuple[int, bool]:
        """The first message to send, and whether the context is already complete."""
        if not self._resume:
            return 1, False
        found = await find_context(self._client, context.row.id)
        if found is None:
            return 1, False
        if found["status"] == "restoring":
            return int(found["last_seq"]) + 1, False
        return context.last_seq + 1, True

    async def _page(self, context: Restorable, first: int) -> list[MessageRow]:
        """The messages from `first` up to the next missing one. Raises `ContextFailed` if `first`
        itself is missing or a message is damaged, or `ArchiveError`."""
        row, last = context.row, context.last_seq
        if first > last:
            return []
        if context.opened is not None and first == last:
            return [context.opened]
        page = await self._archive.messages(
            row.id, row.incarnation, first, last, bytes_max=PART_BYTES
        )
        if damaged := [message.seq for message in page if message.is_damaged]:
            raise ContextFailed(
                f"Message {damaged[0]} is damaged in the archive, so the context stays restoring."
                " Restore the row from a backup, and run this again with --resume."
            )
        whole = [message for seq, message in enumerate(page, first) if message.seq == seq]
        if not whole:
            raise ContextFailed(
                f"The archive lacks message {first}, although it had confirmed it. The context is"
                " incomplete and stays restoring."
            )
        return whole

    async def _send_files(
        self, row: ArchivedContextRow, messages: Sequence[RestoredMessage], sent: set[bytes]
    ) -> bytes:
        """Upload those files of the messages that are not `sent`, and add them there. Returns the
        name of the upload; empty without one. Raises `ContextFailed`."""
        try:
            digests = {
                file.digest for one in messages for file in info_decoder.decode(one.info).files
            }
        except MALFORMED as error:
            raise ContextFailed(
                "A message cannot be read; it may be of a newer version."
            ) from error
        upload = os.urandom(12) if digests - sent else b""
        for digest in digests - sent:
            content = await self._archive.file(row.id, row.incarnation, digest)
            if content is None:
                raise ContextFailed(
                    f"The file {digest.hex()} is missing or damaged in the archive, so the context"
                    " is incomplete. Restore its rows from a backup, and run this again with"
                    " --resume."
                )
            for start in range(0, len(content), PART_BYTES):
                found = split_chunks(digest, start, content[start : start + PART_BYTES])
                chunks = tuple((digest, len(content), number, data) for _, number, data in found)
                await self._send(row.id, Restore("", 1, upload=upload, chunks=chunks))
            self._count(0, 0, len(content))
        sent |= digests
        return upload

    async def _send(self, context_id: str, part: Restore) -> None:
        await self._client.request(
            "POST", context_path(context_id) + "/restore", _pack(part), content_type=MSGPACK
        )

    def _source(self, row: ArchivedContextRow) -> str:
        return f"{self._archive.cluster_id}:{row.incarnation}"

    def _count(self, done: int, messages: int, size: int) -> None:
        report = self.report
        report.messages += messages
        report.size_bytes += size
        self._done += done
        failed = f", {len(report.failed):,} failed" if report.failed else ""
        self._progress.reached(
            self._done,
            f"{report.contexts + report.present:,} contexts, {report.size_bytes / 1e6:,.0f}"
            f" MB{failed}",
        )


def _restored(message: MessageRow, held: SeqSet) -> RestoredMessage:
    # The archive stores the message's id in the message, and the data for retries separately.
    row = message.id_row
    named = None
    if row is not None:
        try:
            name = _decode_name(message.raw).id
        except MALFORMED as error:
            raise ContextFailed(f"Message {message.seq} in the archive is damaged.") from error
        named = (name, row.version, row.estimate, row.digest)
    return RestoredMessage(message.raw, message.info, named, message.seq in held)


class _Named(msgspec.Struct):
    id: str


_decode_name = msgspec.json.Decoder(_Named).decode
