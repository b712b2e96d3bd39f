"""The shard map, with which clients send each request straight to the leader of its shard.

It is a hint: any node handles any request. Docs: `docs/api/node.md`.
"""

from functools import lru_cache
from hashlib import blake2b

import msgspec


class MappedNode(msgspec.Struct, frozen=True):
    """A node that clients may call."""

    name: str
    id: str
    """The header `X-Context-Node-Id` of its responses. No node of another cluster has it."""
    url: str
    """Its setting `client_url`."""
    shards: tuple[int, ...]
    """The shards that it leads."""


class ShardMap(msgspec.Struct, frozen=True):
    """The leaders of all shards, as far as one node knows."""

    shards: int
    """Number of shards."""
    nodes: tuple[MappedNode, ...]
    """This node and those to which it is connected. Empty on a node without a cluster."""


@lru_cache(maxsize=1024)
def public_id(store: str) -> str:
    """A node's id for clients. It is a hash, because peers identify themselves by their store."""
    return blake2b(store.encode(), digest_size=8).hexdigest()
