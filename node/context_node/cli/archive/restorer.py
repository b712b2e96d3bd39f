"""Implements `contextstore archive restore`, which loads the Postgres archive into an empty
cluster.

The stored policies are restored first, and then the contexts, several at a time.

A context that fails does not stop the others, and a restore is safe to repeat.
"""

from collections.abc import Awaitable
from contextlib import aclosing, closing
from dataclasses import dataclass, field
from hashlib import blake2b

import msgspec

from context_node.cli.archive.uploader import (
    MSGPACK,
    ContextFailed,
    Restorable,
    Uploader,
    newest,
    restorable,
)
from context_node.cli.archive.usage import add_archived, send_usage
from context_node.cli.archive.verifier import Comparison, compare_messages
from context_node.cli.remote.client import REQUEST_ERRORS, find_context, reason
from context_node.cli.remote.concurrency import for_each, in_order
from context_node.cli.remote.progress import ProgressBar
from context_node.jobs.archive.reader import ArchivedContextRow, ArchiveReader, OwnerRows
from context_node.jobs.backup.erasures import KnownErasures
from context_node.jobs.backup.usage_rows import RestoredUsage
from context_node.server.exits import CannotStart, WorkFailed
from context_node.state.shard.member_records import erase_member
from context_windows.window.items import timestamp
from contextstore import AsyncStore

PROBLEMS_SHOWN_MAX = 50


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


class Restorer:
    """Restores a Postgres archive into a cluster. Call `check_target`, `policies`, `usage`, `run`
    and `verify`, in this order."""

    def __init__(
        self,
        client: AsyncStore,
        archive: ArchiveReader,
        rows: OwnerRows,
        progress: ProgressBar,
        *,
        concurrency: int,
        resume: bool,
        known: KnownErasures,
    ) -> None:
        self.report = RestoreReport()
        self._client, self._archive, self._progress = client, archive, progress
        self._rows = rows
        self._concurrency, self._resume = concurrency, resume
        self._policies: set[str] = set()
        """The names of the policies found in the Postgres archive that is being restored."""
        self._done = 0
        self._known = known
        self._uploader = Uploader(client, archive, self._count, progress.say)

    async def check_target(self) -> bool:
        """Return whether the cluster is empty. If not, raise `CannotStart`, unless this resumes a
        restore."""
        page = await self._client.request("GET", "/v1/contexts?status=any&limit=1")
        if page["contexts"] and not self._resume:
            raise CannotStart(
                "The cluster is not empty. Start a restore with an empty cluster, or continue an"
                " interrupted one with --resume. It skips identical contexts; different ones stay"
                " unchanged and are listed."
            )
        return not page["contexts"]

    async def policies(self) -> None:
        """Copy the archive's policies to the cluster, without overwriting policies of the same
        name. Raises `WorkFailed` if the request fails."""
        records = await self._archive.policies(has_inherited=not self._rows.first_shard)
        body = msgspec.msgpack.encode((f"archive/{self._archive.cluster_id}", records, False))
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

    async def usage(self) -> None:
        """Copy the sums of accounts to the cluster. Raises `ArchiveError` or `WorkFailed`."""
        try:
            shards = (await self._client.request("GET", "/v1/cluster/backup"))["shards"]
            with closing(RestoredUsage(shards, self._known)) as usage:
                await add_archived(usage, self._archive, self._rows)
                # Apps may have used the cluster since an earlier run.
                await send_usage(self._client, usage, clears=not self._resume)
        except REQUEST_ERRORS as error:
            text = f"The usage of accounts could not be restored: {reason(error)}"
            raise WorkFailed(text) from error

    async def run(self) -> RestoreReport:
        """Restore all contexts from the Postgres archive into the cluster. Raises `ArchiveError` or
        `WorkFailed`."""
        async with aclosing(self._archive.contexts_of(self._rows)) as rows:
            await for_each(newest(rows, self._count_older), self._context, self._concurrency)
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

        async with aclosing(self._archive.contexts_of(self._rows)) as rows:
            restored = (row async for row in newest(rows) if row.id not in left_out)
            await in_order(restored, self._compare, count, self._concurrency)
        return totals

    async def _compare(self, row: ArchivedContextRow) -> Comparison:
        """Compare a restored history with the archive. Raises `ContextFailed` if they differ."""
        context = await restorable(self._archive, row)
        upto = context.last_seq if context.final_seq is None else context.final_seq
        found = await compare_messages(
            self._client, self._archive, row.id, row.incarnation, upto, context.unsealed
        )
        unequal = found.missing.count + found.differing.count + found.patched.count
        if context.final_seq is None:
            unequal += found.newer
        else:
            unequal += max(0, context.last_seq - upto - found.newer)
        if unequal:
            raise ContextFailed(
                f"Its history differs from the archive: {found.messages + found.newer:,} messages"
                f" in the cluster, {unequal:,} of them different or missing in the archive."
            )
        return found

    def _count_older(self) -> None:
        self.report.older += 1

    async def _context(self, row: ArchivedContextRow) -> None:
        try:
            await self._restore(await restorable(self._archive, row))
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
        members = self._known.members_of(row.id, context.meta, self._archive.cluster_id)
        if erasures or members:
            self.report.erased[row.id] = erasures
        for user in members:
            erase_member(context.meta, user)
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
        is_cut = await self._uploader.upload(context, erasures, self._policies)
        self.report.contexts += 1
        self.report.cut += is_cut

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
