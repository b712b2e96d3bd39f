"""Checks that the objects of a backup are there, and that their content is right."""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

from context_node.admission.scheduler import gather_all
from context_node.backup.catalog import (
    REQUESTS_MAX,
    Entry,
    damaged_path,
    is_id,
    list_entries,
    writer_of,
)
from context_node.backup.destination import Destination
from context_node.backup.errors import BackupDamaged, BackupError
from context_node.backup.manifest import Manifest, StoredObject
from context_node.backup.objects import OBJECTS, read_object

READS_MAX: Final = 4
"""Maximum number of objects that are read at once."""


class Survey(NamedTuple):
    """All that a destination has."""

    entries: list[Entry]
    """The oldest first. `problem` also covers missing objects."""
    objects: dict[str, int]
    """The sizes of the listed objects, by path. They were listed before `entries`."""
    folders: set[str]
    """The ids of the backups that wrote them."""


async def survey(destination: Destination) -> Survey:
    """List backups and objects, and compare them. Reads no object. Raises `BackupError`."""
    listed = {
        file.path: file.bytes
        async for file in destination.files(OBJECTS)
        if is_id(writer_of(file.path))
    }
    folders = set(map(writer_of, listed))
    entries = await list_entries(destination, folders)
    needed = (one for entry in entries if entry.is_finished for one in entry.objects())
    unlisted = (one for one in needed if listed.get(one.path) != one.bytes)
    lost = noted_damage(entries) | await absent_objects(destination, unlisted)
    for position, entry in enumerate(entries):
        paths = [one.path for one in entry.objects() if one.path in lost]
        if paths and entry.is_finished:
            text = "\n".join(f"{path} is missing or damaged." for path in paths)
            entries[position] = replace(entry, problem=BackupDamaged(text))
    return Survey(entries, listed, folders)


def noted_damage(entries: Iterable[Entry]) -> set[str]:
    """The paths of the files that `check_backup` has found damaged."""
    notes = (str(entry.problem) for entry in entries if entry.problem is not None)
    return {line.partition(" ")[0] for note in notes for line in note.splitlines()}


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

    await gather_all(read() for _ in range(READS_MAX))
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
