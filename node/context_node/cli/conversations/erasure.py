"""The command `erase`: purges all contexts of a user, and prints a receipt."""

import sys
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import click
import msgspec

from context_node.cli.remote.client import (
    connected,
    reason,
)
from context_node.cli.remote.options import interruptible
from context_node.cli.remote.progress import ProgressBar
from context_node.server.exits import CannotStart, WorkFailed
from contextstore import (
    AsyncStore,
    Unavailable,
)

IDS_SHOWN_MAX = 20


@dataclass(slots=True)
class Receipt:
    """The sum of the receipts of all requests."""

    dry_run: bool
    complete: bool = False
    contexts: int = 0
    forks: int = 0
    messages: int = 0
    ids: list[str] = field(default_factory=list)
    request_ids: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        forks = f" ({self.forks:,} as forks of others)" if self.forks else ""
        return f"{self.contexts:,} contexts{forks} with {self.messages:,} messages"


def run_erase(
    url: str,
    key: str | None,
    selector: dict[str, Any],
    *,
    dry_run: bool,
    is_confirmed: bool,
    as_json: bool,
    quiet: bool,
) -> None:
    """Search, ask, erase, and print the receipt. Raises `WorkFailed` and `CannotStart`."""
    if not (dry_run or is_confirmed or sys.stdin.isatty()):
        raise CannotStart(
            "There is no terminal to confirm in. Check with --dry-run, and add --yes."
        )
    receipt = Receipt(dry_run=True)
    if dry_run or not is_confirmed:
        search = partial(_send, url, key, selector, receipt, None, quiet)
        interruptible(search, "Stopped. Nothing was erased.")
    if not dry_run and (is_confirmed or receipt.contexts):
        if not is_confirmed:
            _show_ids(receipt, err=True)
            click.confirm(f"Erase {receipt} for good?", abort=True, err=True)
        total, receipt = receipt.contexts or None, Receipt(dry_run=False)
        erase = partial(_send, url, key, selector, receipt, total, quiet)
        interruptible(erase, "Stopped. Run the same command to continue.")
    if as_json:
        click.echo(msgspec.json.encode(receipt).decode())
    elif dry_run:
        _show_ids(receipt, err=False)
        click.echo(f"This would erase {receipt}.")
    else:
        click.echo(f"Erased {receipt}.")


async def _send(
    url: str,
    key: str | None,
    selector: dict[str, Any],
    receipt: Receipt,
    total: int | None,
    quiet: bool,
) -> None:
    """Send requests until `receipt` is complete. `total`: the expected number of contexts."""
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
    while not receipt.complete:
        body = {**selector, "dry_run": receipt.dry_run, "cursor": cursor}
        part = await client.request("POST", "/v1/erasures", body)
        receipt.contexts += part["contexts"]
        receipt.forks += part["forks"]
        receipt.messages += part["messages"]
        receipt.ids += part["ids"]
        receipt.request_ids.append(part["request_id"])
        receipt.complete, cursor = part["complete"], part["next_cursor"]
        progress.reached(receipt.contexts, f"{receipt.contexts:,} contexts")
    receipt.ids.sort()


def _show_ids(receipt: Receipt, *, err: bool) -> None:
    for context_id in receipt.ids[:IDS_SHOWN_MAX]:
        click.echo(context_id, err=err)
    if more := len(receipt.ids[IDS_SHOWN_MAX:]):
        click.echo(f"and {more:,} more; --dry-run --json lists all", err=err)
