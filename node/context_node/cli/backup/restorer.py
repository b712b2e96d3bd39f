"""`contextstore backup restore`: checks a backup, and sends its parts to the shards of a cluster.

The cluster remembers which backup it restores and how far each shard is. So the command keeps no
state, and a repeat continues.
"""

import asyncio
import os
from contextlib import aclosing, suppress
from pathlib import Path

import click
import msgspec

from context_node.backup.catalog import check_backup, find_backup
from context_node.backup.destination import Destination, open_destination
from context_node.backup.erasures import KnownErasures
from context_node.backup.errors import BackupDamaged, BackupRefused
from context_node.backup.format import Manifest
from context_node.backup.resharding import RestorePlan, backup_id_in, plan_restore, restore_id
from context_node.cli.backup import erasures
from context_node.cli.backup.creation import MSGPACK, node_errors
from context_node.cli.backup.results import contents, exit_codes, print_result, summary
from context_node.cli.remote.client import open_client
from context_node.cli.remote.progress import ProgressBar
from context_node.contexts.api.errors import Unprocessable
from context_node.contexts.apply.loads import check_can_restore
from context_node.contexts.shard.loads import ClusterRestore
from contextstore import AsyncStore

PARTS_AT_ONCE = 8
"""Maximum number of parts on their way. Each shard gets one at a time."""

ERASURES_AT_ONCE = 100

_PATH = "/v1/cluster/restore"


async def run_restore(
    destination_url: str,
    url: str,
    key: str | None,
    *,
    name: str | None,
    archive: tuple[Path | None, str],
    repeats_erasures: bool,
    as_json: bool,
    quiet: bool,
) -> None:
    """Restore the backup of this name, or find that the cluster has it. Without a name it is the
    one that the cluster has begun to restore, or else the newest. `archive` is the file and the
    schema of an archive with further records of erasures. Raises `WorkFailed` and `CannotStart`."""
    with exit_codes(), node_errors():
        destination = open_destination(destination_url, os.environ)
        async with open_client(url, key) as client:
            found = await _call(client, "GET")
            manifest = await _choose(destination, name, found)
            backup = restore_id(manifest)
            is_done = all(one.backup == backup and not one.is_running for one in found.shards)
            if not is_done:
                known = KnownErasures()
                if repeats_erasures:
                    await erasures.add_from_destination(known, destination)
                    await erasures.add_from_cluster(known, client)
                    await erasures.add_from_archive(known, *archive)
                await _restore(client, destination, manifest, found, known, quiet)
    state = "was restored before; nothing was changed" if is_done else "is restored"
    sentence = f"Backup {manifest.name} {state}: {contents(manifest)}."
    print_result(summary(manifest), sentence, as_json=as_json)


async def _restore(
    client: AsyncStore,
    destination: Destination,
    manifest: Manifest,
    found: ClusterRestore,
    known: KnownErasures,
    quiet: bool,
) -> None:
    try:
        check_can_restore(found, restore_id(manifest))
    except Unprocessable as error:
        raise BackupRefused(error.message) from None
    for warning in manifest.warnings:
        _say(f"Warning: {warning}")
    plan = await _checked(destination, manifest, len(found.shards), known, quiet)
    found = await _call(client, "PUT", (restore_id(manifest), plan.policies, True))
    for policy in found.kept_policies:
        _say(f"The cluster's policy {policy} differs from that of the backup, and stays.")
    with ProgressBar("restore", manifest.messages, unit=" messages", quiet=quiet) as progress:
        await _send_parts(client, plan, found, progress)
    if seqs := [seq for some in plan.erasures.values() for _, seq in some]:
        _say(
            f"Erased {seqs.count(0):,} contexts and {len(seqs) - seqs.count(0):,} messages again,"
            " which were erased after the backup."
        )


async def _choose(destination: Destination, name: str | None, found: ClusterRestore) -> Manifest:
    begun = [shard.backup for shard in found.shards if shard.is_running]
    if any(shard.has_contexts for shard in found.shards):
        begun += [shard.backup for shard in found.shards if shard.backup]
    if name is None and begun:
        with suppress(BackupRefused):  # It is in another destination.
            return await find_backup(destination, backup_id_in(begun[0]))
    return await find_backup(destination, name)


async def _checked(
    destination: Destination, manifest: Manifest, shards: int, known: KnownErasures, quiet: bool
) -> RestorePlan:
    with ProgressBar("verify", manifest.messages, unit=" messages", quiet=quiet) as progress:
        try:
            return await plan_restore(
                destination, manifest, shards, lambda done: _show(progress, done), known
            )
        except BackupDamaged:
            await check_backup(destination, manifest)  # names all damaged objects, and notes them
            raise


async def _send_parts(
    client: AsyncStore, plan: RestorePlan, found: ClusterRestore, progress: ProgressBar
) -> None:
    sending: dict[int, asyncio.Task[object]] = {}

    async def wait_for_one() -> None:
        await asyncio.wait(sending.values(), return_when=asyncio.FIRST_COMPLETED)
        for shard in [shard for shard, task in sending.items() if task.done()]:
            sending.pop(shard).result()

    has_rows = True
    try:
        async with aclosing(plan.parts()) as parts:
            async for shard, part in parts:
                if has_rows and not part.batches:
                    has_rows = False
                    while sending:  # No shard serves before all have their rows.
                        await wait_for_one()
                    await _repeat_erasures(client, plan)
                while shard in sending or len(sending) >= PARTS_AT_ONCE:
                    await wait_for_one()
                if found.shards[shard].is_running and part.number > found.shards[shard].parts:
                    sending[shard] = asyncio.create_task(_request(client, "POST", (shard, part)))
                    await asyncio.sleep(0)
                _show(progress, plan.read_messages)
        while sending:
            await wait_for_one()
    finally:
        for task in sending.values():
            task.cancel()
        await asyncio.gather(*sending.values(), return_exceptions=True)


async def _repeat_erasures(client: AsyncStore, plan: RestorePlan) -> None:
    for shard, some in sorted(plan.erasures.items()):
        for first in range(0, len(some), ERASURES_AT_ONCE):
            body = shard, restore_id(plan.manifest), some[first : first + ERASURES_AT_ONCE]
            await _request(client, "PATCH", body)


async def _call(client: AsyncStore, method: str, body: object = None) -> ClusterRestore:
    return msgspec.convert(await _request(client, method, body), ClusterRestore)


async def _request(client: AsyncStore, method: str, body: object) -> object:
    data = None if body is None else msgspec.msgpack.encode(body)
    return await client.request(method, _PATH, data, content_type=MSGPACK)


def _show(progress: ProgressBar, messages: int) -> None:
    progress.reached(messages, f"{messages:,} messages")


def _say(line: str) -> None:
    click.echo(line, err=True)
