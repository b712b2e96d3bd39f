"""The command `set-user`, which gives contexts an owner from another field of their metadata."""

from collections import Counter
from functools import partial
from typing import Any

import click

from context_node.cli.conversations.owners import USER, field_value, user_text
from context_node.cli.remote.client import (
    REQUEST_ERRORS,
    connected,
    context_path,
    find_context,
    list_contexts,
    reason,
)
from context_node.cli.remote.concurrency import for_each
from context_node.cli.remote.options import node_options, prefix_option, quiet_option, resumable
from context_node.cli.remote.progress import ProgressBar
from context_node.server.exits import WorkFailed
from context_windows.readers.rows import InvalidRecord
from contextstore import AsyncStore

CONCURRENCY = 8

CHANGED, FAILED = "changed", "failed"
LACKS_FIELD = "Contexts without an owner that lack the field"
HAS_OWNER = "Contexts that have that owner already"
HAS_OTHER_OWNER = "Contexts that have another owner, which stays"


@click.command("set-user")
@click.option(
    "--from",
    "field",
    required=True,
    metavar="FIELD",
    help="The field of the metadata that names the owner, such as user_id or account.id.",
)
@prefix_option
@node_options
@click.option("--dry-run", is_flag=True, help="Only show which context would get which owner.")
@quiet_option
@resumable
async def set_user_command(
    field: str, prefix: str, url: str, key: str | None, dry_run: bool, quiet: bool
) -> None:
    """Give contexts without an owner their `user`, from another field of their metadata.

    FIELD stays, and no `user` is ever overwritten. Each changed context is printed with its owner,
    and its retention begins again. A deleted context cannot be changed, and is reported.

    Examples:

    \b
        contextstore set-user --from user_id --dry-run
        contextstore set-user --from customer_id --prefix shop:
    """
    counts = Counter[str]()

    async def visit(client: AsyncStore, progress: ProgressBar, view: dict[str, Any]) -> None:
        try:
            counts[await _set_user(client, view, field, dry_run)] += 1
        except (InvalidRecord, *REQUEST_ERRORS) as error:
            counts[FAILED] += 1
            progress.say(f"{view['id']}: {reason(error)}")
        progress.reached(counts.total(), f"{counts[CHANGED]:,} owners")

    async with connected(url, key) as client:
        with ProgressBar("set-user", None, unit=" contexts", quiet=quiet) as progress:
            views = list_contexts(client, prefix, "any")
            await for_each(views, partial(visit, client, progress), CONCURRENCY)
    changed, failed = counts.pop(CHANGED, 0), counts.pop(FAILED, 0)
    click.echo(f"{'Would give' if dry_run else 'Gave'} {changed:,} contexts an owner.")
    for what, number in sorted(counts.items()):
        click.echo(f"{what}: {number:,}", err=True)
    if failed:
        raise WorkFailed(f"{failed:,} contexts have no owner yet; see above.")


async def _set_user(client: AsyncStore, view: dict[str, Any], field: str, is_dry_run: bool) -> str:
    """Give one listed context its owner, and return the outcome. Raises `InvalidRecord`."""
    metadata, path = view["metadata"], context_path(view["id"])
    value = field_value(metadata, field)
    if USER in metadata:
        return HAS_OWNER if value is None or str(value) == str(metadata[USER]) else HAS_OTHER_OWNER
    if (user := user_text(field, value)) is None:
        return LACKS_FIELD
    # The list may be old, and a PUT would restore a deleted context or create a purged one.
    found = await find_context(client, view["id"])
    if found is None or found["metadata"] != metadata:
        raise InvalidRecord("It has just been changed. Run the command again.")
    if found["status"] != "active":
        raise InvalidRecord(
            "It is deleted, so erasing its user would miss it. Purge it (DELETE with ?purge=true),"
            " or restore it and run the command again."
        )
    if not is_dry_run:
        changed = await client.request("PUT", path, {"default_metadata": {USER: user}})
        if changed["created_at"] != found["created_at"] and not changed["last_seq"]:
            await client.request("DELETE", f"{path}?purge=true")
            raise InvalidRecord("It has just been purged.")
    click.echo(f"{view['id']} {user!r}")
    return CHANGED
