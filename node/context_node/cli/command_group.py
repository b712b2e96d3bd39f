"""A click group that imports a command only when it is called, so that `--help` is fast and a node
loads no other command. Other packages can extend it through the entry-point group
`contextstore.commands`.

A built-in command takes precedence over one with the same name. A command that cannot be loaded
reports the reason when it is called, and does not affect the others.
"""

from collections.abc import Iterable
from importlib.metadata import EntryPoint, entry_points
from pkgutil import resolve_name
from typing import Any, NamedTuple

import click

ENTRY_POINT_GROUP = "contextstore.commands"


class LazyCommand(NamedTuple):
    """A built-in command that is imported when it is called."""

    name: str
    location: str
    """`module:attribute`, relative to this package."""
    summary: str
    """The command's line in `contextstore --help`."""

    def load(self) -> click.Command:
        command: click.Command = resolve_name(f"{__package__}.{self.location}")
        return command


class CommandGroup(click.Group):
    """Lists the built-in commands in their order, then those of other packages by name."""

    def __init__(self, *, lazy_commands: Iterable[LazyCommand], **attributes: Any) -> None:
        super().__init__(**attributes)
        self._lazy = {command.name: command for command in lazy_commands}

    def list_commands(self, ctx: click.Context) -> list[str]:
        return [*self._lazy, *sorted(name for name in added() if name not in self._lazy)]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name in self._lazy:
            return self._lazy[cmd_name].load()
        entry = added().get(cmd_name)
        return None if entry is None else loaded(entry)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        others = {name: loaded(entry).get_short_help_str(80) for name, entry in added().items()}
        summaries = others | {name: command.summary for name, command in self._lazy.items()}
        with formatter.section("Commands"):
            formatter.write_dl([(name, summaries[name]) for name in self.list_commands(ctx)])


def added() -> dict[str, EntryPoint]:
    return {entry.name: entry for entry in entry_points(group=ENTRY_POINT_GROUP)}


def loaded(entry: EntryPoint) -> click.Command:
    """Load the command. If that fails, return a command that reports the reason."""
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
