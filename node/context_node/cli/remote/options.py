"""Shared options and signal handling of the commands that call a node."""

import asyncio
import signal
import sys
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

import click
from yarl import URL

from context_node.cli.remote.own_node import own_url
from context_node.server.exits import CannotStart, stopped_by

T = TypeVar("T")
DEFAULT_URL = "http://127.0.0.1:4000"


def node_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add `--url` and `--key` to a command. Without them it calls the node on this machine, with
    the key of its cluster secret."""
    key = click.option(
        "--key",
        envvar="CONTEXTSTORE_API_KEY",
        metavar="KEY",
        help="API key. Prefer CONTEXTSTORE_API_KEY, because process lists show flags.",
    )
    url = click.option(
        "--url",
        envvar="CONTEXTSTORE_URL",
        callback=lambda _context, _option, url: base_url(url or own_url()),
        metavar="URL",
        help=f"URL of a node. [env: CONTEXTSTORE_URL; default: {DEFAULT_URL}]",
    )
    return url(key(command))


def base_url(given: str) -> str:
    """The node's URL without `/v1` and trailing slashes. Raises `CannotStart` for an invalid
    URL."""
    url = given.strip().rstrip("/").removesuffix("/v1").rstrip("/")
    try:
        parsed = URL(url)
        usable = parsed.scheme in ("http", "https") and bool(parsed.host)
    except ValueError:
        usable = False
    if not usable:
        raise CannotStart(f"{given!r} is not the URL of a node; use a URL such as {DEFAULT_URL}.")
    return url


def interruptible(work: Callable[[], Coroutine[Any, Any, T]], message: str) -> T:
    """Run the work and return its result. Ctrl-C prints `message` and ends the process without a
    traceback."""
    try:
        return asyncio.run(work())
    except KeyboardInterrupt:
        click.echo(message, err=True)
        sys.exit(stopped_by(signal.SIGINT))
    except BrokenPipeError:
        # The reader of the output has closed the pipe, as in `| head`. This is not an error.
        sys.stderr.close()
        sys.exit(stopped_by(signal.SIGPIPE))
