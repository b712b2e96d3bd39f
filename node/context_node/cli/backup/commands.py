"""The commands of `contextstore backup`: their options, help, results and exit codes."""

import atexit
import os
import re
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import click
import msgspec

from context_node.base.durations import AGE_UNIT, AGE_UNITS, parse_duration_s
from context_node.cli.archive.commands import URI, archive_options, no_erasures_option, open_archive
from context_node.cli.backup.creation import (
    BackupRequest,
    NodeSource,
    node_errors,
    save_erasures_of_directories,
)
from context_node.cli.backup.extension import CONTEXTS_AT_ONCE
from context_node.cli.backup.restore_results import describe_restore
from context_node.cli.backup.restorer import Restore, cancel_restore, restore_cluster
from context_node.cli.backup.sources import RestoreRequest
from context_node.cli.cluster.text import table
from context_node.cli.remote.client import open_client
from context_node.cli.remote.lineage import Claim, finish_restore
from context_node.cli.remote.options import (
    claim_options,
    interruptible,
    json_option,
    node_options,
    quiet_option,
    resumable,
    site_option,
)
from context_node.cli.remote.progress import ProgressBar
from context_node.control.health.cluster_view import bytes_text
from context_node.jobs.backup.catalog import (
    Entry,
    check_backup,
    clusters_text,
    find_backup,
    list_entries,
    newest_of_clusters,
    survey,
)
from context_node.jobs.backup.clusters import NotOwnDestination
from context_node.jobs.backup.destination import open_destination
from context_node.jobs.backup.erasures import save_erasures
from context_node.jobs.backup.errors import BackupFailed, BackupRefused
from context_node.jobs.backup.format import Manifest
from context_node.jobs.backup.pruning import Retention, prune
from context_node.server.exits import CannotStart, WorkFailed
from context_windows.window.items import timestamp

PARTIAL = 3
"""The exit code for a backup that had to leave out corrupt files, and for a restore that could not
take some contexts from the archive."""

WITHOUT_ARCHIVE = " To restore only the backup, add --without-archive."

OTHERS_NAMED_MAX = 5

EPOCH = datetime.fromtimestamp(0, UTC)

COLUMNS = ("NAME", "STATE", "STARTED", "CLUSTER", "CONTEXTS", "MESSAGES", "SIZE", "SENT")

destination_argument = click.argument("destination_url", metavar="DESTINATION")
directories_option = click.option(
    "--from-data-dir",
    "directories",
    multiple=True,
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="DIR",
    help="Read this directory of a stopped node, not a cluster. Give it for each surviving node.",
)


def duration_s(_context: click.Context, _option: click.Parameter, text: str | None) -> int | None:
    """Parse a duration such as `30d` or `1h30min`."""
    if text is None:
        return None
    if not re.fullmatch(f"([0-9]+{AGE_UNIT})+", text):
        raise click.BadParameter(f"use {AGE_UNITS}.")
    return parse_duration_s(text)


def time_ms(_context: click.Context, _option: click.Parameter, text: str | None) -> int | None:
    """Parse an RFC 3339 time into Unix milliseconds."""
    if text is None:
        return None
    try:
        moment = msgspec.convert(text, datetime)
    except msgspec.ValidationError:
        raise click.BadParameter("use RFC 3339, such as 2026-05-03T14:36:00Z.") from None
    if moment.tzinfo is None:
        raise click.BadParameter("it is ambiguous without a time zone. Add Z, or one like +02:00.")
    if moment < EPOCH:
        raise click.BadParameter("it is before 1970.")
    return (moment - EPOCH) // timedelta(milliseconds=1)


class _BackupGroup(click.Group):
    """The click group for the backup commands. It turns errors into exit codes: 1 if a retry may
    help (`BackupFailed`), and 2 if it will not (`BackupRefused`)."""

    def invoke(self, ctx: click.Context) -> Any:
        # A thread of obstore still calls into Python just after it has delivered its result. If the
        # interpreter ends in that moment, the process aborts.
        atexit.register(time.sleep, 0.2)
        try:
            return super().invoke(ctx)
        except BackupFailed as error:
            raise WorkFailed(str(error)) from None
        except BackupRefused as error:
            raise CannotStart(str(error)) from None


@click.group("backup", cls=_BackupGroup)
def backup() -> None:
    """Back up a running cluster, and restore it.

    DESTINATION is a folder, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX.
    Credentials and endpoint come from the usual variables, such as AWS_ACCESS_KEY_ID,
    AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL.

    After a failure, the exit code is 1 if retrying may help, and 2 if it will not. Exit code 3
    means that the backup is stored, but lacks attached files that were corrupt in the cluster.
    """


@backup.command("create")
@destination_argument
@click.option("--name", metavar="NAME", help="Name of the backup. Default: its time.")
@click.option("--full", is_flag=True, help="Send everything, also what earlier backups have.")
@click.option("--exists-ok", is_flag=True, help="Succeed if a backup has this name already.")
@directories_option
@site_option
@archive_options
@node_options
@json_option()
@quiet_option
@resumable
async def create_command(
    destination_url: str,
    name: str | None,
    full: bool,
    exists_ok: bool,
    site: str,
    directories: tuple[Path, ...],
    archive_postgres_file: Path | None,
    archive_schema: str,
    url: str,
    key: str | None,
    as_json: bool,
    quiet: bool,
) -> None:
    """Back up everything that the cluster has acknowledged. Needs a key with scope admin.

    The cluster keeps serving, and only changes since the last backup are uploaded. After a failure,
    run the command again to resume.

    If the cluster has lost its quorum or a node is damaged, use --from-data-dir to read the data
    directories of stopped nodes, without changing them. The command takes the newest copy of each
    shard, and reports what may be missing. Add --archive-postgres-file to fetch messages that are
    damaged or no longer on disk from the archive.

    Examples:

    \b
        contextstore backup create /var/backups/contextstore
        contextstore backup create s3://backups/chat --name before-upgrade
        contextstore backup create ./rescued --from-data-dir /var/lib/contextstore
    """
    request = BackupRequest(destination_url, name, full, exists_ok, quiet)
    with _reporting_copy(as_json=as_json):
        if directories:
            manifest = await request.from_directories(
                directories, archive_postgres_file, archive_schema
            )
        else:
            manifest = await request.from_cluster(url, key, site)
    sent = bytes_text(manifest.sent_bytes)
    state = "partial" if manifest.corrupt_files else "complete"
    sentence = f"Backup {manifest.name} is {state}: {_contents(manifest)}, of which {sent} are new."
    _print_result(_summary(manifest), sentence, as_json=as_json)
    _exit_if_files_lack(manifest)


@backup.command("restore")
@click.argument("destination_url", metavar="[DESTINATION]", required=False)
@click.option("--name", metavar="NAME", help="Name of the backup. Default: the newest.")
@click.option("--optional", is_flag=True, help="Succeed if there is no backup and no archive yet.")
@click.option(
    "--target-time",
    "target_ms",
    callback=time_ms,
    metavar="TIME",
    help="Take no write after this time, such as 2026-05-03T14:36:00+02:00.",
)
@click.option(
    "--with-archive/--without-archive",
    "uses_archive",
    default=None,
    help="Add the archive's newer writes even to a named backup, or do not read the archive.",
)
@no_erasures_option
@claim_options
@archive_options
@node_options
@json_option()
@quiet_option
@resumable
async def restore_command(
    destination_url: str | None,
    name: str | None,
    optional: bool,
    target_ms: int | None,
    uses_archive: bool | None,
    no_erasures: bool,
    replaces: str,
    site: str,
    archive_postgres_file: Path | None,
    archive_schema: str,
    url: str,
    key: str | None,
    as_json: bool,
    quiet: bool,
) -> None:
    """Restore a running, empty cluster from a backup and the archive. Needs a key with scope admin.

    The cluster may have any number of nodes and shards. The whole backup is verified before
    anything is written. Until the restore is complete, requests for contexts get 503.

    If DESTINATION holds backups of several unrelated clusters, choose a backup with --name.

    The result is a copy, which leaves the original's backups and archive alone. To recover a lost
    cluster, name it with --replaces; `backup list` shows its id.

    With --archive-postgres-file, the restore of the newest backup goes on with the newer writes in
    the old cluster's archive. If there is no backup, or no DESTINATION, it uses the archive alone.
    Exit code 3 means that some contexts could not be taken from there.

    With --target-time, it takes the newest backup that had ended by that time, and the archive's
    writes up to it. The result says what could not be wound back. Later erasures are repeated too,
    unless you add --no-erasures.

    Data that was erased after the backup was made is erased again before any client can read it.
    The log of those erasures is read from DESTINATION and from the archive.

    After a failure, run the command again to resume. Running it again after a success changes
    nothing.

    Examples:

    \b
        contextstore backup restore s3://backups/chat --url http://new:4000
        contextstore backup restore /var/backups/contextstore --name before-upgrade
        contextstore backup restore --archive-postgres-file uri --target-time 2026-05-03T14:36:00Z
    """
    has_archive = archive_postgres_file is not None or bool(os.environ.get(URI))
    if optional and name is not None:
        raise click.UsageError("Give either --name or --optional.")
    if uses_archive and no_erasures and target_ms is None:
        raise click.UsageError("Give either --with-archive or --no-erasures.")
    if destination_url is None and (name is not None or uses_archive is False or not has_archive):
        raise click.UsageError(
            "Give a DESTINATION. To restore from the archive alone, give only"
            f" --archive-postgres-file or {URI}."
        )
    needs_archive = uses_archive or (target_ms is not None and uses_archive is None)
    if needs_archive and not has_archive:
        option = "--with-archive" if uses_archive else "--target-time"
        raise click.UsageError(f"{option} needs --archive-postgres-file or {URI}.")
    # A backup is named, or erasures are undone, to get away from what came after the backup.
    is_newest = uses_archive is None and name is None and not no_erasures
    request = RestoreRequest(
        destination_url=destination_url,
        name=name,
        is_optional=optional,
        extends=needs_archive or is_newest or destination_url is None,
        target_ms=target_ms,
        repeats_erasures=not no_erasures,
        claim=Claim(site, replaces),
        quiet=quiet,
    )
    has_use = request.extends or request.repeats_erasures or optional
    with node_errors():
        async with open_client(url, key) as client, AsyncExitStack() as stack:
            archive = None
            if has_archive and has_use and uses_archive is not False:
                place = archive_postgres_file, archive_schema
                advice = WITHOUT_ARCHIVE if destination_url else ""
                opening = open_archive(*place, CONTEXTS_AT_ONCE, advice, may_be_missing=optional)
                archive = await stack.enter_async_context(opening)
            if (restore := await restore_cluster(client, request, archive)) is None:
                empty = (
                    f"{destination_url} has no backup" if destination_url else "No archive exists"
                )
                sentence = f"{empty}; nothing was restored."
                return _print_result({"has_backup": False}, sentence, as_json=as_json)
            copy_of = await finish_restore(client, request.claim)
    _print_restore(restore, request, copy_of, as_json=as_json)


def _print_restore(
    restore: Restore, request: RestoreRequest, copy_of: tuple[str, ...], *, as_json: bool
) -> None:
    undoes = not request.repeats_erasures
    fields, sentences = describe_restore(restore, request.target_ms, undoes_erasures=undoes)
    state = "was restored before; no data was changed" if restore.was_complete else "is restored"
    first = f"The archive {state}."
    if (manifest := restore.manifest) is not None:
        fields = _summary(manifest) | fields
        first = f"Backup {manifest.name} {state}: {_contents(manifest)}."
    if copy_of:
        fields["copy_of"] = copy_of
    _print_result(fields, " ".join([first, *sentences]), as_json=as_json)
    if restore.extended is not None and restore.extended.failed:
        raise click.exceptions.Exit(PARTIAL)


@backup.command("cancel-restore")
@node_options
@quiet_option
@resumable
async def cancel_command(url: str, key: str | None, quiet: bool) -> None:
    """Cancel an unfinished restore, and remove the contexts that it has loaded. Needs a key with
    scope admin.

    Afterwards the cluster is empty, and ready for requests or another restore. The backup is not
    changed.

    Example:

    \b
        contextstore backup cancel-restore --url http://new:4000
    """
    with node_errors():
        async with open_client(url, key) as client:
            was_running = await cancel_restore(client, quiet=quiet)
    click.echo("The restore is cancelled." if was_running else "No restore is under way.")


@backup.command("erasures")
@destination_argument
@click.option("--others", is_flag=True, help="Also name other clusters that have backups there.")
@directories_option
@site_option
@node_options
@json_option()
@interruptible()
async def erasures_command(
    destination_url: str,
    others: bool,
    site: str,
    directories: tuple[Path, ...],
    url: str,
    key: str | None,
    as_json: bool,
) -> None:
    """Save the cluster's log of erased data next to its backups. Needs a key with scope admin.

    A restore uses this log so that an older backup does not bring erased data back. Every backup
    saves the log too, but this command is cheap enough to run every minute.

    If you are about to delete a stopped node's data and restore a backup, first save its log with
    --from-data-dir. That needs no key, but takes as much temporary disk space as the node's data.

    Examples:

    \b
        contextstore backup erasures s3://backups/chat
        contextstore backup erasures s3://backups/chat --from-data-dir /var/lib/contextstore
    """
    if others and directories:
        raise click.UsageError("Give either --others or --from-data-dir.")
    warn = partial(click.echo, err=True)
    if directories:
        destination = open_destination(destination_url, os.environ, create=True)
        count = await save_erasures_of_directories(destination, directories, warn)
    else:
        with node_errors(), _reporting_copy(as_json=as_json):
            async with open_client(url, key) as client:
                source = NodeSource(client, site)
                origin = await source.origin()
                destination = open_destination(destination_url, os.environ, create=True)
                await source.repeat_missed_erasures(destination, origin)
                count = await save_erasures(destination, source, origin, warn)
    result: dict[str, object] = {"erasures": count}
    sentence = f"Saved {count:,} new records of erasures."
    if others:
        newest = newest_of_clusters(
            await list_entries(destination), origin.restored, origin.lineage
        )
        found = [one for one in newest if one.cluster_id != origin.cluster_id]
        result["other_clusters"] = text = clusters_text(found[-OTHERS_NAMED_MAX:])
        sentence += f" Other clusters with backups there: {text or 'none'}."
    _print_result(result, sentence, as_json=as_json)


@backup.command("list")
@destination_argument
@json_option()
@interruptible()
async def list_command(destination_url: str, as_json: bool) -> None:
    """List the backups in DESTINATION, including unfinished and damaged ones.

    This checks only that each backup's files exist. Use `backup verify` to check their contents.

    Example:

    \b
        contextstore backup list s3://backups/chat
    """
    entries = (await survey(open_destination(destination_url, os.environ))).entries
    lines = (
        table([COLUMNS, *map(_row, entries)]) if entries else [f"{destination_url} has no backup."]
    )
    notes = [f"{entry.name}: {note}" for entry in entries for note in _notes(entry)]
    text = "\n".join([*lines, "", *notes] if notes else lines)
    _print_result({"backups": [_described(entry) for entry in entries]}, text, as_json=as_json)


@backup.command("verify")
@destination_argument
@click.option("--name", metavar="NAME", help="Name of the backup. Default: the newest.")
@json_option()
@quiet_option
@interruptible()
async def verify_command(
    destination_url: str, name: str | None, as_json: bool, quiet: bool
) -> None:
    """Read a whole backup, and list any of its files that are missing or damaged.

    The next backup uploads the affected data again.

    Example:

    \b
        contextstore backup verify s3://backups/chat --name before-upgrade
    """
    destination = open_destination(destination_url, os.environ)
    manifest = await find_backup(destination, name)
    with ProgressBar("verify", manifest.bytes, unit="B", quiet=quiet) as bar:
        await check_backup(
            destination, manifest, lambda done: bar.reached(done, f"{bytes_text(done)} read")
        )
    for warning in manifest.warnings:
        click.echo(warning, err=True)
    sentence = f"Backup {manifest.name} is intact: {_contents(manifest)}."
    _print_result(_summary(manifest), sentence, as_json=as_json)
    _exit_if_files_lack(manifest)


@backup.command("prune")
@destination_argument
@click.option(
    "--keep-last", type=click.IntRange(1), metavar="N", help="Keep the newest N of each cluster."
)
@click.option(
    "--keep-for",
    callback=duration_s,
    metavar="DURATION",
    help="Keep those up to this age, such as 12h or 30d.",
)
@click.option(
    "--cluster", default="", metavar="ID", help="Remove only backups of this cluster, as in `list`."
)
@click.option("--name", metavar="NAME", help="Remove only this backup, even if it is the last.")
@json_option()
@resumable
async def prune_command(
    destination_url: str,
    keep_last: int | None,
    keep_for: int | None,
    cluster: str,
    name: str | None,
    as_json: bool,
) -> None:
    """Remove old backups, and the stored data that no remaining backup needs.

    A backup is kept if it satisfies either --keep-last or --keep-for. Each cluster's newest
    complete backup is kept too. If cluster B has replaced cluster A, --keep-for counts A's
    backups as B's, so all of A's can expire.

    Without options, only the leftovers of failed backups are removed. It is safe to prune while a
    backup is running.

    Examples:

    \b
        contextstore backup prune s3://backups/chat --keep-last 7 --keep-for 30d
        contextstore backup prune s3://backups/chat --name before-upgrade
    """
    if name is not None and (keep_last, keep_for, cluster) != (None, None, ""):
        raise click.UsageError("Give either --name, or --keep-last, --keep-for and --cluster.")
    retention = Retention(keep_last, None if keep_for is None else keep_for * 1000)
    destination = open_destination(destination_url, os.environ)
    pruned = await prune(destination, retention, time.time_ns() // 1_000_000, name, cluster)
    for entry in pruned.kept:
        if entry.is_unsupported:
            click.echo(
                f"Warning: {entry.name} is from another version, so it stays, with the objects of"
                f" all earlier backups. To free them, remove it with --name {entry.name}",
                err=True,
            )
    keeps_versions = bool(pruned.freed_bytes) and await destination.may_keep_versions()
    finished = [entry for entry in pruned.kept if entry.is_finished]
    lines = [f"Removed {entry.name} ({_state(entry)})." for entry in pruned.removed]
    lines += [
        f"{entry.name} is unfinished and stays: it may be running, or the next backup continues it."
        for entry in pruned.kept
        if not entry.is_finished
    ]
    lines.append(f"Freed {bytes_text(pruned.freed_bytes)}. Backups that stay: {len(finished)}.")
    if keeps_versions:
        lines.append(
            "The bucket has versioning, so the removed data stays in it, with all that was erased"
            " since, until you delete the old versions or they expire."
        )
    result = {
        "removed": [entry.name for entry in pruned.removed if entry.is_finished],
        "kept": len(finished),
        "freed_bytes": pruned.freed_bytes,
        **({"old_versions_stay": True} if keeps_versions else {}),
    }
    _print_result(result, "\n".join(lines), as_json=as_json)


@contextmanager
def _reporting_copy(*, as_json: bool) -> Iterator[None]:
    """Let a program tell a copy's refusal from a failure."""
    try:
        yield
    except NotOwnDestination as error:
        if as_json:
            _print_result({"is_copy": True, "error": str(error)}, "", as_json=True)
        raise


def _exit_if_files_lack(manifest: Manifest) -> None:
    if manifest.corrupt_files:
        # `omissions` lists the warnings first, and the corrupt files after them.
        for sentence in manifest.omissions[len(manifest.warnings) :]:
            click.echo(f"Warning: {sentence}", err=True)
        click.echo(
            "The backup has everything else. Repair these files, and make another backup; see"
            " /runbook#a-file-is-corrupt on any node.",
            err=True,
        )
        raise click.exceptions.Exit(PARTIAL)


def _state(entry: Entry) -> str:
    if not entry.is_finished:
        return "unfinished"
    if entry.problem is not None:
        return "unsupported" if entry.is_unsupported else "damaged"
    return "complete" if entry.is_sound else "partial"


def _notes(entry: Entry) -> list[str]:
    problems = str(entry.problem).splitlines() if entry.problem else []
    if len(problems) > 1:
        problems = [f"{problems[0]} It has {len(problems)} such objects; `verify` names all."]
    return [*problems, *(entry.manifest.omissions if entry.manifest else ())]


def _row(entry: Entry) -> tuple[str, ...]:
    known = entry.name, _state(entry), timestamp(entry.started_at_ms)[:19] + "Z"
    if (manifest := entry.manifest) is None:
        return *known, "-", "-", "-", "-", "-"
    sizes = f"{manifest.contexts:,}", f"{manifest.messages:,}", bytes_text(manifest.bytes)
    shown = sizes if entry.is_finished else ("-", "-", "-")
    return *known, manifest.cluster_id[:8], *shown, bytes_text(manifest.sent_bytes)


def _described(entry: Entry) -> dict[str, Any]:
    manifest = entry.manifest
    return {
        "name": entry.name,
        "started_at": timestamp(entry.started_at_ms),
        **({} if manifest is None else _summary(manifest) | {"cluster_id": manifest.cluster_id}),
        "id": entry.id,
        "state": _state(entry),
        "notes": _notes(entry),
    }


def _summary(manifest: Manifest) -> dict[str, Any]:
    """Return the fields that describe a backup in `--json` output."""
    finished = manifest.finished_at_ms
    return {
        "name": manifest.name,
        "started_at": timestamp(manifest.started_at_ms),
        "finished_at": None if finished is None else timestamp(finished),
        "contexts": manifest.contexts,
        "messages": manifest.messages,
        "bytes": manifest.bytes,
        "sent_bytes": manifest.sent_bytes,
        **({"corrupt_files": len(manifest.corrupt_files)} if manifest.corrupt_files else {}),
    }


def _contents(manifest: Manifest) -> str:
    """Describe a backup's size, as in "3 contexts, 40 messages, 2 MiB"."""
    size = bytes_text(manifest.bytes)
    return f"{manifest.contexts:,} contexts, {manifest.messages:,} messages, {size}"


def _print_result(value: object, sentence: str, *, as_json: bool) -> None:
    """Print a command's result: `value` as one line of JSON if `as_json` is set, and otherwise
    `sentence`."""
    click.echo(msgspec.json.encode(value).decode() if as_json else sentence)
