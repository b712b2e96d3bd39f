"""The commands `erase`, `erase-message` and `audit` with their options and help."""

from collections.abc import Callable
from dataclasses import asdict
from typing import Any

import click
import msgspec

from context_node.cli.remote.options import node_options


def selector_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add `--prefix` and `--where`, which select the contexts of a user."""
    prefix = click.option(
        "--prefix",
        metavar="TEXT",
        callback=_prefix,
        help="Contexts whose id starts with this, and their forks.",
    )
    where = click.option(
        "--where",
        "--metadata",
        "metadata",
        multiple=True,
        metavar="KEY=VALUE",
        callback=_metadata,
        help="Contexts with this metadata field, and their forks. May be repeated.",
    )
    return prefix(where(command))


def _prefix(_context: click.Context, _option: click.Parameter, text: str | None) -> str:
    if text == "":  # An unset variable must not widen the selection.
        raise click.BadParameter("it is empty; give the beginning of ids, or omit the option.")
    return text or ""


def _metadata(
    _context: click.Context, _option: click.Parameter, given: tuple[str, ...]
) -> dict[str, str]:
    fields = {name: value for name, _, value in (text.partition("=") for text in given)}
    if len(fields) < len(given) or not all([*fields, *fields.values()]):
        raise click.BadParameter("use KEY=VALUE, such as user=42, and each KEY once.")
    return fields


@click.command("erase")
@selector_options
@node_options
@click.option("--dry-run", is_flag=True, help="Only show what would be erased.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option("--json", "as_json", is_flag=True, help="Print the receipt as JSON, with all ids.")
@click.option("--quiet", is_flag=True, help="Show no progress.")
def erase_command(
    prefix: str,
    metadata: dict[str, str],
    url: str,
    key: str | None,
    dry_run: bool,
    yes: bool,
    as_json: bool,
    quiet: bool,
) -> None:
    """Erase all contexts of a user for good, also deleted ones and all forks.

    A context must match all options. The command shows what it has found, and asks before it
    erases. After a failure, run it again. The key needs the scopes read and write.

    Examples:

    \b
        contextstore erase --where user=42 --dry-run
        contextstore erase --prefix user-42: --yes --json > receipt.json
    """
    if not prefix and not metadata:
        raise click.UsageError("Give --prefix or --where.")
    from context_node.cli.conversations.erasure import run_erase

    selector = {"prefix": prefix, "metadata": metadata}
    run_erase(url, key, selector, dry_run=dry_run, is_confirmed=yes, as_json=as_json, quiet=quiet)


@click.command("erase-message")
@click.argument("context_id", metavar="ID")
@click.argument("seq", type=click.IntRange(1))
@node_options
@click.option("--yes", is_flag=True, help="Do not show the message and ask for confirmation.")
def erase_message_command(context_id: str, seq: int, url: str, key: str | None, yes: bool) -> None:
    """Erase message SEQ of a context for good, also in summaries, forks and the archive.

    Examples:

    \b
        contextstore erase-message chat-1 7
        contextstore erase-message chat-1 7 --yes
    """
    from context_node.cli.reading.commands import run
    from context_node.cli.reading.text import message_text
    from context_node.cli.remote.client import context_path

    path = f"{context_path(context_id)}/messages"

    async def show(client: Any) -> None:
        query = f"from_seq={seq}&limit=1&branch=all&media=reference"
        for message in (await client.request("GET", f"{path}?{query}"))["messages"]:
            click.echo(message_text(message, False), err=True)

    async def erase(client: Any) -> None:
        await client.request("DELETE", f"{path}/{seq}")
        click.echo(f"Erased message {seq}.")

    if not yes:
        run(url, key, show)
        click.confirm(f"Erase message {seq} for good?", abort=True, err=True)
    run(url, key, erase)


@click.command("audit")
@node_options
@click.option("--action", metavar="NAME", help="Only this action, such as purgeContext.")
@click.option("--key-name", metavar="NAME", help="Only what this API key did.")
@click.option("--request-id", metavar="ID", help="Only the events of this request.")
@click.option("--context", "context_id", metavar="ID", help="Only events about this context.")
@click.option("--since", metavar="TIME", help="Only events from this time on, such as 2026-05-03.")
@click.option(
    "--limit",
    type=click.IntRange(1),
    default=50,
    show_default=True,
    metavar="N",
    help="Maximum number of events.",
)
@click.option("--json", "as_json", is_flag=True, help="Print each event as a line of JSON.")
def audit_command(
    url: str, key: str | None, limit: int, as_json: bool, **filters: str | None
) -> None:
    """List erasures and administrative calls, the newest first. Needs a key with scope admin, or
    one with a prefix for its own events.

    Examples:

    \b
        contextstore audit --since 2026-05-03
        contextstore audit --context chat-42 --json
    """
    from context_node.cli.reading.commands import run

    async def work(client: Any) -> None:
        shown = 0
        async for event in client.audit(**filters):
            if shown == limit:
                click.echo("There are more: use --limit, or a filter.", err=True)
                return
            fields = {name: value for name, value in asdict(event).items() if value is not None}
            click.echo(msgspec.json.encode(fields).decode() if as_json else _line(fields))
            shown += 1

    run(url, key, work)


def _line(event: dict[str, Any]) -> str:
    first = [event.pop(name) for name in ("at", "action", "outcome")]
    return " ".join([*first, *(f"{name}={value}" for name, value in event.items())])
