"""The top-level commands with their options and help.

Each command imports the node or the HTTP client only when it runs, so that `--help` and `keys` are
fast.
"""

import gc
import platform
import sys
from pathlib import Path

import click

from context_node import __version__
from context_node.cli.archive.commands import restore_command, verify_command
from context_node.cli.backup.commands import backup
from context_node.cli.cluster.commands import cluster
from context_node.cli.command_group import CommandGroup
from context_node.cli.keys import keys
from context_node.cli.privacy import (
    audit_command,
    erase_command,
    erase_message_command,
    selector_options,
)
from context_node.cli.reading.commands import (
    list_command,
    show_command,
    tail_command,
    window_command,
)
from context_node.cli.reading.search import search_command
from context_node.cli.remote.options import interruptible, node_options
from context_node.cli.strategies import strategy
from context_node.config.settings import load_settings, setting_options
from context_node.config.sources import SettingsError
from context_node.server.exits import CannotStart

DEV_DEFAULTS = {"log_format": "console", "drain_s": 0.0}


@click.group(
    cls=CommandGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
)
@click.version_option(__version__, prog_name="contextstore", message="%(prog)s %(version)s")
def main() -> None:
    """Context Store keeps every message of LLM conversations and gives the model a window that fits
    its token budget.

    Start here:

    \b
        contextstore dev                      run a node on http://127.0.0.1:4000, data in ./data
        contextstore import chats.jsonl.gz    import conversations
        contextstore COMMAND --help           show the help of a command, with examples

    \b
    Exit codes: 0 success; 1 failure while running; 2 could not start, or invalid arguments.
    """


@main.command("dev")
@setting_options(defaults=DEV_DEFAULTS)
def dev(flags: dict[str, object], config: Path | None) -> None:
    """Run one node on this machine, for development.

    It needs no other service and, on a loopback address, no API key. The data is in one directory.
    It stores data as safely as `serve`; only the log format and the shutdown are different. Ctrl-C
    stops it.

    Examples:

    \b
        contextstore dev
        contextstore dev --port 4100 --data-dir ~/try
        contextstore dev --default-token-budget 4000
        CONTEXTSTORE_PORT=4100 contextstore dev

    More settings are available as flags: see docs/reference/settings.md.
    """
    run_node(flags, config, DEV_DEFAULTS, is_dev=True)


@main.command("serve")
@setting_options()
def serve(flags: dict[str, object], config: Path | None) -> None:
    """Run one node as a service, with JSON logs, API keys and a graceful shutdown.

    On SIGTERM or SIGINT, /health/ready fails immediately. The node serves for another --drain-s
    seconds, then stops accepting requests, stores everything and exits with code 0. A second signal
    ends it immediately; acknowledged data is safe. SIGHUP reloads API keys, cluster secrets and
    certificates.

    Examples:

    \b
        contextstore keys create --name my-app --api-keys-file keys.jsonl
        contextstore serve --host 0.0.0.0 --api-keys-file keys.jsonl --data-dir
        /var/lib/contextstore contextstore serve --config /etc/contextstore.toml

    More settings are available as flags: see docs/reference/settings.md.
    """
    run_node(flags, config, {}, is_dev=False)


def run_node(
    flags: dict[str, object], config: Path | None, defaults: dict[str, object], *, is_dev: bool
) -> None:
    """Load the settings, run a node until a signal, and exit with the node's exit code. Raises
    `CannotStart` for invalid settings."""
    try:
        loaded = load_settings(flags=flags, config=config, defaults=defaults)
    except SettingsError as error:
        raise CannotStart("\n".join(error.problems)) from error
    # Modules live as long as the process, so the garbage collector would scan them for nothing.
    gc.disable()
    from context_node.server.process import run_process

    gc.freeze()
    gc.enable()
    sys.exit(run_process(loaded.settings, warnings=loaded.warnings, is_dev=is_dev))


@main.command("import")
@click.argument("file", metavar="FILE")
@node_options
@click.option("--prefix", default="", metavar="TEXT", help="Text to add before every id.")
@click.option(
    "--token-budget",
    type=click.IntRange(1, 10_000_000),
    metavar="TOKENS",
    help="Budget of every context. Default: the budget in the file, or the node's default.",
)
@click.option(
    "--concurrency",
    type=click.IntRange(1, 256),
    default=8,
    show_default=True,
    help="Maximum number of conversations imported concurrently.",
)
@click.option(
    "--batch",
    type=click.IntRange(1, 1000),
    default=100,
    show_default=True,
    help="Maximum number of messages in one append.",
)
@click.option(
    "--trust-policies",
    is_flag=True,
    help="Also create the file's policies that call a model, a webhook, a worker or a plugin.",
)
@click.option("--quiet", is_flag=True, help="Show no progress.")
def import_command(
    file: str,
    url: str,
    key: str | None,
    prefix: str,
    token_budget: int | None,
    concurrency: int,
    batch: int,
    trust_policies: bool,
    quiet: bool,
) -> None:
    """Import conversations from FILE; `-` is standard input. The content decides how it is read:

    \b
    - JSON Lines or a JSON array of {"id": "chat-1", "messages": […]}, with messages of any SDK
    - ShareGPT: {"conversations": [{"from": "human", "value": "Hi"}]}
    - an export of ChatGPT or Claude: the ZIP archive, or its conversations.json

    FILE may be compressed with gzip. Without an id, a conversation gets one from its content. It
    may have the settings of a context, as written by `export`; other fields become metadata. Of a
    chat with edited or regenerated messages, the branch that the app shows is imported. Named
    policies of an export are created if the cluster lacks them, which needs a key of scope admin.

    The command is safe to repeat: it skips messages that already exist. After an interruption, or
    after you corrected failed conversations, run the same command again. These are reported with
    their positions, the others are imported, and the exit code is 1.

    Examples:

    \b
        contextstore import chats.jsonl
        contextstore import chats.jsonl.gz --token-budget 4000 --prefix archive:
        contextstore import chatgpt-export.zip --prefix chatgpt:
        zcat chats.jsonl.gz | contextstore import - --url http://node:4000
    """
    from context_node.cli.conversations.transfers import run_import

    config = {} if token_budget is None else {"token_budget": token_budget}
    interruptible(
        lambda: run_import(
            file,
            url,
            key,
            prefix=prefix,
            config=config,
            concurrency=concurrency,
            batch=batch,
            trusts_policies=trust_policies,
            quiet=quiet,
        ),
        "Stopped. Run the same command again to continue.",
    )


@main.command("export")
@click.argument("file", metavar="FILE", default="-")
@node_options
@selector_options
@click.option(
    "--resume",
    is_flag=True,
    help="Continue after the last complete line of FILE, after an interruption.",
)
@click.option(
    "--concurrency",
    type=click.IntRange(1, 64),
    default=4,
    show_default=True,
    help="Maximum number of contexts fetched concurrently.",
)
@click.option("--quiet", is_flag=True, help="Show no progress.")
def export_command(
    file: str,
    url: str,
    key: str | None,
    prefix: str,
    metadata: dict[str, str],
    resume: bool,
    concurrency: int,
    quiet: bool,
) -> None:
    """Export contexts with their whole histories as JSON Lines, ordered by id. Without FILE, or
    with `-`, the output is standard output.

    Each line has the id, configuration, metadata, named policy and all messages of one context, in
    the format of `import`. Each line is a consistent snapshot of its context.

    --prefix and --where select all of one user, as `erase` does: also deleted contexts and forks.
    Without them, the export has all active contexts.

    An export is no backup: after an import, pins, summaries, past windows and times are gone.
    `contextstore backup` keeps them.

    Examples:

    \b
        contextstore export chats.jsonl
        contextstore export chats.jsonl --resume
        contextstore export --prefix user-42: | gzip > user-42.jsonl.gz
        contextstore export | contextstore import - --url http://other:4000
    """
    from context_node.cli.conversations.transfers import run_export

    selector = {"prefix": prefix} if prefix else {}
    selector |= {f"metadata.{name}": value for name, value in metadata.items()}
    interruptible(
        lambda: run_export(
            file, url, key, selector=selector, resume=resume, concurrency=concurrency, quiet=quiet
        ),
        "Stopped." if file == "-" else "Stopped. Run the same command with --resume to continue.",
    )


main.add_command(erase_command)
main.add_command(erase_message_command)
main.add_command(list_command)
main.add_command(search_command)
main.add_command(show_command)
main.add_command(tail_command)
main.add_command(window_command)
main.add_command(backup)
main.add_command(restore_command)
main.add_command(verify_command)
main.add_command(audit_command)
main.add_command(keys)
main.add_command(strategy)
main.add_command(cluster)


@main.command("version")
def version() -> None:
    """Print the versions of Context Store, Python and SQLite."""
    import apsw

    click.echo(
        f"contextstore {__version__} (Python {platform.python_version()}, SQLite"
        f" {apsw.sqlite_lib_version()})"
    )
