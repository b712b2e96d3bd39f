"""Defines the options, help and output of `contextstore import` and `contextstore export`."""

import asyncio
import gzip
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO, cast

import click

from context_node.cli.conversations.deletions import purge_deleted, read_digests, with_deletions
from context_node.cli.conversations.exporter import Exporter, resume_point
from context_node.cli.conversations.importer import Importer, ImportOptions, ImportReport, dry_run
from context_node.cli.conversations.owners import WITHOUT_OWNER
from context_node.cli.remote.client import REQUEST_ERRORS, connected, reason
from context_node.cli.remote.options import (
    concurrency_option,
    interruptible,
    metadata_query,
    node_options,
    quiet_option,
    resumable,
    selector_options,
)
from context_node.cli.remote.progress import ProgressBar
from context_node.server.exits import CannotStart, WorkFailed
from context_windows.errors import InvalidFileError
from context_windows.preparation.new_messages import ROLES
from context_windows.readers.dates import DATE_ORDERS, DateOrder
from context_windows.readers.files import ConversationFile, open_conversations
from context_windows.readers.text import printable


def _roles(
    _context: click.Context, _option: click.Parameter, given: tuple[str, ...]
) -> dict[str, str]:
    roles = {name.lower(): role for name, _, role in (text.rpartition("=") for text in given)}
    if "" in roles or not ROLES.issuperset(roles.values()):
        raise click.BadParameter(f"use NAME=ROLE, with one of {', '.join(sorted(ROLES))}.")
    return roles


def _encoding(_context: click.Context, _option: click.Parameter, given: str | None) -> str | None:
    try:
        "a".encode("utf-8" if given is None else given)
    except LookupError, UnicodeError:
        raise click.BadParameter("use a name such as cp1252, mac-roman or shift-jis.") from None
    return given


@click.command("import")
@click.argument("file", metavar="FILE")
@node_options
@click.option(
    "--dry-run",
    "is_dry_run",
    is_flag=True,
    help="Only show how FILE would be read. Needs no node, and checks no sizes or settings.",
)
@click.option(
    "--previous",
    metavar="OLD_FILE",
    help="The file of the previous import. Chats and messages that it has, and FILE lacks, were"
    " deleted since, and are removed from the store for good.",
)
@click.option(
    "--role",
    "roles",
    multiple=True,
    metavar="NAME=ROLE",
    callback=_roles,
    help="What a role in FILE stands for, such as support=assistant. May be repeated.",
)
@click.option(
    "--encoding",
    metavar="NAME",
    callback=_encoding,
    help="Encoding of FILE, such as cp1252. UTF-8, UTF-16 and UTF-32 are detected.",
)
@click.option(
    "--date-order",
    type=click.Choice(DATE_ORDERS),
    help="Order of day, month and year in a table whose dates do not show it, such as 03/04/2026.",
)
@click.option(
    "--user-field",
    metavar="FIELD",
    help="The field that names a chat's owner, such as created_by or account.id. Default: the only"
    " one of user, user_id, owner_id, customer_id and resource_id.",
)
@click.option("--user", metavar="ID", help="Owner of all chats, for the file of one person.")
@click.option("--prefix", default="", metavar="TEXT", help="Text to add before every id.")
@click.option(
    "--model",
    metavar="NAME",
    help="Model of every context, which decides how tokens are counted. Default: the model in the"
    " file, or the node's default.",
)
@click.option(
    "--budget",
    type=click.IntRange(1, 10_000_000),
    metavar="TOKENS",
    help="Budget of every context. Default: the budget in the file, or the node's default.",
)
@concurrency_option("conversations imported", default=8, most=256)
@click.option(
    "--batch",
    type=click.IntRange(1, 1000),
    default=100,
    show_default=True,
    help="Maximum number of messages in one append.",
)
@click.option(
    "--keep-order",
    is_flag=True,
    help="Accept conversations whose times go backwards, in the order of FILE.",
)
@click.option(
    "--trust-policies",
    is_flag=True,
    help="Also create the file's policies that call a model or a webhook.",
)
@quiet_option
@resumable
async def import_command(
    file: str,
    url: str,
    key: str | None,
    is_dry_run: bool,
    previous: str | None,
    roles: dict[str, str],
    encoding: str | None,
    date_order: DateOrder | None,
    user_field: str | None,
    user: str | None,
    prefix: str,
    model: str | None,
    budget: int | None,
    concurrency: int,
    batch: int,
    keep_order: bool,
    trust_policies: bool,
    quiet: bool,
) -> None:
    """Import conversations from FILE; `-` is standard input. These formats are detected:

    \b
    - JSON Lines or a JSON array of {"id": "chat-1", "messages": […]}, with messages of any SDK
    - the rows of a table as JSON or CSV: {"chat_id": 1, "role": "bot", "content": "Hi"}
    - ShareGPT: {"conversations": [{"from": "human", "value": "Hi"}]}
    - an export of ChatGPT or Claude: the ZIP archive, or its conversations.json
    - an export of LibreChat or Open WebUI, as JSON
    - a log of Claude Code, Codex, Gemini CLI, pi, SWE-agent or mini-swe-agent
    - a JSON array of the messages of one conversation

    FILE may be compressed with gzip. A conversation without an id gets one derived from its
    content. Edited and regenerated messages are imported as branches, and the version that the chat
    app showed is the active one. Images and other files are imported if the export has them.

    Files from `contextstore export` also carry each context's settings and policy. Missing policies
    are created, which needs a key of scope admin.

    Messages keep their timestamps. Common names such as `created_at`, `sender` and `bot` are
    understood, and the command reports how it interpreted them. Unknown fields become metadata,
    which is never sent to a model.

    A conversation fails if, for example, a role or timestamp cannot be read. Its position in FILE
    is reported, the others are still imported, and the exit code is 1. After a fix or an
    interruption, run the same command again: it skips messages that already exist.

    Examples:

    \b
        contextstore import chats.jsonl
        contextstore import tuesday.jsonl --previous monday.jsonl
        contextstore import messages.csv --role support=assistant --dry-run
        contextstore import chats.jsonl.gz --model gpt-5.2 --budget 4000 --prefix archive:
        contextstore import chatgpt-export.zip --user 42 --prefix chatgpt:
        zcat chats.jsonl.gz | contextstore import - --url http://node:4000
    """
    started = time.monotonic()
    if "" in (user_field, user) or (user_field and user):
        raise click.UsageError("Give a value to either --user-field or --user.")
    options = ImportOptions(
        prefix, model, budget, concurrency, batch, trust_policies, keep_order, user_field, user
    )
    opened = partial(_opened, roles=roles, encoding=encoding, date_order=date_order)
    if previous is not None:
        await _repeat_deletions(file, previous, opened, options, None if is_dry_run else (url, key))
    with opened(file) as conversations:
        if is_dry_run:
            with ProgressBar("read", conversations.size, unit="B", quiet=quiet) as progress:
                report = await dry_run(conversations, progress, options)
            click.echo(
                f"Would import {report.contexts:,} contexts with {report.appended:,} messages."
            )
            _finish(report, options, "would fail; see above.")
            return
        async with connected(url, key) as client:
            with ProgressBar("import", conversations.size, unit="B", quiet=quiet) as progress:
                report = await Importer(client, options, progress).run(conversations)
    seconds = time.monotonic() - started
    rate = f" ({report.appended / seconds:,.0f} messages/s)" if report.appended and seconds else ""
    click.echo(
        f"Imported {report.contexts:,} contexts: {report.appended:,} messages appended,"
        f" {report.present:,} already existed, in {seconds:.1f} s{rate}."
    )
    _finish(
        report,
        options,
        "failed; see above. Correct them and run the same command again. It skips messages that"
        " already exist.",
    )


async def _repeat_deletions(
    file: str,
    previous: str,
    opened: Callable[[str], AbstractContextManager[ConversationFile]],
    options: ImportOptions,
    node: tuple[str, str | None] | None,
) -> None:
    """Purge the chats that have lost something since the `previous` file. `node` is a URL and an
    API key, or None for a dry run."""
    if not await asyncio.to_thread(Path(file).is_file):
        raise click.UsageError("With --previous, FILE is read twice, so it must be a regular file.")
    with opened(file) as conversations:
        present = await read_digests(conversations)
    with opened(previous) as conversations:
        if node is None:
            count = len([_ async for _ in with_deletions(conversations, present, options)])
            click.echo(f"Would first purge {count:,} contexts that were deleted or changed since.")
            return
        async with connected(*node) as client:
            report = await purge_deleted(client, conversations, present, options)
    click.echo(f"Purged {report.purged:,} contexts that were deleted or changed since.")
    for context_id in sorted(report.kept):
        click.echo(f"Kept {context_id}, which has messages that are in neither file.", err=True)


@contextmanager
def _opened(
    file: str, roles: Mapping[str, str], encoding: str | None, date_order: DateOrder | None
) -> Iterator[ConversationFile]:
    try:
        with open_conversations(file, roles, encoding, date_order) as conversations:
            yield conversations
    except InvalidFileError as error:
        raise CannotStart(error.message) from None


def _finish(report: ImportReport, options: ImportOptions, failure: str) -> None:
    """Print how the import interpreted the file and what it left out. If any conversations failed,
    raise `WorkFailed` with their count followed by the text `failure`."""
    for what, number in sorted(report.notes.items()):
        click.echo(f"{printable(what)}: {number:,}", err=True)
    for what, number in report.left_out.most_common():
        click.echo(f"Left out {printable(what)}: {number:,}", err=True)
    if report.failed:
        noun = "conversation" if report.failed == 1 else "conversations"
        raise WorkFailed(f"{report.failed:,} {noun} {failure}")
    if options.user_field and report.notes[WITHOUT_OWNER] >= report.contexts > 0:
        raise WorkFailed(
            f"No conversation has the field `{options.user_field}`, so none has an owner. Correct"
            " --user-field, and run the command again."
        )


@click.command("export")
@click.argument("file", metavar="FILE", default="-")
@node_options
@selector_options
@click.option(
    "--notes",
    is_flag=True,
    help="Keep the notes of your staff with --prefix or --where, such as to move a tenant.",
)
@click.option(
    "--resume",
    is_flag=True,
    help="Continue after the last complete line of FILE, after an interruption.",
)
@concurrency_option("contexts fetched", default=4, most=64)
@quiet_option
@interruptible("Stopped. To continue a FILE, run the same command with --resume.")
async def export_command(
    file: str,
    url: str,
    key: str | None,
    prefix: str,
    metadata: dict[str, str],
    notes: bool,
    resume: bool,
    concurrency: int,
    quiet: bool,
) -> None:
    """Export contexts with their whole histories as JSON Lines, ordered by id. Without FILE, or
    with `-`, the output is standard output.

    Each line is a consistent snapshot of one context: its id, settings, metadata, policy and all
    messages. `contextstore import` reads this format.

    By default, all contexts are exported except deleted ones. Use --prefix or --where to export one
    user's data, including deleted contexts that can still be restored. The notes of your staff look
    erased in such an export, unless you add --notes.

    An export is not a backup. It keeps messages with their timestamps, pins and edited versions,
    but not summaries or past windows. Use `contextstore backup` to keep everything.

    Examples:

    \b
        contextstore export chats.jsonl
        contextstore export chats.jsonl --resume
        contextstore export --prefix user-42: | gzip > user-42.jsonl.gz
        contextstore export | contextstore import - --url http://other:4000
    """
    if resume and (file == "-" or file.endswith(".gz")):
        raise CannotStart("--resume works only with an uncompressed FILE.")
    selector = ({"prefix": prefix} if prefix else {}) | metadata_query(metadata)
    has_notes = notes or not selector
    async with connected(url, key) as client:
        after = resume_point(Path(file)) if resume else ""
        with (
            output(file, resume) as out,
            ProgressBar("export", None, unit=" contexts", quiet=quiet) as progress,
        ):
            exporter = Exporter(client, out, progress, has_notes=has_notes, concurrency=concurrency)
            try:
                report = await exporter.run(selector, after)
            except REQUEST_ERRORS as error:
                raise WorkFailed(
                    f"{reason(error)} The output has only complete lines; continue with --resume."
                ) from error
    skipped = f" ({report.skipped:,} already existed)" if report.skipped else ""
    click.echo(
        f"Exported {report.contexts:,} contexts, {report.messages:,} messages{skipped}.", err=True
    )
    if not has_notes:
        click.echo("Any notes of your staff are left out; --notes keeps them.", err=True)
    if report.failed:
        raise WorkFailed(
            f"{report.failed:,} contexts failed; see above. The output does not contain them."
        )


@contextmanager
def output(file: str, resume: bool) -> Iterator[IO[bytes]]:
    """Open the file that an export writes to. `-` means standard output, and a name ending in `.gz`
    is compressed. Only its owner can read the file.

    Raises `CannotStart` if the file cannot be written, or if it already has content and `resume` is
    false.
    """
    if file == "-":
        yield sys.stdout.buffer
        return
    path = Path(file)
    try:
        if not resume and path.exists() and path.stat().st_size:
            raise CannotStart(
                f"{file} already exists. Continue it with --resume, or use another name."
            )
        if not path.exists():
            path.touch(mode=0o600)
        elif path.is_file():
            with suppress(PermissionError):  # Another user's file keeps the mode that they chose.
                path.chmod(0o600)
        opened = gzip.GzipFile(path, "wb") if file.endswith(".gz") else path.open("ab")
    except OSError as error:
        raise CannotStart(f"{file} cannot be written: {error.strerror}.") from error
    with opened as out:
        yield cast(IO[bytes], out)
