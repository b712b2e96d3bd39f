"""Extends a restore with the writes that the archive has and its backup, if any, lacks.

The shards are still closed then. A context that is newer in the archive is loaded from there, and
replaces the backup's state of it. Each step can be repeated or left out, so a restore that has
begun with a backup and the archive can end without the archive.
"""

from contextlib import aclosing
from dataclasses import dataclass, field, replace

from context_node.cli.archive.restorer import PROBLEMS_SHOWN_MAX
from context_node.cli.archive.uploader import (
    ContextFailed,
    Restorable,
    Uploader,
    newest,
    restorable,
)
from context_node.cli.archive.usage import add_archived
from context_node.cli.backup.rewind.backed_up import BackedUp, BackedUpStates
from context_node.cli.backup.rewind.contexts import rewind
from context_node.cli.backup.rewind.fields import with_default_policy
from context_node.cli.backup.rewind.policies import rewind_policies
from context_node.cli.backup.rewind.timeline import Timeline
from context_node.cli.backup.sources import Sources
from context_node.cli.remote.client import reason
from context_node.cli.remote.concurrency import for_each
from context_node.cli.remote.progress import ProgressBar
from context_node.jobs.archive.reader import ArchivedContextRow, ArchiveReader
from context_node.jobs.backup.erasures import KnownErasures
from context_node.jobs.backup.format import BackupBatch
from context_node.jobs.backup.row_checks import MALFORMED
from context_node.jobs.backup.usage_rows import RestoredUsage
from context_node.state.api.errors import Unprocessable
from context_node.state.shard.commands import PolicyRecord
from context_node.state.shard.context import ContextMeta, read_meta
from context_node.state.shard.erasures import erased_seqs
from context_node.state.shard.member_records import erase_member, known_users
from contextstore import AsyncStore, Conflict, InvalidRequest, TooLarge

CONTEXTS_AT_ONCE = 8


@dataclass(slots=True)
class Extended:
    """What the archive has added to a restore."""

    until_ms: int
    """The restore has every write before this time, except those of the failed contexts. 0 if that
    is unknown."""
    added: int = 0
    added_messages: int = 0
    extended: int = 0
    failed: int = 0
    rewound: int = 0
    """The contexts that were written after the target time."""
    later: int = 0
    """The contexts that were created after the target time."""
    inexact: int = 0
    inexact_policies: list[str] = field(default_factory=list)


class Extension:
    """Extends one restore. Call `note` for each batch of the backup, then `policies`, `run` and
    `close`.

    Args:
        target_ms: The time after which no write is taken, if any.
        undoes_erasures: Whether the erasures after that time are not to be repeated.
    """

    def __init__(
        self,
        archive: ArchiveReader,
        sources: Sources,
        known: KnownErasures,
        target_ms: int | None,
        *,
        undoes_erasures: bool,
    ) -> None:
        assert sources.rows is not None
        self._archive, self._sources, self._rows = archive, sources, sources.rows
        self._known, self._target_ms, self._undoes_erasures = known, target_ms, undoes_erasures
        self._backed_up_ms = sources.manifest.started_at_ms if sources.manifest else 0
        until_ms = max(self._backed_up_ms, self._rows.complete_ms)
        self.result = Extended(min(until_ms, target_ms or until_ms))
        self._policies: set[str] = set()
        self._backed_up: dict[int, tuple[int, int]] = {}
        """The revision and the last seq of each context in the backup."""
        self._states = BackedUpStates()

    def note(self, rows: BackupBatch) -> None:
        """Remember how far the backup has a context."""
        if rows.header is not None:
            meta = read_meta(rows.header.context.record)
            self._backed_up[_key(rows.header.context.id, meta)] = meta.revision, meta.last_seq
        if self._target_ms is not None:
            self._states.add(rows)

    async def policies(self, backed_up: list[PolicyRecord]) -> list[PolicyRecord]:
        """Return the newest version of each policy of the backup and the archive."""
        has_inherited = self._rows.is_former or not self._rows.first_shard
        archived = await self._archive.policies(has_inherited=has_inherited)
        if self._target_ms is not None:
            rewound = rewind_policies(archived, backed_up, self._target_ms)
            archived, self.result.inexact_policies = rewound
        records = sorted([*archived, *backed_up], key=lambda record: record.generation)
        by_name = {record.name: record for record in records}
        self._policies = set(by_name)
        return [by_name[name] for name in sorted(by_name)]

    async def run(self, client: AsyncStore, *, quiet: bool) -> None:
        """Load the newer contexts. One that fails stays as the backup has it, and is counted.

        Raises `ArchiveError` or `ContextStoreError` if the archive or the cluster is unavailable.
        """
        totals = await self._archive.totals(first_shard=self._rows.first_shard)
        with ProgressBar("archive", totals.contexts, unit=" contexts", quiet=quiet) as progress:
            backup_id = self._sources.id
            uploader = Uploader(client, self._archive, lambda *_: None, progress.say, backup_id)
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

            async with aclosing(self._archive.contexts_of(self._rows)) as rows:
                await for_each(newest(rows), recover, CONTEXTS_AT_ONCE)

    async def add_usage(self, usage: RestoredUsage) -> None:
        """Add the sums that accounts have in the archive."""
        # An archive that has not said how far it is has usually been running all along.
        is_newer = not 0 < self._rows.complete_ms < self._backed_up_ms
        await add_archived(
            usage, self._archive, self._rows, is_newer=is_newer, target_ms=self._target_ms
        )

    def close(self) -> None:
        self._states.close()

    async def _recover(self, uploader: Uploader, row: ArchivedContextRow) -> None:
        latest = await restorable(self._archive, row)
        backed_up = self._backed_up.get(_key(row.id, latest.meta))
        erasures = self._known.of(row.id, latest.meta, self._archive.cluster_id)
        members = self._known.members_of(row.id, latest.meta, self._archive.cluster_id)
        if erasures == [0]:
            # The cluster purges it again, so that it also leaves the archive.
            if backed_up is None:
                empty = replace(latest, last_seq=0, unsealed={})
                empty.meta.config = with_default_policy(empty.meta.config)  # Its own may be gone.
                await uploader.upload(empty, erasures, self._policies)
            return
        if backed_up and not (
            latest.meta.revision > backed_up[0] and latest.last_seq >= backed_up[1]
        ):
            return
        if (context := await self._at_target(latest)) is None:
            return
        for user in members:
            erase_member(context.meta, user)
        await uploader.upload(context, erasures, self._policies)
        if backed_up is None:
            self.result.added += 1
            self.result.added_messages += context.last_seq
        else:
            self.result.extended += 1

    async def _at_target(self, latest: Restorable) -> Restorable | None:
        """Return a context as it was at the target time, or None if it is not to be loaded."""
        if self._target_ms is None:
            return latest
        if latest.meta.created_at_ms > self._target_ms:
            self.result.later += 1
            return None
        timeline = Timeline(latest.meta, self._target_ms)
        if not timeline.has_later_writes:
            return latest
        backed_up = self._backed_up_state(latest)
        context, is_exact = None, False
        if not (self._undoes_erasures and backed_up and self._has_more(backed_up, latest)):
            try:
                context, is_exact = await rewind(
                    self._archive, latest, timeline, backed_up, self._policies
                )
            except (*MALFORMED, Unprocessable) as error:
                raise ContextFailed("It cannot be read; it may be of a newer version.") from error
        self.result.rewound += 1
        self.result.inexact += not is_exact
        return context

    def _backed_up_state(self, latest: Restorable) -> BackedUp | None:
        """Return the backup's state of a context, without the members who were erased since."""
        found = self._states.get(latest.row.id, latest.meta.created_at_ms)
        if found is not None:
            copy = latest.row.id, found.meta, self._sources.cluster_id, self._backed_up_ms
            for user in self._known.members_of(*copy):
                erase_member(found.meta, user)
        return found

    def _has_more(self, backed_up: BackedUp, latest: Restorable) -> bool:
        """Whether the backup has a message or a member whose erasure is to be undone."""
        older = backed_up.meta
        copy = latest.row.id, older, self._sources.cluster_id, self._backed_up_ms
        staying = {*erased_seqs(older.history.erasures), *self._known.of(*copy)}
        erased = set(erased_seqs(latest.meta.history.erasures)) - staying
        has_member = not set(known_users(older)) <= set(known_users(latest.meta))
        return has_member or any(seq <= older.last_seq for seq in erased)


def _key(context_id: str, meta: ContextMeta) -> int:
    """Identify a context across restores. A hash takes less memory than millions of ids."""
    return hash((context_id, meta.created_at_ms))
