"""The limits of the HTTP API. Sizes are in bytes, times in seconds."""

from dataclasses import dataclass
from functools import cached_property

KIB, MIB = 2**10, 2**20


@dataclass(frozen=True, kw_only=True)
class HttpLimits:
    """The limits of one node. docs/reference/settings.md describes them."""

    id_bytes_max: int = 256
    """Maximum length of a context id, policy name, message id or idempotency key."""
    message_bytes_max: int = MIB
    """Maximum size of a message as compact JSON."""
    file_bytes_max: int = 32 * MIB
    """Maximum size of a file in a message."""
    batch_messages_max: int = 1000
    """Maximum number of messages in one append or one replacement."""
    batch_bytes_max: int = 8 * MIB
    """Maximum size of a request body after decompression."""
    restore_bytes_max: int = 32 * MIB
    """Maximum size of one request of a restore. It is larger than `batch_bytes_max` because the
    record of a context, with the summaries in its window, cannot be split."""
    metadata_bytes_max: int = 16 * KIB
    """Maximum size of the metadata of a context or a message as compact JSON."""
    parts_max: int = 256
    """Maximum number of parts in one message."""
    json_depth_max: int = 64
    """Maximum nesting of objects and arrays in a body."""
    page_messages_max: int = 1000
    """Maximum `limit` of a page of messages or contexts."""
    request_timeout_s: float = 30.0
    """Time after which a request fails with 503."""
    connections_max: int = 8192
    """Maximum number of open connections. Above it, a new connection replaces the longest idle
    one."""
    header_timeout_s: float = 20.0
    """Maximum time from opening a connection to the complete headers of its first request. Later
    the keep-alive timeout applies."""
    streams_max: int = 2048
    """Maximum number of open streams."""
    heartbeat_s: float = 15.0
    """Time without an event after which a stream sends a heartbeat."""
    stream_write_timeout_s: float = 30.0
    """Time after which a stream is closed if its client does not read."""
    stream_buffer_bytes: int = 256 * KIB
    """Size of a stream's socket buffer above which the stream waits for its client."""
    ticket_ttl_s: float = 60.0
    """Validity of a stream ticket."""
    compression: bool = True
    """Whether to compress responses for clients that accept it."""
    compression_bytes_min: int = KIB
    """Minimum size of a compressed response."""

    @cached_property
    def append_bytes_max(self) -> int:
        """Maximum size of the body of an append, which has its files as base64."""
        return self.batch_bytes_max + self.file_bytes_max * 4 // 3
