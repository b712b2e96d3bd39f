"""The commands of `contextstore backup` with their options and help."""

import re
from pathlib import Path

import click

from context_node.cli.archive.commands import archive_options, no_erasures_option
from context_node.cli.remote.options import interruptible, node_options

SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86_400, "w": 604_800}

destination_argument = click.argument("destination")
json_option = click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
quiet_option = click.option("--quiet", is_flag=True, help="Show no progress.")


def duration_s(_context: click.Context, _option: click.Parameter, text: str | None) -> int | None:
    """Parse a duration such as `30d` or `1h30m`."""
    if text is None:
        return None
    if not re.fullmatch(r"([0-9]{1,9}[smhdw])+", text):
        raise click.BadParameter("use a number with s, m, h, d or w, such as 12h or 30d.")
    return sum(int(number) * SECONDS[unit] for number, unit in re.findall(r"(\d+)(\D)", text))


@click.group("backup")
def backup() -> None:
    """Back up a running cluster, and restore it.

    DESTINATION is a folder, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX.
    Credentials and endpoint come from the usual variables, such as AWS_ACCESS_KEY_ID,
    AWS_SECRET_ACCESS_KEY and AWS_ENDPOINT_URL.

    The exit code is 1 after a failure that a repeat may overcome, and 2 if it cannot.
    """


@backup.command("create")
@destination_argument
@click.option("--name", metavar="NAME", help="Name of the backup. Default: its time.")
@click.option("--full", is_flag=True, help="Send everything, also what earlier backups have.")
@click.option("--exists-ok", is_flag=True, help="Succeed if a backup has this name already.")
@click.option(
    "--from-data-dir",
    "directories",
    multiple=True,
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="DIR",
    help="Read this directory of a stopped node, not a cluster. Give it for each surviving node.",
)
@archive_options
@node_options
@json_option
@quiet_option
def create_command(
    destination: str,
    name: str | None,
    full: bool,
    exists_ok: bool,
    directories: tuple[Path, ...],
    archive_postgres_file: Path | None,
    archive_schema: str,
    url: str,
    key: str | None,
    as_json: bool,
    quiet: bool,
) -> None:
    """Back up everything that the cluster has acknowledged. Needs a key with scope admin.

    The cluster continues to serve. Only what has changed since the last backup is sent. After a
    failure, run the command again: it continues.

    --from-data-dir is for a cluster that has lost its majority, or a damaged node. The command
    takes the newest copy of each shard, changes no directory, and says what may be missing.
    Messages that are trimmed or damaged come from the archive, if you name it.

    Examples:

    \b
        contextstore backup create /var/backups/contextstore
        contextstore backup create s3://backups/chat --name before-upgrade
        contextstore backup create ./rescued --from-data-dir /var/lib/contextstore
    """
    if directories:
        from context_node.cli.backup.offline import run_offline

        interruptible(
            lambda: run_offline(
                destination,
                directories,
                archive_postgres_file,
                archive_schema,
                name=name,
                as_json=as_json,
                quiet=quiet,
            ),
            "Stopped.",
        )
        return
    from context_node.cli.backup.creation import run_create

    interruptible(
        lambda: run_create(
            destination,
            url,
            key,
            name=name,
            is_full=full,
            exists_ok=exists_ok,
            as_json=as_json,
            quiet=quiet,
        ),
        "Stopped. Run the same command to continue.",
    )


@backup.command("restore")
@destination_argument
@click.option("--name", metavar="NAME", help="Name of the backup. Default: the newest.")
@no_erasures_option
@archive_options
@node_options
@json_option
@quiet_option
def restore_command(
    destination: str,
    name: str | None,
    no_erasures: bool,
    archive_postgres_file: Path | None,
    archive_schema: str,
    url: str,
    key: str | None,
    as_json: bool,
    quiet: bool,
) -> None:
    """Restore a backup into a running cluster without contexts. Needs a key with scope admin.

    The cluster may have any number of nodes and shards. The whole backup is verified before
    anything is written. Until the restore is complete, requests for contexts get 503.

    What was erased after the backup is erased again before any client can read it. The records
    come from DESTINATION, and from the old cluster's archive if you name it.

    After a failure, run the command again: it continues with the same backup. After a success, a
    repeat changes nothing.

    Examples:

    \b
        contextstore backup restore s3://backups/chat --url http://new:4000
        contextstore backup restore /var/backups/contextstore --name before-upgrade
    """
    from context_node.cli.backup.restorer import run_restore

    interruptible(
        lambda: run_restore(
            destination,
            url,
            key,
            name=name,
            archive=(archive_postgres_file, archive_schema),
            repeats_erasures=not no_erasures,
            as_json=as_json,
            quiet=quiet,
        ),
        "Stopped. Run the same command to continue.",
    )


@backup.command("erasures")
@destination_argument
@node_options
@json_option
def erasures_command(destination: str, url: str, key: str | None, as_json: bool) -> None:
    """Save the cluster's new records of erasures, so that a restore of any backup repeats them.
    Needs a key with scope admin.

    Each backup does this too. This command reads no contexts, so it can run every minute.

    Example:

    \b
        contextstore backup erasures s3://backups/chat
    """
    from context_node.cli.backup.erasures import run_save

    interruptible(lambda: run_save(destination, url, key, as_json=as_json), "Stopped.")


@backup.command("list")
@destination_argument
@json_option
def list_command(destination: str, as_json: bool) -> None:
    """List the backups of a destination, also unfinished and damaged ones.

    It notices missing objects, but reads none: `verify` does.

    Example:

    \b
        contextstore backup list s3://backups/chat
    """
    from context_node.cli.backup.upkeep import run_list

    interruptible(lambda: run_list(destination, as_json=as_json), "Stopped.")


@backup.command("verify")
@destination_argument
@click.option("--name", metavar="NAME", help="Name of the backup. Default: the newest.")
@json_option
@quiet_option
def verify_command(destination: str, name: str | None, as_json: bool, quiet: bool) -> None:
    """Read a whole backup, and name each object that is missing or damaged.

    The next backup sends the rows of those objects again.

    Example:

    \b
        contextstore backup verify s3://backups/chat --name before-upgrade
    """
    from context_node.cli.backup.upkeep import run_verify

    interruptible(lambda: run_verify(destination, name, as_json=as_json, quiet=quiet), "Stopped.")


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
@json_option
def prune_command(
    destination: str,
    keep_last: int | None,
    keep_for: int | None,
    cluster: str,
    name: str | None,
    as_json: bool,
) -> None:
    """Remove old backups, and the objects that no other backup needs.

    A backup stays if --keep-last or --keep-for keeps it. The newest complete one of each cluster
    always stays. Without options, only the leftovers of failed backups are removed. Backups may
    run at the same time.

    Examples:

    \b
        contextstore backup prune s3://backups/chat --keep-last 7 --keep-for 30d
        contextstore backup prune s3://backups/chat --name before-upgrade
    """
    if name is not None and (keep_last, keep_for, cluster) != (None, None, ""):
        raise click.UsageError("Give either --name, or --keep-last, --keep-for and --cluster.")
    from context_node.cli.backup.upkeep import run_prune

    interruptible(
        lambda: run_prune(destination, keep_last, keep_for, name, cluster, as_json=as_json),
        "Stopped. Run the same command to continue.",
    )
