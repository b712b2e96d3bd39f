"""Resolves a client's options from its arguments and the environment."""

import os
from collections.abc import Sequence
from dataclasses import dataclass

from contextstore.core.exchange import Exchange, Nodes, Send
from contextstore.core.windows import WindowCache

URL = "http://127.0.0.1:4000"
CONNECT_TIMEOUT_S = 5.0
STREAM_TIMEOUT_S = 40.0
"""The seconds of silence after which a stream counts as dead and is reopened. A healthy stream gets
a heartbeat within 15 s."""
VERSION = "0.7.0"

type Timeout = tuple[float, float, float, float]
"""The (connect, read, write, connection pool) timeouts in seconds. It is a plain tuple so that it
works with both supported HTTP libraries, httpx and httpx2."""


@dataclass
class Shared:
    """The connection state, timeouts and cache that all contexts of a client share."""

    exchange: Exchange
    timeout: Timeout
    stream_timeout: Timeout
    windows: WindowCache
    prefix: str
    """The prefix of a tenant's context ids, such as `acme:`. The client adds it to the ids in
    requests, and strips it from the ids in responses."""


def shared(
    url: str | Sequence[str] | None,
    api_key: str | None,
    prefix: str | None,
    timeout_s: float,
    retry_s: float,
    cache: int | WindowCache,
    discover: bool,
) -> Shared:
    """Build the connection state, timeouts and cache that all of a client's contexts share. `url`,
    `api_key` and `prefix` default to environment variables."""
    given = url or os.environ.get("CONTEXTSTORE_URL") or URL
    urls = given.split(",") if isinstance(given, str) else given
    # Keys from files often end with a line break.
    key = (api_key or os.environ.get("CONTEXTSTORE_API_KEY") or "").strip()
    if not (key.isascii() and key.isprintable()):
        raise ValueError("The API key contains invalid characters. Copy it again.")
    headers = {"User-Agent": f"contextstore-python/{VERSION}"}
    if key:
        headers["Authorization"] = f"Bearer {key}"
    nodes = Nodes([each.strip().rstrip("/").removesuffix("/v1") for each in urls])
    connect_s = min(timeout_s, CONNECT_TIMEOUT_S)
    return Shared(
        Exchange(nodes, headers, retry_s, discover=discover),
        (connect_s, timeout_s, timeout_s, timeout_s),
        (connect_s, STREAM_TIMEOUT_S, timeout_s, timeout_s),
        cache if isinstance(cache, WindowCache) else WindowCache(cache),
        os.environ.get("CONTEXTSTORE_PREFIX", "").strip() if prefix is None else prefix,
    )


def timeout_for(timeout: Timeout, step: Send) -> Timeout:
    """Return the timeouts for one request. They grow by one second for each MiB of its body,
    because nodes throttle uploads."""
    connect_s, read_s, write_s, pool_s = timeout
    if step.timeout_s is not None:
        connect_s, read_s = min(connect_s, step.timeout_s), step.timeout_s
    more_s = len(step.body or b"") >> 20
    return connect_s, read_s + more_s, write_s + more_s, pool_s
