"""Runs `contextstore backup list`, `verify` and `prune`. They need no cluster."""

import os
import time
from typing import Any

import click

from context_node.backup.catalog import Entry, find_backup
from context_node.backup.destination import open_destination
from context_node.backup.errors import BackupDamaged
from context_node.backup.pruning import Retention, prune
from context_node.backup.verification import check_backup, survey
from context_node.cli.backup.results import contents, exit_codes, print_result, summary
from context_node.cli.cluster.text import table
from context_node.cli.remote.progress import ProgressBar
from context_node.contexts.window.items import timestamp
from context_node.health.cluster_view import bytes_text

COLUMNS = ("NAME", "STATE", "STARTED", "CLUSTER", "CONTEXTS", "MESSAGES", "SIZE", "SENT")


async def run_list(url: str, *, as_json: bool) -> None:
    """Print all backups, the oldest first."""
    with exit_codes():
        entries = (await survey(open_destination(url, os.environ))).entries
    lines = table([COLUMNS, *map(_row, entries)]) if entries else [f"{url} has no backup."]
    notes = [f"{entry.name}: {note}" for entry in entries for note in _notes(entry)]
    text = "\n".join([*lines, "", *notes] if notes else lines)
    print_result({"backups": [_described(entry) for entry in entries]}, text, as_json=as_json)


async def run_verify(url: str, name: str | None, *, as_json: bool, quiet: bool) -> None:
    """Read a backup. Ends with 2 if it is damaged."""
    with exit_codes():
        destination = open_destination(url, os.environ)
        manifest = await find_backup(destination, name)
        with ProgressBar("verify", manifest.bytes, unit="B", is_bytes=True, quiet=quiet) as bar:
            await check_backup(
                destination, manifest, lambda done: bar.reached(done, f"{bytes_text(done)} read")
            )
    for warning in manifest.warnings:
        click.echo(warning, err=True)
    sentence = f"Backup {manifest.name} is intact: {contents(manifest)}."
    print_result(summary(manifest), sentence, as_json=as_json)


async def run_prune(
    url: str,
    keep_last: int | None,
    keep_for_s: int | None,
    name: str | None,
    cluster: str,
    *,
    as_json: bool,
) -> None:
    """Remove backups, and print which."""
    retention = Retention(keep_last, None if keep_for_s is None else keep_for_s * 1000)
    with exit_codes():
        destination = open_destination(url, os.environ)
        pruned = await prune(destination, retention, time.time_ns() // 1_000_000, name, cluster)
    finished = [entry for entry in pruned.kept if entry.is_finished]
    lines = [f"Removed {entry.name} ({_state(entry)})." for entry in pruned.removed]
    lines += [
        f"{entry.name} is unfinished and stays: it may be running, or the next backup continues it."
        for entry in pruned.kept
        if not entry.is_finished
    ]
    lines.append(f"Freed {bytes_text(pruned.freed_bytes)}. Backups that stay: {len(finished)}.")
    result = {
        "removed": [entry.name for entry in pruned.removed if entry.is_finished],
        "kept": len(finished),
        "freed_bytes": pruned.freed_bytes,
    }
    print_result(result, "\n".join(lines), as_json=as_json)


def _state(entry: Entry) -> str:
    if not entry.is_finished:
        return "unfinished"
    if entry.problem is not None:
        return "damaged" if isinstance(entry.problem, BackupDamaged) else "unsupported"
    return "complete" if entry.is_sound else "partial"


def _notes(entry: Entry) -> list[str]:
    problems = str(entry.problem).splitlines() if entry.problem else []
    if len(problems) > 1:
        problems = [f"{problems[0]} It has {len(problems)} such objects; `verify` names all."]
    return [*problems, *(entry.manifest.warnings if entry.manifest else ())]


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
        **({} if manifest is None else summary(manifest) | {"cluster_id": manifest.cluster_id}),
        "id": entry.id,
        "state": _state(entry),
        "notes": _notes(entry),
    }
