"""`list`, `search`, `show`, `tail` and `window`, with their options and help."""

import json

import click

from context_node.cli.reading.text import (
    Printer,
    context_lines,
    message_text,
    result_text,
    usage_text,
    window_texts,
    window_title,
)
from context_node.cli.remote.client import context_path, with_client
from context_node.cli.remote.options import json_option, limit_option, metadata_query, where_option
from contextstore import AsyncStore, NotFound

PAGE = 500

unfolded = click.option(
    "--full", is_flag=True, help="Show tool calls, their results and reasoning completely."
)
last = click.option(
    "--last",
    type=click.IntRange(0, PAGE),
    default=20,
    show_default=True,
    metavar="N",
    help="Number of messages to begin with.",
)


@click.command("list")
@click.argument("prefix", default="")
@with_client
@where_option()
@click.option("--forks-of", metavar="ID", help="Only the forks of this context.")
@limit_option("contexts", default=20, most=PAGE)
async def list_command(
    client: AsyncStore, prefix: str, metadata: dict[str, str], forks_of: str | None, limit: int
) -> None:
    """List contexts, by their last message. PREFIX is the beginning of their ids.

    Examples:

    \b
        contextstore list
        contextstore list chat- --where user=42
    """
    page = await client.list_page(
        prefix, metadata=metadata, forked_from=forks_of, newest_first=True, limit=limit
    )
    for line in context_lines(page.contexts):
        click.echo(line)
    if not page.contexts:
        is_filtered = prefix or metadata or forks_of
        click.echo("No context matches." if is_filtered else "No contexts yet.", err=True)
    if page.next_cursor:
        click.echo("There are more: use --limit, PREFIX or --where.", err=True)


@click.command("search")
@click.argument("words", metavar="WORDS", nargs=-1, required=True)
@with_client
@click.option("--in", "context_id", metavar="ID", help="Search only this conversation.")
@click.option("--prefix", metavar="TEXT", help="Only contexts whose id starts with this.")
@where_option()
@click.option("--all-branches", is_flag=True, help="With --in: also the branches that were left.")
@limit_option("messages", default=10, most=100)
@json_option("Print each result as a line of JSON.")
async def search_command(
    client: AsyncStore,
    words: tuple[str, ...],
    context_id: str | None,
    prefix: str | None,
    metadata: dict[str, str],
    all_branches: bool,
    limit: int,
    as_json: bool,
) -> None:
    """Find messages by their words, the best first, also those that have left the window. A
    message needs only one of the words. Without --in, a conversation has at most three results.

    Examples:

    \b
        contextstore search refund
        contextstore search late parcel --where user=42
        contextstore search order number --in chat-1
    """
    if context_id is None and all_branches:
        raise click.UsageError("--all-branches needs --in ID.")
    if context_id is not None and (prefix or metadata):
        raise click.UsageError("Use either --in, or --prefix and --where.")
    query = {"q": " ".join(words), "limit": limit, "prefix": prefix or None}
    query |= metadata_query(metadata)
    query |= {"branch": "all"} if all_branches else {}
    path = "/v1" if context_id is None else context_path(context_id)

    found = await client.request("GET", f"{path}/search", query=query)
    for result in found["results"]:
        click.echo(json.dumps(result) if as_json else result_text(result) + "\n")
    if not found["results"]:
        click.echo("No message matches.", err=True)
    if not found["complete"]:
        hint = "try again later" if context_id else "use --prefix or --where, or try again"
        click.echo(f"Some messages were not searched: {hint}.", err=True)


@click.command("show")
@click.argument("context_id", metavar="ID")
@with_client
@last
@click.option("--all", "is_all", is_flag=True, help="Show the whole conversation.")
@click.option(
    "--through",
    type=click.IntRange(min=1),
    metavar="SEQ",
    help="Show the newest branch with this message, instead of the active one.",
)
@unfolded
async def show_command(
    client: AsyncStore, context_id: str, last: int, is_all: bool, through: int | None, full: bool
) -> None:
    """Show the newest messages of a conversation, and its usage by model.

    Examples:

    \b
        contextstore show chat-1
        contextstore show chat-1 --all --full | less -R
    """
    path = context_path(context_id)
    first = f"/messages?after_seq=0&limit={PAGE}" if is_all else f"/tail?limit={max(1, last)}"
    options = "&media=reference" + ("" if through is None else f"&through={through}")
    page = await client.request("GET", path + first + options)
    if page["previous"]:
        click.echo("There are earlier messages: use --all.\n", err=True)
    while True:
        for message in page["messages"]:
            siblings = page["siblings"].get(str(message["seq"]), ())
            click.echo(message_text(message, full, siblings) + "\n")
        if page["next"] is None:
            break
        after = f"/messages?after_seq={page['next']}&limit={PAGE}"
        page = await client.request("GET", path + after + options)
    for model, usage in (await client.request("GET", path))["usage"].items():
        click.echo(f"Total for {usage_text(model, usage)}")


@click.command("tail")
@click.argument("context_id", metavar="ID")
@with_client
@last
@unfolded
async def tail_command(client: AsyncStore, context_id: str, last: int, full: bool) -> None:
    """Follow a conversation live. It may begin later. Ctrl-C ends the command.

    Examples:

    \b
        contextstore tail chat-1
        contextstore tail chat-1 --last 0
    """
    path = f"{context_path(context_id)}/tail?limit=1&offset={last}&media=reference"
    try:
        before = (await client.request("GET", path))["messages"]
    except NotFound:
        before = []
    printer = Printer(full)
    async for message in client.context(context_id).follow(
        before[0]["seq"] if before else 0,
        media="reference",
        on_branch=printer.switch,
        on_erased=printer.erased,
    ):
        printer.show(message)


@click.command("window")
@click.argument("context_id", metavar="ID")
@with_client
@click.option("--explain", is_flag=True, help="Also show what became of the other messages.")
@click.option(
    "--at",
    type=click.IntRange(min=0),
    metavar="VERSION",
    help="Show the window as it was at this version.",
)
@unfolded
async def window_command(
    client: AsyncStore, context_id: str, explain: bool, at: int | None, full: bool
) -> None:
    """Show the window of a conversation: what the model gets.

    Examples:

    \b
        contextstore window chat-1
        contextstore window chat-1 --explain
        contextstore window chat-1 --at 52
    """
    query = {"explain": "true" if explain else "false", "at_version": at, "media": "reference"}

    window = await client.request("GET", f"{context_path(context_id)}/context", query=query)
    click.echo(click.style(f"{window_title(window)}\n", bold=True))
    for warning in window.get("warnings", ()):
        click.echo(click.style(f"{warning}\n", fg="yellow"))
    for text in window_texts(window, full):
        click.echo(text + "\n")
