"""The shard of a context, which follows from its id and never changes in a cluster."""

from functools import lru_cache
from hashlib import blake2b
from typing import NewType

ShardId = NewType("ShardId", int)


@lru_cache(maxsize=16_384)
def shard_for(context_id: str, count: int) -> ShardId:
    """Return the shard of a context: the first 8 bytes, big-endian, of BLAKE2b (`digest_size=8`) of
    its id, modulo the number of shards."""
    return ShardId(
        int.from_bytes(blake2b(context_id.encode(), digest_size=8).digest(), "big") % count
    )
