"""Runs `import` and `export`: opens files, connects, shows progress and prints the summary."""

import gzip
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any, cast

import click

from context_node.cli.conversations.exporter import Exporter, resume_point
from context_node.cli.conversations.files import open_conversations
from context_node.cli.conversations.importer import Importer, ImportOptions
from context_node.cli.remote.client import (
    REQUEST_ERRORS,
    connected,
    reason,
)
from context_node.cli.remote.progress import ProgressBar
from context_node.server.exits import CannotStart, WorkFailed


async def run_import(
    file: str,
    url: str,
    key: str | None,
    *,
    prefix: str,
    config: Mapping[str, Any],
    concurrency: int,
    batch: int,
    trusts_policies: bool,
    quiet: bool,
) -> None:
    """Import a file and print the summary. Raises `WorkFailed` if a conversation failed,
    `CannotStart` if the file or the node is unavailable."""
    started = time.monotonic()
    options = ImportOptions(prefix, tuple(config.items()), concurrency, batch, trusts_policies)
    with open_conversations(file) as conversations:
        async with connected(url, key) as client:
            with ProgressBar(
                "import", conversations.size, unit="B", is_bytes=True, quiet=quiet
            ) as progress:
                report = await Importer(client, options, progress).run(conversations)
    seconds = time.monotonic() - started
    rate = f" ({report.appended / seconds:,.0f} messages/s)" if report.appended and seconds else ""
    click.echo(
        f"Imported {report.contexts:,} contexts: {report.appended:,} messages appended,"
        f" {report.present:,} already existed, in {seconds:.1f} s{rate}."
    )
    for what, number in report.left_out.most_common():
        click.echo(f"Left out {what}: {number:,}", err=True)
    if report.failed:
        noun = "conversation" if report.failed == 1 else "conversations"
        raise WorkFailed(
            f"{report.failed:,} {noun} failed; see above. Correct them and run the same"
            " command again. It skips messages that already exist."
        )


async def run_export(
    file: str,
    url: str,
    key: str | None,
    *,
    selector: Mapping[str, str],
    resume: bool,
    concurrency: int,
    quiet: bool,
) -> None:
    """Export to a file and print the summary. Raises `WorkFailed` or `CannotStart`."""
    if resume and (file == "-" or file.endswith(".gz")):
        raise CannotStart("--resume works only with an uncompressed FILE.")
    async with connected(url, key) as client:
        after = resume_point(Path(file)) if resume else ""
        with (
            output(file, resume) as out,
            ProgressBar("export", None, unit=" contexts", quiet=quiet) as progress,
        ):
            try:
                report = await Exporter(client, out, progress, concurrency=concurrency).run(
                    selector, after
                )
            except REQUEST_ERRORS as error:
                raise WorkFailed(
                    f"{reason(error)} The output has only complete lines; continue with --resume."
                ) from error
    skipped = f" ({report.skipped:,} already existed)" if report.skipped else ""
    click.echo(
        f"Exported {report.contexts:,} contexts, {report.messages:,} messages{skipped}.", err=True
    )
    if report.failed:
        raise WorkFailed(
            f"{report.failed:,} contexts failed; see above. The output does not contain them."
        )


@contextmanager
def output(file: str, resume: bool) -> Iterator[IO[bytes]]:
    """Open the output: standard output for `-`, gzip for a name with `.gz`. Raises `CannotStart`
    if the file exists or cannot be written."""
    if file == "-":
        yield sys.stdout.buffer
        return
    path = Path(file)
    try:
        if not resume and path.exists() and path.stat().st_size:
            raise CannotStart(
                f"{file} already exists. Continue it with --resume, or use another name."
            )
        opened = gzip.GzipFile(path, "wb") if file.endswith(".gz") else path.open("ab")
    except OSError as error:
        raise CannotStart(f"{file} cannot be written: {error.strerror}.") from error
    with opened as out:
        yield cast(IO[bytes], out)
