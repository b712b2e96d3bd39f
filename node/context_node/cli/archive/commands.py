"""Defines the options, help and output of the commands of `contextstore archive`."""

import os
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import click
import msgspec

from context_node.cli.archive.reclaimer import (
    Report,
    find_changes,
    record_replacements,
    report_text,
)
from context_node.cli.archive.restorer import PROBLEMS_SHOWN_MAX, Restorer, RestoreReport
from context_node.cli.archive.verifier import FINDINGS_MAX, LATE, Verifier, VerifyReport
from context_node.cli.remote.client import REQUEST_ERRORS, connected, reason
from context_node.cli.remote.lineage import (
    Claim,
    find_source,
    finish_restore,
    read_origin,
    record_source,
)
from context_node.cli.remote.options import (
    claim_options,
    concurrency_option,
    interruptible,
    json_option,
    node_options,
    quiet_option,
    resumable,
)
from context_node.cli.remote.progress import ProgressBar
from context_node.jobs.archive import reclaims
from context_node.jobs.archive.connections import read_file
from context_node.jobs.archive.errors import ArchiveError
from context_node.jobs.archive.postgres import PostgresOptions
from context_node.jobs.archive.reader import ArchiveReader
from context_node.jobs.backup.destination import open_destination
from context_node.jobs.backup.erasures import KnownErasures, load_erasures
from context_node.jobs.backup.errors import BackupError
from context_node.server.exits import CannotStart, WorkFailed
from context_node.state.shard.lineage import Lineage
from contextstore import AccessDenied, AsyncStore

URI = "CONTEXTSTORE_ARCHIVE_POSTGRES"


@asynccontextmanager
async def open_archive(
    file: Path | None,
    schema: str,
    connections: int,
    advice: str = "",
    *,
    may_be_missing: bool = False,
) -> AsyncIterator[ArchiveReader]:
    """Connect to the Postgres archive for the duration of the block. The connection URI is read
    from `file`, or from the environment if `file` is None.

    Raises `CannotStart` if connecting fails, and `WorkFailed` if a later read fails. `advice` ends
    their messages.
    """
    try:
        uri = os.environ.get(URI, "").strip() if file is None else read_file(file)
    except ArchiveError as error:
        raise CannotStart(f"{error}.{advice}") from error
    if file is None and not uri:
        raise CannotStart(
            f"The URI of the archive is missing. Set --archive-postgres-file FILE or {URI}."
        )
    archive = ArchiveReader(PostgresOptions(uri, schema), connections)
    try:
        try:
            await archive.open(may_be_missing=may_be_missing)
        except ArchiveError as error:
            raise CannotStart(f"The archive cannot be read: {error}.{advice}") from error
        yield archive
    except ArchiveError as error:
        raise WorkFailed(f"Reading the archive failed: {error}.{advice}") from error
    finally:
        await archive.close()


def archive_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options `--archive-postgres-file` and `--archive-schema` to a command."""
    # There is no flag for the URI itself, because process lists would show its password.
    file = click.option(
        "--archive-postgres-file",
        type=click.Path(path_type=Path),
        metavar="FILE",
        help="File with the URI of the archive. Default: the URI in CONTEXTSTORE_ARCHIVE_POSTGRES.",
    )
    schema = click.option(
        "--archive-schema",
        envvar="CONTEXTSTORE_ARCHIVE_SCHEMA",
        default="contextstore",
        show_default=True,
        metavar="NAME",
        help="Schema of the archive.",
    )
    return file(schema(command))


no_erasures_option = click.option(
    "--no-erasures", is_flag=True, help="Also restore what was erased since, to undo a mistake."
)


@click.group("archive")
def archive_group() -> None:
    """Restore a cluster from its archive in Postgres, compare the two, or reclaim the archive.

    A node writes the archive if it runs with --archive-postgres-file. For backups in a folder or in
    object storage, see `contextstore backup`.
    """


@archive_group.command("restore", short_help="Restore a lost cluster from its archive.")
@archive_options
@node_options
@click.option(
    "--resume",
    is_flag=True,
    help="Continue an interrupted restore; the cluster may have contexts.",
)
@click.option(
    "--erasures-from",
    metavar="DESTINATION",
    help="Also repeat the erasures that this destination of backups has records of.",
)
@no_erasures_option
@claim_options
@click.option(
    "--no-verify", is_flag=True, help="Do not compare the restored histories with the archive."
)
@concurrency_option("contexts restored", default=8, most=64)
@quiet_option
@interruptible("Stopped. Run the same command with --resume to continue.")
async def restore_command(
    archive_postgres_file: Path | None,
    archive_schema: str,
    url: str,
    key: str | None,
    resume: bool,
    erasures_from: str | None,
    no_erasures: bool,
    replaces: str,
    site: str,
    no_verify: bool,
    concurrency: int,
    quiet: bool,
) -> None:
    """Restore a lost cluster from its archive: every context as it was last archived, byte for
    byte.

    Start a new, empty cluster. Pass the URL of any of its nodes and a key with scope admin. The
    command restores histories, windows, pins, summaries, message ids, metadata, versions, deleted
    contexts and named policies, but not idempotency keys. A context appears when it is complete.

    The result is a copy, which changes nothing in this archive. To recover a lost cluster and go on
    in its schema, name it with --replaces.

    After an interruption, run the same command with --resume. If the cluster already has a
    different context with the same id, that context stays unchanged and is listed. The other
    contexts are restored, and the exit code is 1.

    Examples:

    \b
        contextstore archive restore --archive-postgres-file uri --replaces 1f2e3d4c
        contextstore archive restore --url http://node:4000 --resume
    """
    started, claim = time.monotonic(), Claim(site, replaces)
    async with (
        open_archive(archive_postgres_file, archive_schema, concurrency + 1) as archive,
        connected(url, key) as client,
    ):
        rows = await archive.rows_at(None)
        totals = await archive.totals(first_shard=rows.first_shard)
        known = KnownErasures() if no_erasures else await _known_erasures(archive, erasures_from)
        with ProgressBar("restore", totals.messages, unit=" messages", quiet=quiet) as progress:
            restorer = Restorer(
                client, archive, rows, progress, concurrency=concurrency, resume=resume, known=known
            )
            is_empty = await restorer.check_target()
            with _lineage_errors():
                source = await find_source(
                    client, claim, archive=archive, undoes_erasures=no_erasures
                )
                # A run that goes on has its record, unless it only adds to a cluster in use.
                await record_source(client, source if is_empty else None)
            await restorer.policies()
            await restorer.usage()
            report = await restorer.run()
        _print_restored(report, time.monotonic() - started)
        if not no_verify:
            started = time.monotonic()
            with ProgressBar("verify", totals.contexts, unit=" contexts", quiet=quiet) as progress:
                sums = await restorer.verify(progress)
            click.echo(
                f"Verified {sums.contexts:,} contexts, {sums.messages:,} messages,"
                f" {sums.size_bytes:,} bytes in {time.monotonic() - started:.1f} s; blake2b of"
                f" everything: {sums.digest.hexdigest()}"
            )
        with _lineage_errors():
            await finish_restore(client, claim)
    if report.failed:
        click.echo("Not restored, or different from the archive:")
        for context_id in sorted(report.failed)[:PROBLEMS_SHOWN_MAX]:
            click.echo(f"  {context_id}")
        if len(report.failed) > PROBLEMS_SHOWN_MAX:
            click.echo(f"  … and {len(report.failed) - PROBLEMS_SHOWN_MAX:,} more")
        raise WorkFailed(
            f"{len(report.failed):,} contexts failed; see above. Retry them with the same command"
            " and --resume."
        )


@contextmanager
def _lineage_errors() -> Iterator[None]:
    try:
        yield
    except BackupError as error:
        raise CannotStart(str(error)) from None
    except REQUEST_ERRORS as error:
        raise WorkFailed(f"The source could not be recorded: {reason(error)}") from error


async def _known_erasures(archive: ArchiveReader, destination_url: str | None) -> KnownErasures:
    """Load the list of contexts and messages that have been erased, so that a restore does not
    bring them back. It comes from the archive, and also from the backups at `destination_url` if
    that is given."""
    known = KnownErasures()
    known.add(archive.cluster_id, await archive.erasures())
    if destination_url is not None:
        try:
            destination = open_destination(destination_url, os.environ)
            await load_erasures(destination, known, archive.cluster_id, [archive.cluster_id])
        except BackupError as error:
            raise CannotStart(str(error)) from None
    return known


def _print_restored(report: RestoreReport, seconds: float) -> None:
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
    # Seq 0 stands for a whole context.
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


@archive_group.command("verify")
@archive_options
@node_options
@click.option(
    "--context-prefix",
    "prefix",
    default="",
    metavar="TEXT",
    help="Compare only contexts whose id starts with this.",
)
@click.option(
    "--strict", is_flag=True, help="Count messages that are not archived yet as differences."
)
@concurrency_option("contexts compared", default=8, most=64)
@quiet_option
@interruptible()
async def verify_command(
    archive_postgres_file: Path | None,
    archive_schema: str,
    url: str,
    key: str | None,
    prefix: str,
    strict: bool,
    concurrency: int,
    quiet: bool,
) -> None:
    """Compare every message of a cluster with its archive. The command changes nothing, and is safe
    to run while the cluster is in use.

    Results:

    \b
        missing            messages that were archived are no longer in the archive
        differs            messages have different bytes
        left over          the archive has rows of contexts that the cluster does not have
        not archived yet   messages are still to be copied; a difference only with --strict
        unreadable         the cluster cannot return the history

    Old messages may have been removed from the nodes' disks, and exist only in the archive. For
    those, the command checks only that none is missing. The exit code is 0 if there are no
    differences, and 1 otherwise.

    Examples:

    \b
        contextstore archive verify --archive-postgres-file /etc/contextstore/archive-uri
        contextstore archive verify --url http://node:4000 --context-prefix user-42:
    """
    started = time.monotonic()
    async with (
        open_archive(archive_postgres_file, archive_schema, concurrency + 1) as archive,
        connected(url, key) as client,
    ):
        await _check_owner(client, archive)
        totals = await archive.totals(prefix, first_shard=archive.first_shard)
        with ProgressBar("verify", totals.contexts, unit=" contexts", quiet=quiet) as progress:
            verifier = Verifier(client, archive, progress, concurrency=concurrency)
            try:
                report = await verifier.run(prefix)
            except REQUEST_ERRORS as error:
                raise WorkFailed(f"Reading the cluster failed: {reason(error)}") from error
    _print_verified(report, time.monotonic() - started)
    if report.differences:
        raise WorkFailed(f"{report.differences:,} differences; see above.")
    if strict and report.kinds[LATE]:
        raise WorkFailed(f"{report.kinds[LATE]:,} contexts are not completely archived yet.")


async def _check_owner(client: AsyncStore, archive: ArchiveReader) -> None:
    """Raise `CannotStart` if the archive is another cluster's. All its rows would be reported as
    left over, although that cluster needs them."""
    try:
        origin = await read_origin(client)
    except AccessDenied:
        return  # The comparison itself needs only the scope `read`.
    if archive.cluster_id != origin.cluster_id:
        raise CannotStart(
            f"The archive belongs to cluster {archive.cluster_id}, not to this one, so nothing was"
            " compared. Check --url and --archive-schema, and see `contextstore cluster status`."
        )


def _print_verified(report: VerifyReport, seconds: float) -> None:
    if report.findings:
        wide = max(len(finding.kind) for finding in report.findings)
        long = min(60, max(len(finding.context_id) for finding in report.findings))
        for finding in sorted(report.findings, key=lambda one: (one.context_id, one.kind)):
            click.echo(f"{finding.kind:<{wide}}  {finding.context_id:<{long}}  {finding.what}")
        if report.kinds.total() > FINDINGS_MAX:
            click.echo(f"… and {report.kinds.total() - FINDINGS_MAX:,} more findings.")
    click.echo(
        f"Compared {report.contexts:,} contexts, {report.messages:,} messages,"
        f" {report.size_bytes:,} bytes in {seconds:.1f} s: {report.differences:,} differences,"
        f" {report.late_messages:,} messages not archived yet."
    )


@archive_group.command("reclaim", short_help="Get the archive back from a replacement.")
@archive_options
@node_options
@click.option("--dry-run", is_flag=True, help="Only say what the other cluster has changed.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@json_option("Print the report as JSON, with all ids.")
@resumable
async def reclaim_command(
    archive_postgres_file: Path | None,
    archive_schema: str,
    url: str,
    key: str | None,
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Get this cluster's archive back from the cluster that has replaced it. Needs a key with the
    scopes admin and read.

    The command first says what the other cluster has written and erased. Stop that cluster at least
    30 seconds before. Its rows stay in the archive, and this cluster keeps its history, except the
    trimmed messages that the other one has purged or erased.

    Examples:

    \b
        contextstore archive reclaim --archive-postgres-file uri --dry-run
        contextstore archive reclaim --archive-postgres-file uri --yes --json
    """
    async with (
        open_archive(archive_postgres_file, archive_schema, 1) as archive,
        connected(url, key) as client,
    ):
        try:
            origin = await read_origin(client)
            if origin.cluster_id not in archive.cluster_ids:
                raise CannotStart(
                    "This cluster has never owned the archive; check --archive-schema. A restored"
                    " cluster gets its original's archive with `contextstore cluster replace`."
                )
            lineage = origin.lineage or Lineage()
            others = reclaims.successors(archive.meta, origin.cluster_id)
            if archive.cluster_id == origin.cluster_id:
                if not dry_run:  # An earlier run may have been interrupted.
                    unrecorded = [one for one in others if one not in lineage.replaces]
                    await record_replacements(client, origin, unrecorded)
                text = "This cluster owns the archive; nothing was changed."
                return _print_reclaim(Report(replaced_by=[]), text, as_json=as_json)
            report = await find_changes(client, archive.options, origin, others)
            if dry_run:
                return _print_reclaim(report, report_text(report), as_json=as_json)
            _confirm_reclaim(report, yes=yes)
            now_ms = (await read_origin(client)).now_ms
            await reclaims.reclaim(archive.options, origin.cluster_id, lineage, now_ms)
            await record_replacements(client, origin, others)
        except REQUEST_ERRORS as error:
            raise WorkFailed(f"A request failed: {reason(error)} Run the command again.") from error
    report.is_reclaimed = True
    text = "The archive is this cluster's again. Its nodes go on with it within seconds."
    return _print_reclaim(report, text, as_json=as_json)


def _confirm_reclaim(report: Report, *, yes: bool) -> None:
    click.echo(report_text(report), err=True)
    if report.is_running:
        raise WorkFailed(
            f"Cluster {report.replaced_by[-1]} still runs. Stop it, wait for 30 seconds, and run"
            " the command again."
        )
    if yes:
        return
    if not sys.stdin.isatty():
        raise CannotStart("There is no terminal to confirm in. Add --yes.")
    click.confirm("Reclaim the archive?", abort=True, err=True)


def _print_reclaim(report: Report, text: str, *, as_json: bool) -> None:
    click.echo(msgspec.json.encode(report).decode() if as_json else text)
