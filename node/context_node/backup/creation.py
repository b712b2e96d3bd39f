"""Makes a backup.

1. Write `running/ID`, and `progress/ID.json` with the objects of the base.
2. Check that the base still exists. A `prune` that removes it later will see the progress.
3. Copy the shards, and write the progress now and then.
4. Check that all objects exist, and that `prune` has not cancelled the backup.
5. Write the manifest.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec.structs import replace

from context_node.backup import catalog
from context_node.backup.catalog import Entry, list_entries
from context_node.backup.destination import Destination
from context_node.backup.errors import BackupDamaged, BackupError, BackupFailed, BackupRefused
from context_node.backup.manifest import (
    Manifest,
    ShardBackup,
    StoredObject,
    check_versions,
    encode_manifest,
)
from context_node.backup.objects import OBJECT_BYTES, Uploads, encode_policies
from context_node.backup.parts import Policies
from context_node.backup.shard_copy import ShardCopy
from context_node.backup.sources import BackupInput, Origin, ShardReader
from context_node.backup.verification import absent_objects, noted_damage
from context_node.replication.shards import SYSTEM_SHARD

SHARDS_AT_ONCE: Final = 3
"""So the node is read while objects are sent. It paces its reads itself."""

PROGRESS_S: Final = 10.0
"""Maximum time between two writes of the progress. It shows that the backup is alive."""

PROGRESS_SHARE: Final = 50
"""The progress is also written whenever this many times its size was sent."""

_TICK_S: Final = 0.1
_LAST_WRITE_S: Final = 5.0


class NameTaken(BackupRefused):
    """A finished backup has the name. `manifest` is None if it is unreadable."""

    def __init__(self, url: str, name: str, manifest: Manifest | None) -> None:
        super().__init__(f"{url} has a backup {name} already; give another name.")
        self.manifest = manifest


class Progress(NamedTuple):
    """How far a backup is."""

    share: float
    """In [0, 1]."""
    contexts: int
    messages: int
    sent_bytes: int


class Creation:
    """One backup of `origin`, whose rows `backup_input` has.

    - `name`: None names it by its id.
    - `is_full`: send everything, also what an earlier backup has.
    - `warnings`: see `Manifest.warnings`.
    - `on_progress` is called several times a second, `on_notice` with sentences for the user.
    """

    def __init__(
        self,
        destination: Destination,
        backup_input: BackupInput,
        origin: Origin,
        *,
        name: str | None = None,
        is_full: bool = False,
        warnings: Sequence[str] = (),
        on_progress: Callable[[Progress], None] = lambda _progress: None,
        on_notice: Callable[[str], None] = lambda _sentence: None,
        object_bytes: int = OBJECT_BYTES,
    ) -> None:
        """Raises `BackupRefused` for an invalid name, and for rows of another version."""
        check_versions(origin.versions, "The cluster")
        backup_id = catalog.new_id(origin.now_ms, name)
        self._manifest = Manifest(
            id=backup_id,
            name=catalog.name_in(backup_id),
            cluster_id=origin.cluster_id,
            versions=origin.versions,
            started_at_ms=origin.now_ms,
            warnings=list(warnings),
            shards=[ShardBackup()] * origin.shards,
        )
        self._began_s = time.monotonic()
        self._destination = destination
        self._input = backup_input
        self._is_full = is_full
        self._on_progress = on_progress
        self._on_notice = on_notice
        self._uploads = Uploads(destination, backup_id, object_bytes)
        self._readers = [ShardReader(backup_input, shard) for shard in range(origin.shards)]
        self._copies: dict[int, ShardCopy] = {}
        self._progress_bytes = 0

    async def run(self) -> Manifest:
        """Returns the manifest. Raises `NameTaken`, and other `BackupError`s; the next backup then
        continues this one."""
        entries = await list_entries(self._destination)
        for entry in entries:
            if entry.is_finished and entry.name == self._manifest.name:
                raise NameTaken(self._destination.url, entry.name, entry.manifest)
        self._manifest = replace(self._manifest, seen=[entry.id for entry in entries])
        await self._destination.put(catalog.running_path(self._manifest.id), b"")
        try:
            await self._choose_base(entries)
            manifest = await self._with_progress()
        except BaseException:
            with suppress(BackupError, TimeoutError):
                async with asyncio.timeout(_LAST_WRITE_S):
                    await self._write_progress(has_failed=True)
            raise
        await self._publish(manifest)
        return manifest

    async def _choose_base(self, entries: list[Entry]) -> None:
        """Take over each shard from the newest backup that has it, as far as its objects are
        intact. The progress names them before they are checked."""
        bases = [] if self._is_full else self._usable(entries)
        shards = [
            next((one.shards[shard] for one in bases if one.shards[shard].layers), ShardBackup())
            for shard in range(len(self._readers))
        ]
        policies = next((one.policies for one in bases if one.policies), None)
        self._manifest = replace(self._manifest, shards=shards, policies=policies)
        await self._write_progress()
        await self._destination.put(catalog.LATEST, self._manifest.id.encode())
        for base in bases:
            path = catalog.manifest_path if base.finished_at_ms else catalog.running_path
            if await self._destination.info(path(base.id)) is None:
                await self._choose_base([one for one in entries if one.id != base.id])
                return
        lost = noted_damage(entries) | await absent_objects(
            self._destination, self._manifest.objects()
        )
        if any(one.path in lost for one in self._manifest.objects()):
            self._on_notice("Objects of earlier backups are damaged; their rows are sent again.")
            self._manifest = replace(
                self._manifest, shards=[_intact(shard, lost) for shard in shards], policies=None
            )

    def _usable(self, entries: list[Entry]) -> list[Manifest]:
        """The newest complete backup of this cluster, after the unfinished ones since."""
        own, found = self._manifest, []
        for entry in reversed(entries):
            one = entry.manifest
            if (
                one is not None
                and (one.cluster_id, len(one.shards)) == (own.cluster_id, len(own.shards))
                and one.versions == own.versions
                and not one.warnings
            ):
                found.append(one)
                if entry.is_finished:
                    break
        return found

    async def _with_progress(self) -> Manifest:
        try:
            async with asyncio.TaskGroup() as tasks:
                reporting = tasks.create_task(self._report())
                shards = iter(range(len(self._readers)))

                async def copy() -> None:
                    for shard in shards:
                        await self._copy_shard(shard)

                await asyncio.wait([tasks.create_task(copy()) for _ in range(SHARDS_AT_ONCE)])
                manifest = replace(self._state(), policies=await self._copy_policies())
                if absent := await absent_objects(self._destination, manifest.objects()):
                    raise BackupFailed(f"{min(absent)} was removed during the backup; try again.")
                reporting.cancel()
        except ExceptionGroup as group:
            raise group.exceptions[0] from None
        elapsed_ms = round((time.monotonic() - self._began_s) * 1000)
        return replace(
            manifest,
            finished_at_ms=manifest.started_at_ms + elapsed_ms,
            sent_bytes=self._uploads.sent_bytes,
        )

    async def _copy_shard(self, shard: int) -> None:
        reader, base = self._readers[shard], self._manifest.shards[shard]
        try:
            self._copies[shard] = ShardCopy(reader, base, self._uploads)
            await self._copies[shard].run()
        except BackupDamaged as error:
            self._on_notice(f"{error} Shard {shard} is sent again.")
            self._copies[shard] = ShardCopy(reader, ShardBackup(), self._uploads)
            try:
                await self._copies[shard].run()
            except BackupDamaged as again:
                raise BackupFailed(f"The destination loses data: {again}") from None

    async def _copy_policies(self) -> StoredObject:
        """After the contexts, so that none of them knows a newer policy."""
        copies = [copy.policies for _, copy in sorted(self._copies.items())]
        system = await ShardReader(self._input, SYSTEM_SHARD).state()
        data = encode_policies(Policies(system.policies, copies))
        known = self._manifest.policies
        if known is not None and await self._destination.get(known.path) == data:
            return known
        return await self._uploads.put(data)

    async def _report(self) -> None:
        written_s, written_bytes = time.monotonic(), 0
        while True:
            await asyncio.sleep(_TICK_S)
            copies, sent = self._copies.values(), self._uploads.sent_bytes
            self._on_progress(
                Progress(
                    sum(copy.share for copy in copies) / len(self._readers),
                    sum(copy.contexts for copy in copies),
                    sum(copy.messages for copy in copies),
                    sent,
                )
            )
            is_worth = sent - written_bytes >= PROGRESS_SHARE * self._progress_bytes
            if is_worth or time.monotonic() - written_s >= PROGRESS_S:
                written_s, written_bytes = time.monotonic(), sent
                await self._write_progress()

    def _state(self) -> Manifest:
        shards, warnings = list(self._manifest.shards), list(self._manifest.warnings)
        for shard, copy in self._copies.items():
            shards[shard] = copy.state()
        if missing := sum(copy.missing for copy in self._copies.values()):
            warnings.append(f"It lacks {missing:,} messages that are only in the archive.")
        sent = self._uploads.sent_bytes
        return replace(self._manifest, shards=shards, warnings=warnings, sent_bytes=sent)

    async def _write_progress(self, *, has_failed: bool = False) -> None:
        await self._check_not_cancelled()
        data = encode_manifest(replace(self._state(), has_failed=has_failed))
        self._progress_bytes = len(data)
        await self._destination.put(catalog.progress_path(self._manifest.id), data)

    async def _check_not_cancelled(self) -> None:
        if await self._destination.info(catalog.running_path(self._manifest.id)) is None:
            raise _Cancelled("`contextstore backup prune` has cancelled this backup; try again.")

    async def _publish(self, manifest: Manifest) -> None:
        destination, path = self._destination, catalog.manifest_path(manifest.id)
        await self._check_not_cancelled()
        await destination.put(path, encode_manifest(manifest))
        try:
            # `prune` cancels first and then looks for the manifest, so one of the two notices.
            await self._check_not_cancelled()
        except _Cancelled:
            await destination.delete(path)
            raise
        with suppress(BackupError):  # They go with the backup at the latest.
            await destination.put(catalog.LATEST, manifest.id.encode())
            await destination.delete(catalog.progress_path(manifest.id))
            await destination.delete(catalog.running_path(manifest.id))


class _Cancelled(BackupFailed):
    """The file that says that the backup runs is gone."""


def _intact(shard: ShardBackup, lost: set[str]) -> ShardBackup:
    """The layers below the first one with a lost object. They are the shard at an earlier time."""
    layers = []
    for layer in shard.layers:
        if any(one.path in lost for one in layer):
            break
        layers.append(layer)
    return ShardBackup(layers, void=shard.void)
