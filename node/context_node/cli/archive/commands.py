"""The commands `restore` and `verify-archive` with their options and help."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from context_node.cli.archive.jobs import open_archive, run_restore
from context_node.cli.archive.verifier import FINDINGS_MAX, LATE, Verifier, VerifyReport
from context_node.cli.remote.client import REQUEST_ERRORS, connected, reason
from context_node.cli.remote.options import (
    concurrency_option,
    interruptible,
    node_options,
    quiet_option,
)
from context_node.cli.remote.progress import ProgressBar
from context_node.server.exits import WorkFailed


def archive_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options for the archive to a command. The URI has no flag, because process lists show
    flags."""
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


@click.command("restore")
@click.option(
    "--from-postgres",
    is_flag=True,
    required=True,
    help="Restore from the archive in Postgres. For backups, see `contextstore backup`.",
)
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
@click.option(
    "--no-verify", is_flag=True, help="Do not compare the restored histories with the archive."
)
@concurrency_option("contexts restored", default=8, most=64)
@quiet_option
@interruptible("Stopped. Run the same command with --resume to continue.")
async def restore_command(
    from_postgres: bool,
    archive_postgres_file: Path | None,
    archive_schema: str,
    url: str,
    key: str | None,
    resume: bool,
    erasures_from: str | None,
    no_erasures: bool,
    no_verify: bool,
    concurrency: int,
    quiet: bool,
) -> None:
    """Restore a lost cluster from its archive: every context as it was last archived, byte for
    byte.

    Start a new, empty cluster. Pass the URL of any of its nodes and a key with scope admin. The
    command restores histories, windows, pins, summaries, message ids, metadata, versions, deleted
    contexts and named policies, but not idempotency keys. A context appears when it is complete.

    The new cluster needs its own archive schema. Set another --archive-schema on its nodes, or
    first rename the old schema (ALTER SCHEMA contextstore RENAME TO before).

    After an interruption, run the same command with --resume. If the cluster already has a
    different context with the same id, that context stays unchanged and is listed. The other
    contexts are restored, and the exit code is 1.

    Examples:

    \b
        contextstore restore --from-postgres --archive-postgres-file uri --archive-schema before
        contextstore restore --from-postgres --url http://node:4000 --resume
    """
    await run_restore(
        archive_postgres_file,
        archive_schema,
        url,
        key,
        resume=resume,
        verify=not no_verify,
        repeats_erasures=not no_erasures,
        erasures_from=erasures_from,
        concurrency=concurrency,
        quiet=quiet,
    )


@click.command("verify-archive")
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
    """Compare every message of a cluster with its archive. The command changes nothing, and both
    can be in use.

    Results:

    \b
        missing            confirmed messages are not in the archive
        differs            messages have different bytes
        left over          the archive has rows of contexts that the cluster does not have
        not archived yet   messages are still to be copied; a difference only with --strict
        unreadable         the cluster cannot return the history

    Messages that were trimmed from the nodes exist only in the archive. For them the command checks
    only that none is missing. The exit code is 0 if there are no differences, else 1.

    Examples:

    \b
        contextstore verify-archive --archive-postgres-file /etc/contextstore/archive-uri
        contextstore verify-archive --url http://node:4000 --context-prefix user-42:
    """
    started = time.monotonic()
    async with (
        open_archive(archive_postgres_file, archive_schema, concurrency + 1) as archive,
        connected(url, key) as client,
    ):
        totals = await archive.totals(prefix)
        with ProgressBar("verify", totals.contexts, unit=" contexts", quiet=quiet) as progress:
            try:
                report = await Verifier(client, archive, progress, concurrency=concurrency).run(
                    prefix
                )
            except REQUEST_ERRORS as error:
                raise WorkFailed(f"Reading the cluster failed: {reason(error)}") from error
    print_verified(report, time.monotonic() - started)
    if report.differences:
        raise WorkFailed(f"{report.differences:,} differences; see above.")
    if strict and report.kinds[LATE]:
        raise WorkFailed(f"{report.kinds[LATE]:,} contexts are not completely archived yet.")


def print_verified(report: VerifyReport, seconds: float) -> None:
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
