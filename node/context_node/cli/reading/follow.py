"""A conversation, printed while it grows."""

from collections.abc import AsyncIterator, Callable
from typing import Any

import aiohttp
import click
import msgspec

from context_node.cli.reading.text import message_text
from context_node.cli.remote.client import Client, RetriesExhausted

EVENT_STREAM = {"Accept": "text/event-stream"}
FAILURES_MAX = 8
"""Number of attempts to open a lost stream again."""


async def follow(
    client: Client, path: str, cursor: int, on_branch: Callable[[int], None]
) -> AsyncIterator[dict[str, Any]]:
    """The messages after `cursor`, then each new one. A message that grows comes again. Lost
    connections are opened again. Raises `ResponseError`, or `RetriesExhausted` if the node stays
    unreachable. When another branch becomes active, `on_branch` gets the last seq that stays."""
    failures = 0
    message: dict[str, Any] = {}
    while True:
        try:
            url = f"{path}/stream?cursor={cursor}&media=reference"
            async with client.stream(url, EVENT_STREAM) as content:
                failures = 0
                async for event, data in events(content):
                    if event == "message":
                        message = msgspec.json.decode(data)
                        cursor = message["seq"]
                        yield message
                    elif event == "delta":
                        for change in msgspec.json.decode(data)["changes"]:
                            message = _changed(message, change["path"], change)
                        yield message
                    elif event == "branch":
                        cursor = msgspec.json.decode(data)["keep_seq"]
                        on_branch(cursor)
                    elif event == "erased":
                        click.echo(
                            f"\n\nMessage #{msgspec.json.decode(data)['seq']} is erased.", err=True
                        )
                    elif event == "purged":
                        return
        except RetriesExhausted:
            failures += 1
            if failures > FAILURES_MAX:
                raise
            await client.pause(failures)


def _changed(value: Any, path: list[Any], change: dict[str, Any]) -> Any:
    """A copy of JSON with one change of a `delta` event."""
    if not path:
        return value + change["text"] if "text" in change else change["value"]
    copy = value.copy()
    inner = value.get(path[0]) if isinstance(value, dict) else value[path[0]]
    copy[path[0]] = _changed(inner, path[1:], change)
    return copy


async def events(content: aiohttp.StreamReader) -> AsyncIterator[tuple[str, bytes]]:
    """The events of a stream of server-sent events."""
    event, data = "message", b""
    async for chunk in lines(content):
        name, _, value = chunk.partition(b": ")
        if name == b"event":
            event = value.decode()
        elif name == b"data":
            data = value
        elif not chunk:
            if data:
                yield event, data
            event, data = "message", b""


async def lines(content: aiohttp.StreamReader) -> AsyncIterator[bytes]:
    """Lines of any length: `readline` refuses long ones."""
    rest = b""
    async for chunk in content.iter_any():
        *complete, rest = (rest + chunk).split(b"\n")
        for line in complete:
            yield line


class Printer:
    """Prints messages one after the other. Of one that has grown, it prints what is new."""

    def __init__(self, is_unfolded: bool) -> None:
        self._is_unfolded = is_unfolded
        self._seq = 0
        self._shown = ""

    def switch(self, keep_seq: int) -> None:
        """Say that the next messages follow an earlier one."""
        text = "── another branch, " + (f"after #{keep_seq}" if keep_seq else "from the beginning")
        click.echo(("\n\n" if self._shown else "") + click.style(text, dim=True), nl=False)
        self._seq, self._shown = 0, text

    def show(self, message: dict[str, Any]) -> None:
        text = message_text(message, self._is_unfolded)
        if message["seq"] == self._seq and text.startswith(self._shown):
            click.echo(text[len(self._shown) :], nl=False)
        else:
            click.echo(("\n\n" if self._shown else "") + text, nl=False)
        self._seq, self._shown = message["seq"], text
