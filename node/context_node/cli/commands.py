"""The list of all commands, and those that run a node."""

import gc
import platform
import sys
from pathlib import Path

import click

from context_node import __version__
from context_node.cli.command_group import CommandGroup, LazyCommand
from context_node.config.sources import SettingsError, load_settings, setting_options
from context_node.server.exits import CannotStart

DEV_DEFAULTS = {"log_format": "console", "drain_s": 0.0}

COMMANDS = (
    LazyCommand("dev", "commands:dev", "Run one node on this machine, for development."),
    LazyCommand("serve", "commands:serve", "Run one node as a service."),
    LazyCommand(
        "import", "conversations.commands:import_command", "Import conversations from a file."
    ),
    LazyCommand(
        "export", "conversations.commands:export_command", "Export contexts as JSON Lines."
    ),
    LazyCommand("erase", "privacy:erase_command", "Erase all contexts of a user for good."),
    LazyCommand("erase-message", "privacy:erase_message_command", "Erase one message for good."),
    LazyCommand("list", "reading.commands:list_command", "List contexts, by their last message."),
    LazyCommand("search", "reading.commands:search_command", "Find messages by their words."),
    LazyCommand("show", "reading.commands:show_command", "Show the messages of a conversation."),
    LazyCommand("tail", "reading.commands:tail_command", "Follow a conversation live."),
    LazyCommand("window", "reading.commands:window_command", "Show what the model gets."),
    LazyCommand("backup", "backup.commands:backup", "Back up a running cluster, and restore it."),
    LazyCommand(
        "restore", "archive.commands:restore_command", "Restore a cluster from its archive."
    ),
    LazyCommand(
        "verify-archive", "archive.commands:verify_command", "Compare a cluster with its archive."
    ),
    LazyCommand("audit", "privacy:audit_command", "List erasures and administrative calls."),
    LazyCommand("keys", "keys:keys", "Create, list and revoke the API keys of a node."),
    LazyCommand("strategy", "strategies:strategy", "List and check strategies of other packages."),
    LazyCommand("cluster", "cluster.commands:cluster", "Show and change a cluster."),
    LazyCommand("version", "commands:version", "Print the version."),
)


@click.group(
    cls=CommandGroup,
    lazy_commands=COMMANDS,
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


@click.command("dev")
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


@click.command("serve")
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
        contextstore serve --host 0.0.0.0 --api-keys-file keys.jsonl --data-dir /var/lib/store
        contextstore serve --config /etc/contextstore.toml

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


@click.command("version")
def version() -> None:
    """Print the versions of Context Store, Python and SQLite."""
    import apsw

    click.echo(
        f"contextstore {__version__} (Python {platform.python_version()}, SQLite"
        f" {apsw.sqlite_lib_version()})"
    )
