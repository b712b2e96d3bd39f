"""Maps a context's id to the shard that stores it. The mapping never changes during a cluster's
life."""

from functools import lru_cache
from hashlib import blake2b
from typing import NewType

ShardId = NewType("ShardId", int)


@lru_cache(maxsize=16_384)
def shard_for(context_id: str, count: int) -> ShardId:
    """Return which of `count` shards stores a context. The shard number is the 8-byte BLAKE2b hash
    of the context's id, read as a big-endian integer, modulo `count`."""
    return ShardId(
        int.from_bytes(blake2b(context_id.encode(), digest_size=8).digest(), "big") % count
    )
