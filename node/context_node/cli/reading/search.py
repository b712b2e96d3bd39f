"""`search`, with its options and help."""

import json
from typing import Any

import click

from context_node.cli.reading.commands import metadata_fields, run, where_option
from context_node.cli.remote.options import node_options

NOT_READ = "Only the archive has this message, and it cannot be read now."


@click.command("search")
@click.argument("words", metavar="WORDS", nargs=-1, required=True)
@node_options
@click.option("--in", "context_id", metavar="ID", help="Search only this conversation.")
@click.option("--prefix", metavar="TEXT", help="Only contexts whose id starts with this.")
@where_option
@click.option("--all-branches", is_flag=True, help="With --in: also the branches that were left.")
@click.option(
    "--limit",
    type=click.IntRange(1, 100),
    default=10,
    show_default=True,
    metavar="N",
    help="Maximum number of messages.",
)
@click.option("--json", "is_json", is_flag=True, help="Print each result as a line of JSON.")
def search_command(
    words: tuple[str, ...],
    url: str,
    key: str | None,
    context_id: str | None,
    prefix: str | None,
    where: tuple[str, ...],
    all_branches: bool,
    limit: int,
    is_json: bool,
) -> None:
    """Find messages by their words, the best first, also those that have left the window. A
    message needs only one of the words. Without --in, a conversation has at most three results.

    Examples:

    \b
        contextstore search refund
        contextstore search late parcel --where user=42
        contextstore search order number --in chat-1
    """
    from context_node.cli.remote.client import context_path

    if context_id is None and all_branches:
        raise click.UsageError("--all-branches needs --in ID.")
    if context_id is not None and (prefix or where):
        raise click.UsageError("Use either --in, or --prefix and --where.")
    query = {"q": " ".join(words), "limit": limit, "prefix": prefix or None}
    query |= {f"metadata.{name}": value for name, value in metadata_fields(where).items()}
    query |= {"branch": "all"} if all_branches else {}
    path = "/v1" if context_id is None else context_path(context_id)

    async def work(client: Any) -> None:
        found = await client.request("GET", f"{path}/search", query=query)
        for result in found["results"]:
            click.echo(json.dumps(result) if is_json else result_text(result) + "\n")
        if not found["results"]:
            click.echo("No message matches.", err=True)
        if not found["complete"]:
            hint = "try again later" if context_id else "use --prefix or --where, or try again"
            click.echo(f"Some messages were not searched: {hint}.", err=True)

    run(url, key, work)


def result_text(result: dict[str, Any]) -> str:
    """A title line, and the snippet with its matches in bold."""
    from context_node.cli.reading.text import COLOURS, local_time, safe

    place = f"{result['context_id']}  #{result['seq']}"
    if (snippet := result["snippet"]) is None:
        return f"{place}\n{click.style(NOT_READ, dim=True)}"
    role = click.style(safe(result["role"]), fg=COLOURS.get(result["role"], "magenta"), bold=True)
    text, done = "", 0
    for start, end in result["highlights"]:
        text += safe(snippet[done:start]) + click.style(safe(snippet[start:end]), bold=True)
        done = end
    time = click.style(local_time(result["inserted_at"]), dim=True)
    return f"{place}  {role}  {time}\n{text}{safe(snippet[done:])}"
