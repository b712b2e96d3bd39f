"""The command `close-forks`, which makes the public forks of deleted and purged chats private."""

from typing import Any

import click

from context_node.cli.remote.client import (
    REQUEST_ERRORS,
    connected,
    context_path,
    find_context,
    list_contexts,
    reason,
)
from context_node.cli.remote.options import node_options, prefix_option, resumable
from context_node.server.exits import WorkFailed
from context_node.state.api.requests import FORKED_FROM
from context_node.state.shard.members import OWNER, PRIVATE, VISIBILITY, is_public, user_id
from contextstore import AccessDenied, AsyncStore

View = dict[str, Any]


@click.command("close-forks")
@prefix_option
@node_options
@click.option("--only-purged", is_flag=True, help="Keep the forks of chats that can be restored.")
@click.option("--dry-run", is_flag=True, help="Only show which forks would become private.")
@resumable
async def close_forks_command(
    prefix: str, url: str, key: str | None, only_purged: bool, dry_run: bool
) -> None:
    """Make the public forks of deleted and purged chats private.

    A deletion does this by itself. Run the command once after the upgrade from 0.6 is finalized,
    for the chats that were deleted before. It prints each fork with the chat that is gone.

    A purged chat's owner is unknown, so its forks are closed whoever owns them. Forks that a
    deletion has kept on purpose are closed too. Check both with --dry-run.

    Examples:

    \b
        contextstore close-forks --dry-run
        contextstore close-forks --prefix shop: --only-purged
    """
    closed = failed = 0
    async with connected(url, key) as client:
        views = list_contexts(client, prefix, "any")
        for fork in [view async for view in views if is_public(view["metadata"])]:
            try:
                gone = await _gone_ancestor(client, fork, only_purged)
                if gone is not None and gone[1] and fork["status"] != "active":
                    click.echo(f"{fork['id']}: {_IS_DELETED}", err=True)
                elif gone is not None and not dry_run and not await _close(client, fork, *gone):
                    failed += 1
                    click.echo(f"{fork['id']}: {_STAYS_PUBLIC}", err=True)
                elif gone is not None:
                    closed += 1
                    click.echo(f"{fork['id']} {gone[0]}")
            except REQUEST_ERRORS as error:
                failed += 1
                click.echo(f"{fork['id']}: {reason(error)}", err=True)
    click.echo(f"{'Would make' if dry_run else 'Made'} {closed:,} forks private.")
    if failed:
        raise WorkFailed(f"{failed:,} forks are still public; see above.")


_IS_DELETED = "It is deleted, so no visitor can read it. If you restore it, it is public again."
_STAYS_PUBLIC = "It stays public. Finalize the upgrade, and run the command again."


async def _gone_ancestor(
    client: AsyncStore, fork: View, only_purged: bool
) -> tuple[str, bool] | None:
    """Return the id of an ancestor whose deletion closes a fork, and whether it is purged."""
    owner, view, deleted = user_id(fork["metadata"].get(OWNER)), fork, None
    seen = {fork["id"]}
    while (source_id := _source_id(view)) is not None and source_id not in seen:
        seen.add(source_id)
        try:
            source = await find_context(client, source_id)
        except AccessDenied:  # It belongs to another tenant.
            break
        if source is None or not _is_source(source, view):
            return source_id, True
        if user_id(source["metadata"].get(OWNER)) != owner:
            break
        if source["status"] != "active" and not only_purged:
            deleted = deleted or (source_id, False)
        view = source
    return deleted


def _source_id(view: View) -> str | None:
    ancestors = view.get("ancestry", {}).get("ancestors")
    named = ancestors[-1]["id"] if ancestors else view["metadata"].get(FORKED_FROM)
    return named if isinstance(named, str) else None


def _is_source(found: View, fork: View) -> bool:
    """Whether a context is the fork's source, and no later one with its id."""
    if ancestors := fork.get("ancestry", {}).get("ancestors"):
        return bool(ancestors[-1]["uid"] == found["ancestry"]["uid"])
    return bool(found["created_at"] <= fork["created_at"])


async def _close(client: AsyncStore, fork: View, ancestor_id: str, is_purged: bool) -> bool:
    """Make a fork private, and return whether it is."""
    path = context_path(fork["id"])
    if is_purged:
        await client.request("PATCH", f"{path}/metadata", {"metadata": {VISIBILITY: PRIVATE}})
    else:  # A repeated deletion closes it with the record by which a restore reopens it.
        await client.request("DELETE", context_path(ancestor_id))
    return not is_public((await client.request("GET", path))["metadata"])
