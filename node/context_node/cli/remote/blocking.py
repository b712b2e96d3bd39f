"""Connects a command that sends only a few requests to a node.

    with blocking_client(url, key) as client:
        view = client.request("GET", context_path("chat-1"))

Importing the whole Python client and an HTTP library takes ten times as long as such a request. So
this gives the client's steps, with their retries and errors, to the standard library.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import wraps
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Any, cast
from urllib.parse import urlencode, urlsplit

from context_node.cli.remote.client import RETRY_S, TIMEOUT_S, check_is_node, no_node, reason
from context_node.cli.remote.options import ending_quietly, node_options, own_key, trusted
from context_node.server.exits import CannotStart, WorkFailed
from contextstore.core.errors import ContextStoreError
from contextstore.core.exchange import Exchange, Lost, Pause, Request, Response, Send, Steps
from contextstore.core.messages import encode
from contextstore.core.options import shared


class BlockingClient:
    """Sends requests to one node, which forwards them to the leaders."""

    def __init__(self, exchange: Exchange, connection: HTTPConnection) -> None:
        self._exchange, self._connection = exchange, connection

    def request(
        self, method: str, path: str, body: Any = None, *, query: Mapping[str, Any] | None = None
    ) -> Any:
        """Return the JSON of a route, which must be safe to call twice. Parameters that are None
        are left out of the query."""
        if given := {name: value for name, value in (query or {}).items() if value is not None}:
            path += "?" + urlencode(given, errors="replace")
        content = None if body is None else encode(body)
        return self._run(self._exchange.send(Request(method, path, content))).json()

    def _run[T](self, steps: Steps[T]) -> T:
        """Carry out a call of the client's core, and return its result."""
        outcome: Response | Lost | None = None
        try:
            while True:
                step = steps.send(outcome)
                if isinstance(step, Pause):
                    time.sleep(step.seconds)
                    outcome = None
                else:
                    assert isinstance(step, Send), "only discovery has other steps"
                    outcome = self.send(step)
        except StopIteration as end:
            result: T = end.value
            return result

    def send(self, step: Send) -> Response | Lost:
        target = urlsplit(step.url)._replace(scheme="", netloc="").geturl()
        try:
            self._connection.request(step.method, target, step.body, step.headers)
            response = self._connection.getresponse()
            headers = cast(Mapping[str, str], response.headers)  # Its names ignore case.
            return Response(response.status, headers, response.read())
        except (OSError, HTTPException, UnicodeError) as error:
            return Lost(str(error) or type(error).__name__)
        finally:
            # A pager may hold up the next request until the node has closed an idle connection.
            self._connection.close()


def with_blocking_client(command: Callable[..., None]) -> Callable[..., None]:
    """Add `--url` and `--key` to a command, and pass it a client as its first argument."""

    @node_options
    @wraps(command)
    def connect(url: str, key: str | None, **arguments: Any) -> None:
        with ending_quietly(), blocking_client(url, key) as client:
            command(client, **arguments)

    return connect


@contextmanager
def blocking_client(url: str, key: str | None) -> Iterator[BlockingClient]:
    """Open a client of the node at `url`, and turn client errors in the block into `WorkFailed`.
    Raises `CannotStart` if no node responds."""
    try:
        options = shared(url, key or own_key(url), "", TIMEOUT_S, RETRY_S, cache=0, discover=False)
        connection = _connection(url)
    except (ValueError, HTTPException) as error:
        raise CannotStart(str(error)) from error
    client = BlockingClient(options.exchange, connection)
    live = client.send(Send("GET", f"{url}/health/live", {}, None))
    if isinstance(live, Lost):
        raise no_node(url, live.reason)
    check_is_node(url, live.status, live.body)
    try:
        yield client
    except ContextStoreError as error:
        raise WorkFailed(reason(error)) from error


def _connection(url: str) -> HTTPConnection:
    parts, tls = urlsplit(url), trusted(url)
    if parts.scheme == "https":
        return HTTPSConnection(parts.netloc, timeout=TIMEOUT_S, context=tls)
    return HTTPConnection(parts.netloc, timeout=TIMEOUT_S)
