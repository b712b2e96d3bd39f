"""The entry point of the `contextstore` command line. Also defines `dev` and `serve`, which run a
node.

Subcommands are imported only when called. This keeps `--help` fast, and a broken subcommand cannot
affect the others.

Plugins can add subcommands through the entry-point group `contextstore.commands`, but cannot
replace built-in ones.
"""

import gc
import os
import platform
import signal
import sys
from importlib.metadata import EntryPoint, entry_points
from pathlib import Path
from pkgutil import resolve_name
from subprocess import PIPE, Popen
from threading import Thread
from typing import ClassVar, NamedTuple

import click

from context_node import __version__
from context_node.base.config.settings import Settings
from context_node.base.config.sources import SettingsError, load_settings, setting_options
from context_node.base.memory_limit import memory_limit
from context_node.server.exits import CannotStart

ENTRY_POINT_GROUP = "contextstore.commands"

DEV_DEFAULTS = {"log_format": "console", "drain_s": 0.0}
DEV_LISTED = (
    *("host", "port", "data_dir", "api_keys_file", "default_model", "default_token_budget"),
    *("compactor_keys_dir", "embeddings_model", "log_level"),
)
"""The settings that `contextstore dev --help` lists. The command accepts all other settings too."""


class LazyCommand(NamedTuple):
    """A built-in command that is imported when it is called."""

    name: str
    location: str
    """Where to import the command from, as `module:attribute` relative to this package."""
    summary: str
    """The command's line in `contextstore --help`."""

    def load(self) -> click.Command:
        command: click.Command = resolve_name(f"{__package__}.{self.location}")
        return command


COMMANDS = (
    LazyCommand("dev", "commands:dev", "Run one node on this machine, for development."),
    LazyCommand("serve", "commands:serve", "Run one node as a service."),
    LazyCommand(
        "import", "conversations.commands:import_command", "Import conversations from a file."
    ),
    LazyCommand(
        "export", "conversations.commands:export_command", "Export contexts as JSON Lines."
    ),
    LazyCommand(
        "set-user", "conversations.set_user:set_user_command", "Give contexts their missing owner."
    ),
    LazyCommand("erase", "privacy:erase_command", "Erase all contexts of a user for good."),
    LazyCommand("erase-message", "privacy:erase_message_command", "Erase one message for good."),
    LazyCommand("list", "reading:list_command", "List contexts, by their last message."),
    LazyCommand("search", "reading:search_command", "Find messages by their words."),
    LazyCommand("show", "reading:show_command", "Show the messages of a conversation."),
    LazyCommand("tail", "reading:tail_command", "Follow a conversation live."),
    LazyCommand("window", "reading:window_command", "Show what the model gets."),
    LazyCommand("backup", "backup.commands:backup", "Back up a running cluster, and restore it."),
    LazyCommand(
        "archive",
        "archive.commands:archive_group",
        "Restore from the Postgres archive, or verify it.",
    ),
    LazyCommand("audit", "privacy:audit_command", "List erasures and administrative calls."),
    LazyCommand("keys", "keys:keys", "Create, list and revoke the API keys of a node."),
    LazyCommand("cluster", "cluster.commands:cluster", "Show and change a cluster."),
    LazyCommand("version", "commands:version", "Print the version."),
)


class CommandGroup(click.Group):
    """The top-level command group. It lists the built-in commands first, then plugins by name."""

    _lazy: ClassVar = {command.name: command for command in COMMANDS}

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [*self._lazy, *sorted(name for name in added() if name not in self._lazy)]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name in self._lazy:
            return self._lazy[cmd_name].load()
        entry = added().get(cmd_name)
        return None if entry is None else _load_added(entry)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args[0] in ("serve", "gateway"):
            # SIGHUP asks a service to reload, but by default it ends the process. The imports take
            # a second, and the files are read after them, so no reload is lost.
            signal.signal(signal.SIGHUP, signal.SIG_IGN)
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        others = {
            name: _load_added(entry).get_short_help_str(80) for name, entry in added().items()
        }
        summaries = others | {name: command.summary for name, command in self._lazy.items()}
        with formatter.section("Commands"):
            formatter.write_dl([(name, summaries[name]) for name in self.list_commands(ctx)])


def added() -> dict[str, EntryPoint]:
    return {entry.name: entry for entry in entry_points(group=ENTRY_POINT_GROUP)}


def _load_added(entry: EntryPoint) -> click.Command:
    """Load a plugin's command. If that fails, return a stand-in that reports the reason."""
    reason = "it is not a click command"
    try:
        command = entry.load()
    except Exception as error:  # An import can raise anything.
        reason, command = f"{type(error).__name__}: {error}", None
    if isinstance(command, click.Command):
        return command
    text = f"`{entry.name}` ({entry.value}) cannot be loaded: {reason}"

    @click.command(
        entry.name,
        short_help="(cannot be loaded)",
        context_settings={"ignore_unknown_options": True},
    )
    @click.argument("rest", nargs=-1)
    def broken(rest: tuple[str, ...]) -> None:
        raise click.ClickException(text)

    return broken


@click.group(
    cls=CommandGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
)
@click.version_option(__version__, prog_name="contextstore", message="%(prog)s %(version)s")
@click.pass_context
def main(context: click.Context) -> None:
    """Context Store keeps every message of LLM conversations and gives the model a window that fits
    its token budget.

    Start here:

    \b
        contextstore dev                      run a node on http://127.0.0.1:4000, data in ./data
        contextstore import chats.jsonl.gz    import conversations
        contextstore COMMAND --help           show the help of a command, with examples

    Exit codes: 0 success; 1 failure while running; 2 could not start, or invalid arguments; 130
    stopped by Ctrl-C.
    """
    if context.invoked_subcommand == "gateway":
        # The gateway's package cannot import the node's. So the node's log format and memory tuning
        # are set up for it here.
        from context_node.base.telemetry.logs import configure_logging
        from context_node.server.memory import tune_allocator
        from context_node.vocabularies import use_least_memory

        # The gateway's memory allowance limits the size of a request. It gets only a share of the
        # machine, because a local model may need the rest.
        tune_allocator(limit_bytes := memory_limit(machine_share=0.25))
        use_least_memory()
        context.default_map = {"gateway": {"memory_mib": max(256, limit_bytes >> 20)}}
        context.obj = configure_logging


@click.command("dev")
@click.option("--upstream", metavar="URL", help="Also run a gateway for this model server.")
@setting_options(defaults=DEV_DEFAULTS, listed=DEV_LISTED)
def dev(flags: dict[str, object], config: Path | None, upstream: str | None) -> None:
    """Run one node on this machine, for development.

    It needs no other service and, on a loopback address, no API key. The data is in one directory.
    It stores data as safely as `serve`; only the log format and the shutdown are different. Ctrl-C
    stops it. With --upstream, give the gateway's options as environment variables, such as
    CONTEXTSTORE_GATEWAY_PORT.

    Examples:

    \b
        contextstore dev
        contextstore dev --upstream http://127.0.0.1:8080
        contextstore dev --port 4100 --data-dir ~/try
        contextstore dev --default-token-budget 4000
        CONTEXTSTORE_PORT=4100 contextstore dev

    It also takes all other settings of `serve`: see docs/reference/settings.md.
    """
    run_node(flags, config, DEV_DEFAULTS, is_dev=True, upstream=upstream)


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
    flags: dict[str, object],
    config: Path | None,
    defaults: dict[str, object],
    *,
    is_dev: bool,
    upstream: str | None = None,
) -> None:
    """Run a node until it is stopped, then exit the process. Raises `CannotStart` for invalid
    settings.

    `is_dev` prints the banner of `contextstore dev`. If `upstream` is given, a gateway to that
    model server is started too.
    """
    try:
        loaded = load_settings(flags=flags, config=config, defaults=defaults)
    except SettingsError as error:
        raise CannotStart("\n".join(error.problems)) from error
    if upstream is not None:
        _start_gateway(upstream, loaded.settings)
    # Modules live as long as the process, so the garbage collector would scan them for nothing.
    gc.disable()
    from context_node.server.process import run_process

    gc.freeze()
    gc.enable()
    sys.exit(run_process(loaded.settings, warnings=loaded.warnings, is_dev=is_dev))


def _start_gateway(upstream: str, settings: Settings) -> None:
    """Start a gateway in a child process. When either the node or the gateway exits, so does the
    other."""
    if not settings.port or settings.tls_cert_file:
        raise CannotStart("--upstream needs a fixed port without TLS. Run `contextstore gateway`.")
    # A node may listen on a wildcard address, but the gateway needs a real one to connect to.
    host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(settings.host, settings.host)
    url = f"http://{f'[{host}]' if ':' in host else host}:{settings.port}"
    command = ["gateway", "--upstream", upstream, "--url", url, "--exit-with-stdin"]
    command += ["--log-format", settings.log_format]
    if "CONTEXTSTORE_GATEWAY_SECRET_FILE" not in os.environ:
        command += ["--secret-file", os.path.join(settings.data_dir, "gateway.secret")]
    if settings.cors_origins and "CONTEXTSTORE_GATEWAY_CORS_ORIGINS" not in os.environ:
        command += ["--cors-origins", ",".join(settings.cors_origins)]
    # The pipe closes however this process ends, which stops the gateway. A separate process group
    # keeps Ctrl-C from reaching the gateway directly.
    child = Popen([sys.executable, "-m", "context_node", *command], stdin=PIPE, process_group=0)

    def stop_with_it() -> None:
        child.wait()
        signal.raise_signal(signal.SIGTERM)

    Thread(target=stop_with_it, name="gateway", daemon=True).start()


@click.command("version")
def version() -> None:
    """Print the versions of Context Store, Python and SQLite."""
    import apsw

    click.echo(
        f"contextstore {__version__} (Python {platform.python_version()}, SQLite"
        f" {apsw.sqlite_lib_version()})"
    )
