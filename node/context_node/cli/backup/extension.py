"""Extends the restore of a backup with the writes that its cluster has archived since.

The shards are still closed then. A context that is newer in the archive is loaded from there, and
replaces the backup's state of it. Each step can be repeated or left out, so a restore that has
begun with the archive can end without it.
"""

from contextlib import aclosing
from dataclasses import dataclass, replace

from context_node.cli.archive.restorer import PROBLEMS_SHOWN_MAX
from context_node.cli.archive.uploader import ContextFailed, Uploader, newest, restorable
from context_node.cli.archive.usage import add_archived
from context_node.cli.remote.client import reason
from context_node.cli.remote.concurrency import for_each
from context_node.cli.remote.progress import ProgressBar
from context_node.jobs.archive.reader import ArchivedContextRow, ArchiveReader
from context_node.jobs.backup.erasures import KnownErasures
from context_node.jobs.backup.format import Manifest
from context_node.jobs.backup.resharding import restore_id
from context_node.jobs.backup.usage_rows import RestoredUsage
from context_node.state.shard.commands import PolicyRecord
from context_node.state.shard.context import ContextMeta
from context_node.state.shard.member_records import erase_member
from contextstore import AsyncStore, Conflict, InvalidRequest, TooLarge

CONTEXTS_AT_ONCE = 8


@dataclass(slots=True)
class Extended:
    """What the archive has added to a backup."""

    until_ms: int
    """The restore has every write before this time, except those of the failed contexts."""
    added: int = 0
    extended: int = 0
    failed: int = 0


class Extension:
    """Extends one restore. Call `note` for each context of the backup, then `policies` and `run`.

    `archive` must be that of the backup's cluster, or of a cluster that was restored from it.
    """

    def __init__(self, archive: ArchiveReader, manifest: Manifest, known: KnownErasures) -> None:
        self.result = Extended(max(manifest.started_at_ms, archive.complete_ms))
        self._archive, self._known = archive, known
        self._backup, self._backed_up_ms = restore_id(manifest), manifest.started_at_ms
        # A cluster's backup has all that it has taken from the rows of its predecessors.
        is_own = archive.cluster_id == manifest.cluster_id
        self._first_shard = archive.first_shard if is_own else 0
        self._policies: set[str] = set()
        self._backed_up: dict[int, tuple[int, int]] = {}
        """The revision and the last seq of each context in the backup."""

    def note(self, context_id: str, meta: ContextMeta) -> None:
        """Remember how far the backup has a context."""
        self._backed_up[_key(context_id, meta)] = meta.revision, meta.last_seq

    async def policies(self, backed_up: list[PolicyRecord]) -> list[PolicyRecord]:
        """Return the newest version of each policy of the backup and the archive."""
        archived = await self._archive.policies(has_inherited=not self._first_shard)
        records = sorted([*archived, *backed_up], key=lambda record: record.generation)
        by_name = {record.name: record for record in records}
        self._policies = set(by_name)
        return [by_name[name] for name in sorted(by_name)]

    async def run(self, client: AsyncStore, *, quiet: bool) -> None:
        """Load the newer contexts. One that fails stays as the backup has it, and is counted.

        Raises `ArchiveError` or `ContextStoreError` if the archive or the cluster is unavailable.
        """
        totals = await self._archive.totals(first_shard=self._first_shard)
        uploader = Uploader(client, self._archive, lambda *_: None, self._backup)
        with ProgressBar("archive", totals.contexts, unit=" contexts", quiet=quiet) as progress:
            done = 0

            async def recover(row: ArchivedContextRow) -> None:
                nonlocal done
                try:
                    await self._recover(uploader, row)
                except (ContextFailed, InvalidRequest, Conflict, TooLarge) as failure:
                    self.result.failed += 1
                    if self.result.failed <= PROBLEMS_SHOWN_MAX:
                        progress.say(f"Warning: {row.id} is not recovered. {reason(failure)}")
                done += 1
                progress.reached(done, f"{done:,} contexts")

            async with aclosing(self._archive.contexts(first_shard=self._first_shard)) as rows:
                await for_each(newest(rows), recover, CONTEXTS_AT_ONCE)

    async def add_usage(self, usage: RestoredUsage) -> None:
        """Add the sums that accounts have in the archive."""
        # An archive that has not said how far it is has usually been running all along.
        is_newer = not 0 < self._archive.complete_ms < self._backed_up_ms
        await add_archived(usage, self._archive, first_shard=self._first_shard, is_newer=is_newer)

    async def _recover(self, uploader: Uploader, row: ArchivedContextRow) -> None:
        context = await restorable(self._archive, row)
        backed_up = self._backed_up.get(_key(row.id, context.meta))
        erasures = self._known.of(row.id, context.meta, self._archive.cluster_id)
        for user in self._known.members_of(row.id, context.meta, self._archive.cluster_id):
            erase_member(context.meta, user)
        if erasures == [0]:
            # The cluster purges it again, so that it also leaves the archive.
            if backed_up is None:
                empty = replace(context, last_seq=0, unsealed={})
                await uploader.upload(empty, erasures, self._policies)
        elif backed_up is None:
            await uploader.upload(context, erasures, self._policies)
            self.result.added += 1
        elif context.meta.revision > backed_up[0] and context.last_seq >= backed_up[1]:
            await uploader.upload(context, erasures, self._policies)
            self.result.extended += 1


def _key(context_id: str, meta: ContextMeta) -> int:
    """Identify a context across restores. A hash takes less memory than millions of ids."""
    return hash((context_id, meta.created_at_ms))
