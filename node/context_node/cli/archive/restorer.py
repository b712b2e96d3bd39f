"""Implements `contextstore archive restore`, which loads the Postgres archive into an empty
cluster.

The stored policies are restored first, and then the contexts, several at a time. For each context,
the messages are uploaded in batches to limit memory use, and its settings and window come last. The
cluster validates everything that it receives.

A context that fails does not stop the others, and a restore is safe to repeat.
"""

import os
from collections.abc import AsyncIterator, Awaitable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from hashlib import blake2b

import msgspec

from context_node.cli.archive.verifier import Comparison, compare_messages
from context_node.cli.remote.client import REQUEST_ERRORS, context_path, find_context, reason
from context_node.cli.remote.concurrency import for_each, in_order
from context_node.cli.remote.progress import ProgressBar
from context_node.jobs.archive.reader import ArchivedContextRow, ArchiveReader
from context_node.jobs.backup.copies import ContextCopy, chunks
from context_node.jobs.backup.erasures import KnownErasures
from context_node.jobs.backup.row_checks import MALFORMED
from context_node.server.exits import CannotStart, WorkFailed
from context_node.state.shard.context import (
    ContextMeta,
    CopiedMessage,
    WindowRecord,
    read_record,
    read_unsealed,
)
from context_node.state.shard.loads import Completion, LoadPart, RowBatch
from context_windows.window.items import timestamp
from contextstore import AsyncStore

PART_BYTES = 512 * 1024
PROBLEMS_SHOWN_MAX = 50
MSGPACK = "application/msgpack"
_REPAIR = "Restore its rows from a backup, and run this again with --resume."
_pack = msgspec.msgpack.Encoder().encode


@dataclass(slots=True)
class RestoreReport:
    """Counts what a restore has done, for the summary that the command prints."""

    contexts: int = 0
    present: int = 0
    """Number of contexts that an earlier, interrupted run had already restored."""
    messages: int = 0
    """Number of messages that this run of the restore has uploaded to the cluster."""
    size_bytes: int = 0
    older: int = 0
    """Number of archived contexts that were not restored, because they were permanently deleted and
    a newer context has reused their id."""
    cut: int = 0
    """Number of contexts that were restored without their newest messages, because those had not
    reached the archive."""
    policies: int = 0
    erased: dict[str, list[int]] = field(default_factory=dict)
    """The seqs of the messages that the restore kept erased although the archive still had their
    content, by context id. `[0]` means that the whole context was left out."""
    failed: set[str] = field(default_factory=set)
    """The ids of the contexts that could not be restored, or that differ from the archive
    afterwards."""


class VerifiedTotals:
    """Running totals for the check that follows a restore: how many contexts, messages and bytes
    match the archive, and one hash over them all. Add contexts in id order, so that the hash is
    reproducible."""

    def __init__(self) -> None:
        self.contexts = self.messages = self.size_bytes = 0
        self.digest = blake2b(digest_size=32)

    def add(self, context_id: str, compared: Comparison) -> None:
        self.contexts += 1
        self.messages += compared.messages
        self.size_bytes += compared.size_bytes
        self.digest.update(context_id.encode() + b"\0" + compared.digest)


class ContextFailed(Exception):
    """A context could not be restored. The message has the reason."""


@dataclass(frozen=True, slots=True)
class Restorable:
    """An archived context that is ready to be restored. `last_seq` is the seq of the newest message
    that can be recovered."""

    row: ArchivedContextRow
    meta: ContextMeta
    window: WindowRecord
    last_seq: int
    unsealed: Mapping[int, CopiedMessage]
    """The unfinished end of an archived chat, by seq: an answer that was still streaming, and all
    messages after it. Postgres keeps these in the context's own row, because the messages table
    holds only final messages."""
    preamble: bytes = b""
    """The context's own instructions and tool definitions, serialized as the nodes store them."""


async def _restorable(archive: ArchiveReader, row: ArchivedContextRow) -> Restorable:
    """Load an archived context's settings and window, and find the last message that can be
    restored. Raises `ContextFailed` if its data is damaged, and `ArchiveError` if Postgres cannot
    be read."""
    record = await archive.record(row)
    if record is None:
        raise ContextFailed("Its row in the archive is damaged. Restore it from a backup.")
    try:
        (meta, window), unsealed = read_record(record), read_unsealed(record)
    except MALFORMED as error:
        raise ContextFailed(
            "Its record in the archive cannot be read; it may be of a newer version."
        ) from error
    preamble = await archive.preamble(row) if meta.rows.preamble_revision else b""
    if preamble is None:
        raise ContextFailed(
            "Its instructions and tools in the archive are damaged. Restore its row from a backup."
        )
    last_seq = row.archived_seq
    # An unfinished batch may have written messages beyond the recorded position.
    if meta.last_seq > last_seq:
        last_seq = await archive.last_contiguous_seq(row, meta.last_seq)
    # The messages in the record are usable only if no message before them is missing.
    if unsealed and last_seq >= meta.sealed_seq:
        rows = dict(enumerate(unsealed, meta.sealed_seq + 1))
        return Restorable(row, meta, window, meta.last_seq, rows, preamble)
    return Restorable(row, meta, window, last_seq, {}, preamble)


class Restorer:
    """Restores a Postgres archive into a cluster. Call `check_target`, `policies`, `run` and
    `verify`, in this order."""

    def __init__(
        self,
        client: AsyncStore,
        archive: ArchiveReader,
        progress: ProgressBar,
        *,
        concurrency: int,
        resume: bool,
        known: KnownErasures,
    ) -> None:
        self.report = RestoreReport()
        self._client, self._archive, self._progress = client, archive, progress
        self._concurrency, self._resume = concurrency, resume
        self._policies: set[str] = set()
        """The names of the policies found in the Postgres archive that is being restored."""
        self._done = 0
        self._known = known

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
        """Copy the archive's policies to the cluster, without overwriting policies of the same
        name. Raises `WorkFailed` if the request fails."""
        records = await self._archive.policies()
        body = _pack((f"archive/{self._archive.cluster_id}", records, False))
        try:
            found = await self._client.request(
                "PUT", "/v1/cluster/restore", body, content_type=MSGPACK
            )
        except REQUEST_ERRORS as error:
            raise WorkFailed(f"Named policies could not be restored: {reason(error)}") from error
        for name in found["kept_policies"]:
            self._progress.say(
                f"policy {name}: the cluster has a different policy with this name. It stays and"
                " now applies to the restored contexts"
            )
        self._policies = {record.name for record in records}
        self.report.policies = len(records) - len(found["kept_policies"])

    async def run(self) -> RestoreReport:
        """Restore all contexts from the Postgres archive into the cluster. Raises `ArchiveError` or
        `WorkFailed`."""
        async with aclosing(self._archive.contexts()) as rows:
            await for_each(self._newest(rows), self._context, self._concurrency)
        return self.report

    async def verify(self, progress: ProgressBar) -> VerifiedTotals:
        """Compare all restored histories with the archive. A context that differs counts as
        failed. Raises `ArchiveError`."""
        # Contexts in which the restore has erased data are meant to differ from the archive.
        totals, left_out = VerifiedTotals(), {*self.report.failed, *self.report.erased}

        async def count(row: ArchivedContextRow, compared: Awaitable[Comparison]) -> None:
            try:
                totals.add(row.id, await compared)
            except (ContextFailed, *REQUEST_ERRORS) as failure:
                self._failed(row.id, str(failure))
            progress.reached(
                totals.contexts,
                f"{totals.contexts:,} contexts, {totals.messages:,} messages,"
                f" {totals.size_bytes / 1e6:,.0f} MB",
            )

        async with aclosing(self._archive.contexts()) as rows:
            restored = (row async for row in self._newest(rows) if row.id not in left_out)
            await in_order(restored, self._compare, count, self._concurrency)
        return totals

    async def _compare(self, row: ArchivedContextRow) -> Comparison:
        """Compare a restored history with the archive. Raises `ContextFailed` if they differ."""
        context = await _restorable(self._archive, row)
        found = await compare_messages(
            self._client, self._archive, row.id, row.incarnation, context.last_seq, context.unsealed
        )
        if (
            unequal := found.missing.count
            + found.differing.count
            + found.patched.count
            + found.newer
        ):
            raise ContextFailed(
                f"Its history differs from the archive: {found.messages + found.newer:,} messages"
                f" in the cluster, {unequal:,} of them different or missing in the archive."
            )
        return found

    async def _newest(
        self, rows: AsyncIterator[ArchivedContextRow]
    ) -> AsyncIterator[ArchivedContextRow]:
        """Yield only the newest archived context for each id. An id occurs twice if a context was
        deleted and created again, and the deletion never reached the archive."""
        self.report.older, newest = 0, ""
        async for row in rows:
            if row.id == newest:
                self.report.older += 1
            else:
                newest = row.id
                yield row

    async def _context(self, row: ArchivedContextRow) -> None:
        try:
            await self._restore(await _restorable(self._archive, row))
        except (ContextFailed, *REQUEST_ERRORS) as failure:
            self._failed(row.id, reason(failure))

    def _failed(self, context_id: str, why: str) -> None:
        """Count a failed context and print the reason."""
        failed = self.report.failed
        failed.add(context_id)
        if len(failed) <= PROBLEMS_SHOWN_MAX:
            self._progress.say(f"{context_id}: {why}")
        elif len(failed) == PROBLEMS_SHOWN_MAX + 1:
            self._progress.say("further failed contexts are counted, but not shown")

    async def _restore(self, context: Restorable) -> None:
        row, last_seq = context.row, context.last_seq
        erasures = self._known.of(row.id, context.meta, self._archive.cluster_id)
        if erasures:
            self.report.erased[row.id] = erasures
        # The whole context was purged, so it must not come back.
        if erasures == [0]:
            self._count(last_seq, 0, 0)
            return
        if self._resume and (found := await find_context(self._client, row.id)) is not None:
            if found["created_at"] != timestamp(context.meta.began_at_ms):
                raise ContextFailed(
                    "A different context with this id exists and was not changed. Purge it to"
                    " restore the archived one."
                )
            self._count(last_seq, 0, 0)
            self.report.present += 1
            return
        copy, part = ContextCopy(), LoadPart(os.urandom(12).hex(), 1, [])
        try:
            async for batch in self._batches(context, copy):
                if part.batches:  # The last batch goes with the record.
                    await self._send(row.id, part, None)
                    part = LoadPart(part.name, part.number + 1, [])
                part.batches.append(batch)
            completion = await self._completion(context, copy, erasures)
        except MALFORMED as error:
            raise ContextFailed("It cannot be read; it may be of a newer version.") from error
        await self._send(row.id, part, completion)
        self.report.contexts += 1
        self.report.cut += completion.is_rebuilt

    async def _batches(self, context: Restorable, copy: ContextCopy) -> AsyncIterator[RowBatch]:
        """Yield a context's archived messages and files, in batches for upload to the cluster.

        `copy` converts the messages to the nodes' database rows. Raises `ContextFailed` if data is
        missing or damaged.
        """
        row = context.row
        if not context.last_seq:
            yield RowBatch()
        while copy.last_seq < context.last_seq:
            page = await self._page(context, copy.last_seq + 1)
            yield copy.messages(page)
            self._count(len(page), len(page), sum(len(message.body) for message in page))
            for file in copy.take_new_files():
                content = await self._archive.file(row.id, row.incarnation, file.digest)
                if content is None:
                    raise ContextFailed(
                        f"The file {file.digest.hex()} is missing or damaged in the archive."
                        f" {_REPAIR}"
                    )
                for start in range(0, len(content), PART_BYTES):
                    yield chunks(file.digest, start, content[start : start + PART_BYTES])
                self._count(0, 0, len(content))

    async def _page(self, context: Restorable, first: int) -> list[CopiedMessage]:
        """Read a page of a context's messages from the archive, starting at seq `first`.

        Raises `ContextFailed` if a message is missing or damaged, and `ArchiveError` if the read
        fails.
        """
        row, last = context.row, context.last_seq - len(context.unsealed)
        if first > last:
            return [context.unsealed[first]]
        page = await self._archive.messages(
            row.id, row.incarnation, first, last, bytes_max=PART_BYTES
        )
        if damaged := [seq for seq, message in page.items() if not message.body]:
            raise ContextFailed(f"Message {damaged[0]} is damaged in the archive. {_REPAIR}")
        # The page ends at its first gap, which the next call then reports.
        whole = [page[seq] for expected, seq in enumerate(page, first) if seq == expected]
        if not whole:
            raise ContextFailed(
                f"The archive lacks message {first}, although it had confirmed it. {_REPAIR}"
            )
        return whole

    async def _completion(
        self, context: Restorable, copy: ContextCopy, erasures: list[int]
    ) -> Completion:
        row, meta = context.row, context.meta
        patched = (
            await self._archive.patched(row.id, row.incarnation)
            if meta.rows.patched_revision
            else []
        )
        if patched is None:
            raise ContextFailed(
                "The patched metadata of a message is damaged in the archive. Restore its row from"
                " a backup, or delete the row."
            )
        if meta.config.policy.ref not in self._policies:
            meta.window.policy_generation = 0  # It matches no policy that was created since.
        end = copy.archived_end(row.id, meta, context.window, context.preamble)
        return Completion(end, tuple(patched), meta.last_seq > copy.last_seq, tuple(erasures))

    async def _send(self, context_id: str, part: LoadPart, completion: Completion | None) -> None:
        path = context_path(context_id) + "/restore"
        await self._client.request("POST", path, _pack((part, completion)), content_type=MSGPACK)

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
