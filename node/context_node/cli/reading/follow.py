"""A conversation, printed while it grows."""

from typing import Any

import click

from context_node.cli.reading.text import message_text


class Printer:
    """Prints messages one after the other. Of one that has grown, it prints what is new."""

    def __init__(self, is_unfolded: bool) -> None:
        self._is_unfolded = is_unfolded
        self._seq = 0
        self._shown = ""

    def switch(self, event: dict[str, Any]) -> None:
        """Say that the next messages follow an earlier one. `event` is the stream's `branch`."""
        keep_seq = event["keep_seq"]
        text = "── another branch, " + (f"after #{keep_seq}" if keep_seq else "from the beginning")
        click.echo(("\n\n" if self._shown else "") + click.style(text, dim=True), nl=False)
        self._seq, self._shown = 0, text

    def erased(self, seq: int) -> None:
        click.echo(f"\n\nMessage #{seq} is erased.", err=True)

    def show(self, message: dict[str, Any]) -> None:
        text = message_text(message, self._is_unfolded)
        if message["seq"] == self._seq and text.startswith(self._shown):
            click.echo(text[len(self._shown) :], nl=False)
        else:
            click.echo(("\n\n" if self._shown else "") + text, nl=False)
        self._seq, self._shown = message["seq"], text
