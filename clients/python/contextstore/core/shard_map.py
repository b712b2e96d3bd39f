"""Tracks which node leads each shard and at which URL, so that the client can send requests
straight to a context's leader.

A URL that a node advertises may reach some other host from the client's network. So the client
first probes it without the API key, and uses it only while its responses carry the expected node
id.
"""

import json
import random
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b

NODE_ID = "X-Context-Node-Id"
DETOURS_MAX = 8
"""How many requests may go to the wrong node before the client looks up which node leads each
shard. For fewer requests, the lookup is not worth its cost."""
VERIFIED_S = 60.0
"""For how many seconds after a node's last response the client keeps trusting that node's URL.
Addresses can be reassigned, and the API key must not be sent to a stranger."""
REFRESH_S, RETRY_S, RETRY_MAX_S = 1.0, 10.0, 600.0
"""The minimum seconds between two lookups of the shards' leaders.

- `REFRESH_S` applies normally.
- `RETRY_S` applies while some node is unreachable.
- `RETRY_MAX_S` caps the backoff when no node has ever been reached directly.
"""

_ORIGIN = re.compile(r"https?://[\w.:\[\]-]+")


@dataclass(frozen=True)
class Node:
    id: str
    url: str


class ShardMap:
    """Caches the leader of each shard, and the URLs at which this client has reached the nodes.
    Threads may share it."""

    def __init__(self, given_urls: Sequence[str], clock: Callable[[], float]) -> None:
        self.has_reached = False
        """Whether the client has ever connected to a node directly, at the address that the node
        advertises. While this is false, such attempts back off, because the nodes may be reachable
        only through a load balancer."""
        self._given_urls = given_urls
        self._clock = clock
        self._leaders: list[str] = []
        """The node id of each shard's leader, or "" if it is unknown."""
        self._advertised: dict[str, str] = {}
        """The URL that each node advertises, by node id."""
        self._verified: dict[str, tuple[Node, float]] = {}
        """The nodes that the client can reach directly, each with the time of its last response, by
        node id."""
        self._detours = 0
        self._pause_s = REFRESH_S
        self._refresh_at = 0.0

    # --- requests -----------------------------------------------------------------------------

    def leader(self, context_id: str) -> Node | None:
        """Return the node that leads the context's shard, or None if it is unknown or the client
        has not recently reached it."""
        if not context_id or not (leaders := self._leaders):
            return None
        return self._node(leaders[shard_for(context_id, len(leaders))])

    def any_node(self) -> Node | None:
        """Return a random node that the client has recently reached directly, or None."""
        nodes = [node for id in self._advertised if (node := self._node(id))]
        return random.choice(nodes) if nodes else None

    def confirm(self, node: Node, headers: Mapping[str, str]) -> bool:
        """Check that a response's headers carry the id of `node`. If they do not, return False and
        mark the node's URL as unverified, since it may lead to another server."""
        if headers.get(NODE_ID) == node.id:
            self._verified[node.id] = (node, self._clock())
            return True
        self._verified.pop(node.id, None)
        return False

    def note(self, headers: Mapping[str, str], *, is_direct: bool) -> None:
        """Check whether a finished request went straight to its shard's leader, and count a miss if
        not. Misses prompt the client to look up the leaders again.

        Args:
            headers: The response's headers. Empty after a network error.
            is_direct: Whether the client believed that it was calling the leader.
        """
        is_led = is_direct and headers.get("X-Context-Leader") == headers.get("X-Context-Node", "")
        if not is_led and (self._leaders or NODE_ID in headers):  # A single node has no id.
            self._detours += 1

    def suspend(self) -> None:
        """Stop sending requests straight to individual nodes for ten minutes, and use only the URLs
        that the app configured."""
        self._verified.clear()
        self._refresh_at = self._clock() + RETRY_MAX_S

    def _node(self, id: str) -> Node | None:
        node, heard_at = self._verified.get(id, (None, 0.0))
        return node if self._clock() - heard_at < VERIFIED_S else None

    # --- a refresh ----------------------------------------------------------------------------

    def begin_refresh(self) -> bool:
        """Return whether the cached shard leaders are due to be refreshed. If so, the caller must
        do the refresh and then call `end_refresh`."""
        if self._detours < DETOURS_MAX or self._clock() < self._refresh_at:
            return False
        self._detours = 0
        self._refresh_at = self._clock() + VERIFIED_S  # in case that this one is cancelled
        return True

    def read(self, body: bytes) -> None:
        """Update the cached shard leaders and node URLs from the response to `GET /v1/shards`."""
        found = json.loads(body)
        led = {shard: node["id"] for node in found["nodes"] for shard in node["shards"]}
        self._advertised = {node["id"]: node["url"] for node in found["nodes"]}
        self._leaders = [led.get(shard, "") for shard in range(found["shards"])]
        self._verified = {id: each for id, each in self._verified.copy().items() if self.has(id)}

    def has(self, id: str) -> bool:
        return id in self._advertised

    def candidates(self) -> list[str]:
        """Return the URLs to try in order to reach the cluster's nodes for which this client has no
        working address."""
        needs_tls = any(url.lower().startswith("https:") for url in self._given_urls)
        missing = [url for id, url in self._advertised.items() if not self._node(id)]
        urls = [url for url in missing if _ORIGIN.fullmatch(url)]
        # An app that chose HTTPS must never send its API key over plain HTTP.
        urls = [url for url in urls if url.startswith("https:") or not needs_tls]
        # Several configured URLs probably belong to individual nodes, and may work where the
        # advertised URLs do not.
        if missing and len(self._given_urls) > 1:
            used = {node.url for id in self._advertised if (node := self._node(id))}
            urls = [url for url in self._given_urls if url not in used] + urls
        return list(dict.fromkeys(urls))

    def verify(self, url: str, id: str) -> bool:
        """Remember `url` as a working address for the node `id`, which has just responded there.
        Returns False, and remembers nothing, if the node is not a known member of the cluster."""
        if self.has(id) and not self._node(id):
            self._verified[id] = (Node(id, url), self._clock())
            self.has_reached = True
        return self.has(id)

    def end_refresh(self) -> None:
        if not self.has_reached:
            self._pause_s = min(RETRY_MAX_S, 10 * self._pause_s)
        else:
            self._pause_s = REFRESH_S if all(map(self._node, self._advertised)) else RETRY_S
        self._refresh_at = self._clock() + self._pause_s


def shard_for(context_id: str, count: int) -> int:
    """Return the shard of a context, as the nodes compute it."""
    return int.from_bytes(blake2b(context_id.encode(), digest_size=8).digest(), "big") % count
