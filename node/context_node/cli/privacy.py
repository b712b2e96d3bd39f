"""The commands `erase`, `erase-message` and `audit` with their options and help."""

import sys
from dataclasses import asdict, dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

import click
import msgspec

from context_node.cli.reading import message_text
from context_node.cli.remote.blocking import blocking_client
from context_node.cli.remote.client import connected, context_path, reason, with_client
from context_node.cli.remote.options import (
    ending_quietly,
    interruptible,
    json_option,
    limit_option,
    node_options,
    quiet_option,
    resumable,
    selector_options,
)
from context_node.cli.remote.progress import ProgressBar
from context_node.server.exits import CannotStart, WorkFailed
from contextstore.core.errors import InvalidRequest, Unavailable

if TYPE_CHECKING:
    from contextstore import AsyncStore

IDS_SHOWN_MAX = 20

_NO_MATCH = (
    "Nothing in the cluster matches. If a restore has left out chats of this user, add --yes to"
    " erase them from the archive."
)


@dataclass(slots=True)
class Receipt:
    """A report of what `contextstore erase` has erased, or would erase in a dry run."""

    dry_run: bool
    complete: bool = False
    contexts: int = 0
    messages: int = 0
    ids: list[str] = field(default_factory=list)
    request_ids: list[str] = field(default_factory=list)
    kept_profiles: list[str] = field(default_factory=list)
    shared: list[str] = field(default_factory=list)
    """The chats of others that lose the user's exchanges."""
    advice: str = ""

    def __str__(self) -> str:
        own = f"{self.contexts:,} contexts with {self.messages:,} messages"
        if not self.shared:
            return own
        return f"{own}, and the user's messages in {len(self.shared):,} chats of others"


@click.command("erase")
@selector_options
@node_options
@click.option("--dry-run", is_flag=True, help="Only show what would be erased.")
@click.option("--keep-forks", is_flag=True, help="Leave public forks that do not match public.")
@click.option(
    "--keep-usage", is_flag=True, help="Keep the user's usage, so that limits still hold."
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@json_option("Print the receipt as JSON, with all ids.")
@quiet_option
def erase_command(
    prefix: str,
    metadata: dict[str, str],
    url: str,
    key: str | None,
    dry_run: bool,
    keep_forks: bool,
    keep_usage: bool,
    yes: bool,
    as_json: bool,
    quiet: bool,
) -> None:
    """Permanently erase all contexts of a user, including deleted ones that could still be
    restored.

    Select them with --prefix, --where or both; a context must match every filter. With --where
    user=ID, the user's questions and their answers also leave the chats of others that match the
    remaining filters. The command lists the matches and asks for confirmation. After a failure, run
    it again. The key needs the scopes read and write.

    Examples:

    \b
        contextstore erase --where user=42 --dry-run
        contextstore erase --prefix user-42: --yes --json > receipt.json
    """
    if not prefix and not metadata:
        raise click.UsageError("Give --prefix or --where.")
    if not (dry_run or yes or sys.stdin.isatty()):
        raise CannotStart(
            "There is no terminal to confirm in. Check with --dry-run, and add --yes."
        )
    selector: dict[str, Any] = {"prefix": prefix, "metadata": metadata}
    selector |= {"keep_forks": True} if keep_forks else {}
    selector |= {"keep_usage": True} if keep_usage else {}
    send = partial(_send, url, key, selector, quiet=quiet)
    receipt = Receipt(dry_run=True)
    # A dry run also finds the contexts to show before asking for confirmation.
    if dry_run or not yes:
        interruptible("Stopped. Nothing was erased.")(send)(receipt, None)
    # The usage of a user may be all that is left of them.
    may_have_usage = "user" in metadata and not keep_usage and (dry_run or not yes)
    has_usage = may_have_usage and interruptible()(_has_usage)(url, key, prefix, metadata["user"])
    usage = ", and the user's usage" if has_usage else ""
    if not dry_run and (yes or receipt.contexts or receipt.shared or has_usage):
        if not yes:
            _show_ids(receipt, err=True)
            comma = "," if has_usage else ""
            click.confirm(f"Erase {receipt}{usage}{comma} for good?", abort=True, err=True)
        total, receipt = receipt.contexts or None, Receipt(dry_run=False)
        resumable(send)(receipt, total)
    elif not dry_run:
        click.echo(_NO_MATCH, err=True)
    if as_json:
        click.echo(msgspec.json.encode(receipt).decode())
    elif dry_run:
        _show_ids(receipt, err=False)
        click.echo(f"This would erase {receipt}{usage}.")
    else:
        click.echo(f"Erased {receipt}.")
    if not receipt.complete:
        problem = f"Not complete. {receipt.advice}"
        if receipt.kept_profiles:
            problem += f"\nkept_profiles: {' '.join(receipt.kept_profiles)}"
        if not receipt.dry_run:
            raise WorkFailed(problem)
        click.echo(problem, err=True)


async def _has_usage(url: str, key: str | None, prefix: str, user: str) -> bool:
    body = {"since": "1970-01-01T00:00:00Z", "user": user, "context_prefix": prefix}
    async with connected(url, key) as client:
        try:
            total = (await client.request("POST", "/v1/accounts/usage", body))["total"]
        except InvalidRequest:  # A cluster has no accounts until its upgrade is finalized.
            return False
    return bool(total["answers"] or total["tokens"])


async def _send(
    url: str,
    key: str | None,
    selector: dict[str, Any],
    receipt: Receipt,
    total: int | None,
    *,
    quiet: bool,
) -> None:
    """Ask the cluster to erase the contexts that match `selector`, and record the outcome in
    `receipt`. With `receipt.dry_run`, they are only counted.

    `total` is the expected number of contexts, for the progress bar.
    """
    async with connected(url, key) as client:
        title = "search" if receipt.dry_run else "erase"
        with ProgressBar(title, total, unit=" contexts", quiet=quiet) as progress:
            try:
                await _run(client, selector, receipt, progress)
            except Unavailable as error:
                done = "Nothing is erased" if receipt.dry_run else f"At least {receipt} are erased"
                raise WorkFailed(
                    f"Not complete: {reason(error)} {done}. Run the command again."
                ) from error


async def _run(
    client: AsyncStore, selector: dict[str, Any], receipt: Receipt, progress: ProgressBar
) -> None:
    cursor = None
    while cursor or not receipt.request_ids:
        body = {**selector, "dry_run": receipt.dry_run, "cursor": cursor}
        part = await client.request("POST", "/v1/erasures", body)
        receipt.contexts += part["contexts"]
        receipt.messages += part["messages"]
        receipt.ids += part["ids"]
        receipt.request_ids.append(part["request_id"])
        receipt.kept_profiles = sorted({*receipt.kept_profiles, *part["kept_profiles"]})
        receipt.shared = sorted({*receipt.shared, *part.get("shared", ())})
        receipt.advice = part.get("advice", "")
        receipt.complete, cursor = part["complete"], part["next_cursor"]
        progress.reached(receipt.contexts, f"{receipt.contexts:,} contexts")
    receipt.ids.sort()


def _show_ids(receipt: Receipt, *, err: bool) -> None:
    lines = [*receipt.ids, *[f"{chat_id} (as a member)" for chat_id in receipt.shared]]
    for line in lines[:IDS_SHOWN_MAX]:
        click.echo(line, err=err)
    if more := len(lines[IDS_SHOWN_MAX:]):
        click.echo(f"and {more:,} more; --dry-run --json lists all", err=err)


@click.command("erase-message")
@click.argument("context_id", metavar="ID")
@click.argument("seq", type=click.IntRange(1))
@node_options
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def erase_message_command(context_id: str, seq: int, url: str, key: str | None, yes: bool) -> None:
    """Permanently erase message SEQ from a context, its summaries and the archive.

    The forks of the same owner lose the message too. The command lists other people's forks, so
    that you can erase it there.

    Examples:

    \b
        contextstore erase-message chat-1 7
        contextstore erase-message chat-1 7 --yes
    """
    path = f"{context_path(context_id)}/messages"

    def request(method: str, target: str) -> Any:
        with ending_quietly(), blocking_client(url, key) as client:
            return client.request(method, target)

    if not yes:
        page = request("GET", f"{path}?from_seq={seq}&limit=1&branch=all&media=reference")
        for message in page["messages"]:
            click.echo(message_text(message, False), err=True)
        click.confirm(f"Erase message {seq} for good?", abort=True, err=True)
    erased = request("DELETE", f"{path}/{seq}")
    click.echo(f"Erased message {seq}.")
    if erased["forks"]:
        click.echo("\n  ".join(["These forks may still have a copy of it:", *erased["forks"]]))
    if threads := erased.get("threads"):
        click.echo(
            "\n  ".join(["The checkpoints of these LangGraph threads may keep it:", *threads])
        )
    if not erased["forks_complete"]:
        click.echo(
            "Not all forks could be listed. This request finds them:"
            f" GET /v1/contexts?status=any&metadata.forked_from={context_id}"
        )


@click.command("audit")
@with_client
@click.option("--action", metavar="NAME", help="Only this action, such as purgeContext.")
@click.option("--key-name", metavar="NAME", help="Only what this API key did.")
@click.option("--request-id", metavar="ID", help="Only the events of this request.")
@click.option("--context", "context_id", metavar="ID", help="Only events about this context.")
@click.option("--since", metavar="TIME", help="Only events from this time on, such as 2026-05-03.")
@limit_option("events", default=50)
@json_option("Print each event as a line of JSON.")
async def audit_command(
    client: AsyncStore, limit: int, as_json: bool, **filters: str | None
) -> None:
    """List erasures and administrative calls, newest first. An admin key sees all events, and a
    tenant's key sees only that tenant's.

    Examples:

    \b
        contextstore audit --since 2026-05-03
        contextstore audit --context chat-42 --json
    """
    shown = 0
    async for event in client.audit(**filters):
        if shown == limit:
            click.echo("There are more: use --limit, or a filter.", err=True)
            return
        fields = {name: value for name, value in asdict(event).items() if value is not None}
        click.echo(msgspec.json.encode(fields).decode() if as_json else _line(fields))
        shown += 1


def _line(event: dict[str, Any]) -> str:
    first = [event.pop(name) for name in ("at", "action", "outcome")]
    return " ".join([*first, *(f"{name}={value}" for name, value in event.items())])
