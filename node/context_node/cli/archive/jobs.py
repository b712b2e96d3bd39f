"""Opens the archive for a command, and runs `restore` with its progress and summary."""

import asyncio
import os
import time
from collections import deque
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from hashlib import blake2b
from pathlib import Path

import click

from context_node.archive.connections import read_file
from context_node.archive.errors import ArchiveError
from context_node.archive.postgres import PostgresOptions
from context_node.archive.reader import ArchivedContextRow, ArchiveReader
from context_node.backup.destination import open_destination
from context_node.backup.erasures import KnownErasures, load_erasures
from context_node.backup.errors import BackupError
from context_node.cli.archive.comparison import HistoryDigest, digest_of_export, digest_of_rows
from context_node.cli.archive.restorer import ContextFailed, Restorer, RestoreReport, restorable
from context_node.cli.remote.client import REQUEST_ERRORS, connected
from context_node.cli.remote.progress import ProgressBar
from context_node.server.exits import CannotStart, WorkFailed
from contextstore import AsyncStore

FAILED_SHOWN_MAX = 50
URI = "CONTEXTSTORE_ARCHIVE_POSTGRES"


@asynccontextmanager
async def open_archive(
    file: Path | None, schema: str, connections: int
) -> AsyncIterator[ArchiveReader]:
    """Open the archive. Raises `CannotStart` if that fails, `WorkFailed` if a later read fails."""
    archive = ArchiveReader(PostgresOptions(archive_uri(file), schema), connections)
    try:
        try:
            await archive.open()
        except ArchiveError as error:
            raise CannotStart(f"The archive cannot be read: {error}.") from error
        try:
            yield archive
        except ArchiveError as error:
            raise WorkFailed(f"Reading the archive failed: {error}.") from error
    finally:
        await archive.close()


def archive_uri(file: Path | None) -> str:
    """The URI of the archive, from `file` or the environment. Raises `CannotStart` if there is
    none."""
    if file is None:
        given = os.environ.get(URI, "").strip()
        if not given:
            raise CannotStart(
                f"The URI of the archive is missing. Set --archive-postgres-file FILE or {URI}."
            )
        return given
    try:
        return read_file(file)
    except ArchiveError as error:
        raise CannotStart(f"{error}.") from error


async def run_restore(
    file: Path | None,
    schema: str,
    url: str,
    key: str | None,
    *,
    resume: bool,
    verify: bool,
    repeats_erasures: bool,
    erasures_from: str | None,
    concurrency: int,
    quiet: bool,
) -> None:
    """Restore a cluster and print the summary. Raises `WorkFailed` if a context failed or differs,
    `CannotStart` if the archive or the cluster is unavailable."""
    started = time.monotonic()
    async with (
        open_archive(file, schema, concurrency + 1) as archive,
        connected(url, key) as client,
    ):
        totals, known = await archive.totals(), KnownErasures()
        if repeats_erasures:
            known.add(archive.cluster_id, await archive.erasures())
            if erasures_from is not None:
                try:
                    destination = open_destination(erasures_from, os.environ)
                    await load_erasures(destination, known, [archive.cluster_id])
                except BackupError as error:
                    raise CannotStart(str(error)) from None
        with ProgressBar("restore", totals.messages, unit=" messages", quiet=quiet) as progress:
            restorer = Restorer(
                client, archive, progress, concurrency=concurrency, resume=resume, known=known
            )
            await restorer.check_target()
            await restorer.policies()
            report = await restorer.run()
        print_restored(report, time.monotonic() - started)
        if verify:
            started = time.monotonic()
            with ProgressBar("verify", totals.contexts, unit=" contexts", quiet=quiet) as progress:
                sums = await verify_restored(client, archive, progress, restorer, concurrency)
            click.echo(
                f"Verified {sums.contexts:,} contexts, {sums.messages:,} messages,"
                f" {sums.size_bytes:,} bytes in {time.monotonic() - started:.1f} s; blake2b of"
                f" everything: {sums.digest.hexdigest()}"
            )
    if report.failed:
        shown = sorted(report.failed)[:FAILED_SHOWN_MAX]
        click.echo(
            "\n".join(
                ["Not restored, or different from the archive:", *(f"  {one}" for one in shown)]
            )
        )
        if len(report.failed) > len(shown):
            click.echo(f"  … and {len(report.failed) - len(shown):,} more")
        raise WorkFailed(
            f"{len(report.failed):,} contexts failed; see above. Retry them with the same command"
            " and --resume."
        )


def print_restored(report: RestoreReport, seconds: float) -> None:
    rate = f" ({report.messages / seconds:,.0f} messages/s)" if report.messages and seconds else ""
    click.echo(
        f"Restored {report.contexts:,} contexts, {report.policies:,} policies: {report.messages:,}"
        f" messages, {report.size_bytes:,} bytes in {seconds:.1f} s{rate}."
    )
    if report.present:
        click.echo(f"{report.present:,} contexts already existed.")
    if report.cut:
        click.echo(
            f"{report.cut:,} contexts lack their newest messages, because these had not reached the"
            " archive. Their windows were rebuilt."
        )
    if seqs := [seq for some in report.erased.values() for seq in some]:
        click.echo(
            f"{seqs.count(0):,} contexts and {len(seqs) - seqs.count(0):,} messages stay erased,"
            " although the archive still had them."
        )
    if report.older:
        click.echo(
            f"{report.older:,} purged contexts were skipped, because newer contexts have the same"
            " ids."
        )


class VerifiedTotals:
    """The totals of a verification. The digest covers the id and history digest of each context,
    ordered by id."""

    def __init__(self) -> None:
        self.contexts = self.messages = self.size_bytes = 0
        self.digest = blake2b(digest_size=32)

    def add(self, context_id: str, one: HistoryDigest) -> None:
        self.contexts += 1
        self.messages += one.messages
        self.size_bytes += one.size_bytes
        self.digest.update(context_id.encode() + b"\0" + one.digest)


async def verify_restored(
    client: AsyncStore,
    archive: ArchiveReader,
    progress: ProgressBar,
    restorer: Restorer,
    concurrency: int,
) -> VerifiedTotals:
    """Compare the digests of all restored histories with the archive. A difference is counted as a
    failed context of `restorer`."""
    sums, report = VerifiedTotals(), restorer.report
    waiting: deque[tuple[str, asyncio.Task[HistoryDigest]]] = deque()

    async def settle() -> None:
        context_id, task = waiting.popleft()
        try:
            sums.add(context_id, await task)
        except (ContextFailed, *REQUEST_ERRORS) as failure:
            restorer.failed(context_id, str(failure))
        progress.reached(
            sums.contexts,
            f"{sums.contexts:,} contexts, {sums.messages:,} messages,"
            f" {sums.size_bytes / 1e6:,.0f} MB",
        )

    newest = ""
    try:
        async with aclosing(archive.contexts()) as rows:
            async for row in rows:
                is_equal = row.id not in report.failed and row.id not in report.erased
                if row.id != newest and is_equal:
                    waiting.append(
                        (row.id, asyncio.create_task(compare_digests(client, archive, row)))
                    )
                    if len(waiting) >= concurrency:
                        await settle()
                newest = row.id
            while waiting:
                await settle()
    finally:
        for _, task in waiting:
            task.cancel()
        await asyncio.gather(*(task for _, task in waiting), return_exceptions=True)
    return sums


async def compare_digests(
    client: AsyncStore, archive: ArchiveReader, row: ArchivedContextRow
) -> HistoryDigest:
    """Check that a history is the same in cluster and archive, and return its digest. Raises
    `ContextFailed` if not, or `ContextStoreError` or `ArchiveError`."""
    context = await restorable(archive, row)
    here, there = await asyncio.gather(
        digest_of_export(client, row.id),
        digest_of_rows(archive, row.id, row.incarnation, context.last_seq, context.opened),
        return_exceptions=True,
    )
    for one in (here, there):
        if isinstance(one, BaseException):
            raise one
    assert isinstance(here, HistoryDigest)
    assert isinstance(there, HistoryDigest)
    if here != there:
        raise ContextFailed(
            f"Its history differs from the archive: {here.messages:,} messages with digest"
            f" {here.digest.hex()[:16]} in the cluster, {there.messages:,} with"
            f" {there.digest.hex()[:16]} in the archive."
        )
    return here
