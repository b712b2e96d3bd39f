"""Checks that the objects of a backup are there, and that their content is right."""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from context_node.backup.catalog import REQUESTS_MAX, damaged_path
from context_node.backup.destination import Destination
from context_node.backup.errors import BackupDamaged, BackupError
from context_node.backup.manifest import Manifest, StoredObject
from context_node.backup.objects import read_object

READS_MAX: Final = 4
"""Maximum number of objects that are read at once."""


async def check_backup(
    destination: Destination,
    manifest: Manifest,
    on_progress: Callable[[int], None] = lambda _bytes: None,
) -> None:
    """Read all objects. Raises `BackupDamaged`, which names each damaged one, and `BackupError`.

    `on_progress` gets the bytes read so far. The result is noted in the destination if that is
    writable, so that `list` shows damage and no backup builds on it.
    """
    problems: list[str] = []
    objects, done = manifest.objects(), 0

    async def read() -> None:
        nonlocal done
        for one in objects:
            try:
                await read_object(destination, one)
            except BackupDamaged as error:
                problems.append(str(error))
            done += one.bytes
            on_progress(done)

    for failure in await asyncio.gather(
        *(read() for _ in range(READS_MAX)), return_exceptions=True
    ):
        if failure is not None:
            raise failure
    text, note = "\n".join(sorted(problems)), damaged_path(manifest.id)
    with suppress(BackupError):
        if problems:
            await destination.put(note, text.encode())
        elif await destination.info(note):
            await destination.delete(note)
    if problems:
        raise BackupDamaged(f"Backup {manifest.name} is damaged:\n{text}")


async def absent_objects(destination: Destination, objects: Iterable[StoredObject]) -> set[str]:
    """The paths of those objects that are missing or have another size. Reads no content."""
    wanted = list({one.path: one for one in objects}.values())
    absent: set[str] = set()
    for start in range(0, len(wanted), REQUESTS_MAX):
        batch = wanted[start : start + REQUESTS_MAX]
        found = await asyncio.gather(*(destination.info(one.path) for one in batch))
        absent.update(
            one.path
            for one, info in zip(batch, found, strict=True)
            if info is None or info.bytes != one.bytes
        )
    return absent
