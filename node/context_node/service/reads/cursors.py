"""The opaque cursors of lists of contexts.

A cursor contains the last position of its page and a hash of the query.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from hashlib import blake2b

import msgspec
from msgspec.structs import replace

from context_node.contexts.api.errors import InvalidRequest
from context_node.contexts.api.requests import ListContexts
from context_node.contexts.shard.list_filter import Position

CURSOR_CHARS_MAX = 1024


def encode_cursor(request: ListContexts, last: Position) -> str:
    """The cursor of the page after the position `last`."""
    return urlsafe_b64encode(msgspec.msgpack.encode((_hash(request), *last))).decode().rstrip("=")


def decode_cursor(request: ListContexts) -> Position | None:
    """The last position before the requested page; None for the first page. Raises
    `InvalidRequest` if the cursor is damaged or belongs to another query."""
    if request.cursor is None:
        return None
    text = request.cursor
    try:
        if len(text) > CURSOR_CHARS_MAX:
            raise ValueError
        data = urlsafe_b64decode(text + "=" * (-len(text) % 4))
        query, rank, context_id = msgspec.msgpack.decode(data, type=tuple[bytes, int, str])
    except (ValueError, msgspec.DecodeError):
        raise InvalidRequest(
            "cursor is not valid; start again without it.", field="cursor"
        ) from None
    if query != _hash(request):
        raise InvalidRequest(
            "cursor belongs to a list with other filters or order; start again without it.",
            field="cursor",
        )
    if not -(2**63) < rank < 2**63:
        raise InvalidRequest("cursor is not valid; start again without it.", field="cursor")
    return 0 if request.order == "id" else rank, context_id


def _hash(request: ListContexts) -> bytes:
    query = msgspec.json.encode(replace(request, limit=0, cursor=None), order="sorted")
    return blake2b(query, digest_size=6).digest()
