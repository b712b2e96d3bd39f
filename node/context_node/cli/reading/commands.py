"""`list`, `show`, `tail` and `window`, with their options and help."""

from collections.abc import Callable, Coroutine
from typing import Any

import click

from context_node.cli.remote.options import interruptible, node_options

PAGE = 500

unfolded = click.option(
    "--full", is_flag=True, help="Show tool calls, their results and reasoning completely."
)
where_option = click.option(
    "--where",
    multiple=True,
    metavar="KEY=VALUE",
    help="Only contexts with this metadata field. May be repeated.",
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
@node_options
@where_option
@click.option("--forks-of", metavar="ID", help="Only the forks of this context.")
@click.option(
    "--limit",
    type=click.IntRange(1, PAGE),
    default=20,
    show_default=True,
    metavar="N",
    help="Maximum number of contexts.",
)
def list_command(
    prefix: str, url: str, key: str | None, where: tuple[str, ...], forks_of: str | None, limit: int
) -> None:
    """List contexts, by their last message. PREFIX is the beginning of their ids.

    Examples:

    \b
        contextstore list
        contextstore list chat- --where user=42
    """
    from context_node.cli.reading.text import context_lines

    metadata = metadata_fields(where)

    async def work(client: Any) -> None:
        page = await client.list_page(
            prefix, metadata=metadata, forked_from=forks_of, newest_first=True, limit=limit
        )
        for line in context_lines(page.contexts):
            click.echo(line)
        if not page.contexts:
            is_filtered = prefix or where or forks_of
            click.echo("No context matches." if is_filtered else "No contexts yet.", err=True)
        if page.next_cursor:
            click.echo("There are more: use --limit, PREFIX or --where.", err=True)

    run(url, key, work)


@click.command("show")
@click.argument("context_id", metavar="ID")
@node_options
@last
@click.option("--all", "is_all", is_flag=True, help="Show the whole conversation.")
@click.option(
    "--through",
    type=click.IntRange(min=1),
    metavar="SEQ",
    help="Show the newest branch with this message, instead of the active one.",
)
@unfolded
def show_command(
    context_id: str,
    url: str,
    key: str | None,
    last: int,
    is_all: bool,
    through: int | None,
    full: bool,
) -> None:
    """Show the newest messages of a conversation, and its usage by model.

    Examples:

    \b
        contextstore show chat-1
        contextstore show chat-1 --all --full | less -R
    """
    from context_node.cli.reading.text import message_text, usage_text
    from context_node.cli.remote.client import context_path

    async def work(client: Any) -> None:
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

    run(url, key, work)


@click.command("tail")
@click.argument("context_id", metavar="ID")
@node_options
@last
@unfolded
def tail_command(context_id: str, url: str, key: str | None, last: int, full: bool) -> None:
    """Follow a conversation live. It may begin later. Ctrl-C ends the command.

    Examples:

    \b
        contextstore tail chat-1
        contextstore tail chat-1 --last 0
    """
    from context_node.cli.reading.follow import Printer
    from context_node.cli.remote.client import context_path
    from contextstore import NotFound

    async def work(client: Any) -> None:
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

    run(url, key, work)


@click.command("window")
@click.argument("context_id", metavar="ID")
@node_options
@click.option("--explain", is_flag=True, help="Also show what became of the other messages.")
@click.option(
    "--at",
    type=click.IntRange(min=0),
    metavar="VERSION",
    help="Show the window as it was at this version.",
)
@unfolded
def window_command(
    context_id: str, url: str, key: str | None, explain: bool, at: int | None, full: bool
) -> None:
    """Show the window of a conversation: what the model gets.

    Examples:

    \b
        contextstore window chat-1
        contextstore window chat-1 --explain
        contextstore window chat-1 --at 52
    """
    from context_node.cli.reading.text import window_texts, window_title
    from context_node.cli.remote.client import context_path

    query = {"explain": "true" if explain else "false", "at_version": at, "media": "reference"}

    async def work(client: Any) -> None:
        window = await client.request("GET", f"{context_path(context_id)}/context", query=query)
        click.echo(click.style(f"{window_title(window)}\n", bold=True))
        for warning in window.get("warnings", ()):
            click.echo(click.style(f"{warning}\n", fg="yellow"))
        for text in window_texts(window, full):
            click.echo(text + "\n")

    run(url, key, work)


def metadata_fields(where: tuple[str, ...]) -> dict[str, str]:
    """The metadata in the values of `--where`. Raises `click.UsageError`."""
    fields = [field.partition("=") for field in where]
    if any(not name or not sign for name, sign, _ in fields):
        raise click.UsageError("--where needs KEY=VALUE, such as user=42.")
    return {name: value for name, _, value in fields}


def run(url: str, key: str | None, work: Callable[[Any], Coroutine[Any, Any, None]]) -> None:
    """Run `work` with a client. Raises `WorkFailed` with the reason if the node refuses."""
    from context_node.cli.remote.client import connected

    async def connect() -> None:
        async with connected(url, key) as client:
            await work(client)

    interruptible(connect, "\nStopped.")
