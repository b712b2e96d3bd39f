"""Decides how many streams and connections a node takes, from its memory and its open files."""

import logging
import resource
from dataclasses import replace

from context_node.base.config.settings import KIB, STREAMS_MIN, HttpLimits, Settings
from context_node.base.memory_limit import memory_limit
from context_node.server.options import RESERVED_BYTES

logger = logging.getLogger("contextstore.process")

STREAM_BYTES, TLS_STREAM_BYTES = 32 * KIB, 80 * KIB
"""The memory of an idle stream, with its connection."""

STREAMS_SHARE = 0.5
"""The share of the memory beyond `RESERVED_BYTES` that streams may take. The cache of windows gives
way to them."""

MACHINE_SHARE = 0.25
"""Without a memory limit, streams are counted as if the node had this share of the machine."""

STREAMS_MAX = 100_000

REQUEST_CONNECTIONS = 512
"""How many connections streams leave to requests, unless that is over a quarter of all."""

FILES_RESERVED = 160
"""The file descriptors set aside for the Raft log, listening sockets, pipes, and briefly accepting
connections in order to refuse them."""

FILES_PER_SHARD = 3
"""The file descriptors to reserve for each shard: its SQLite database, and the `-wal` and `-shm`
files."""

CONNECTIONS_MIN = 16
"""The node allows at least this many HTTP connections, even if its limit of open files is very
low."""


def connection_limits(settings: Settings) -> HttpLimits:
    """Return the limits for this process, with `streams_max` and `connections_max` filled in. Logs
    a warning if its open files allow fewer connections than a setting asks for."""
    files_max, given = raise_files_limit(), settings.limits
    allowed = connections_within(files_max, settings.shards)
    limits = limits_within(given, streams_within(stream_memory(settings), settings), allowed)
    if given.connections_allowed > allowed:
        logger.warning(
            "the limit of open files allows fewer connections",
            extra={
                "event": "connections_lowered",
                "connections_max": allowed,
                "wished": given.connections_allowed,
                "open_files_max": files_max,
            },
        )
    return limits


def stream_memory(settings: Settings) -> int:
    """Return the memory limit from which the number of streams follows, in bytes."""
    return settings.memory_limit or memory_limit(machine_share=MACHINE_SHARE)


def stream_bytes(settings: Settings) -> int:
    return STREAM_BYTES if settings.tls_cert_file is None else TLS_STREAM_BYTES


def streams_within(memory_bytes: int, settings: Settings) -> int:
    """Return how many idle streams a node with this memory limit can hold."""
    fitting = int((memory_bytes - RESERVED_BYTES) * STREAMS_SHARE) // stream_bytes(settings)
    return max(STREAMS_MIN, min(fitting, STREAMS_MAX))


def limits_within(given: HttpLimits, streams: int, connections: int) -> HttpLimits:
    """Fill in the limits that are not set. Memory has room for `streams`, and the open files for
    `connections`."""
    connections = min(connections, given.connections_max or connections)
    if given.streams_max is None:
        # A node that is full of tabs must still take their questions.
        for_requests = min(REQUEST_CONNECTIONS, connections // 4)
        given = replace(given, streams_max=min(streams, connections - for_requests))
    return replace(given, connections_max=min(given.connections_allowed, connections))


def raise_files_limit() -> int:
    """Raise the process's soft limit of open files to the hard limit, if the system allows it.
    Returns the resulting limit."""
    # The soft limit is often only 1024 for the sake of select(2), which the node does not use.
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    except OSError, ValueError:
        return soft  # some systems refuse a limit above the kernel's own (macOS: "unlimited")
    return hard


def connections_within(files_max: int, shards: int) -> int:
    """Return how many HTTP connections fit within a limit of `files_max` open files, but at least
    `CONNECTIONS_MIN`.

    File descriptors for the databases are set aside first, so that a flood of clients cannot make a
    disk write fail.
    """
    if files_max == resource.RLIM_INFINITY:
        return 2**31
    return max(CONNECTIONS_MIN, files_max - FILES_RESERVED - FILES_PER_SHARD * shards)
