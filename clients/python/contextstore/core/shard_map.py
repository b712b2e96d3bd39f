"""Which node of a cluster leads a context, and where this client reaches it.

A node gets requests only if it has recently responded at that URL with the id that the cluster has
for it. The first such request, the probe, has no API key. `Exchange` sends all requests.
"""

import json
import random
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b

NODE_ID = "X-Context-Node-Id"
DETOURS_MAX = 8
"""The number of requests that must miss their shard's leader before the client fetches the shard
map. Short-lived clients therefore never fetch it."""
VERIFIED_S = 60.0
"""Time after a node's last response for which it gets requests without another probe."""
REFRESH_S, RETRY_S, RETRY_MAX_S = 1.0, 10.0, 600.0
"""Minimum time until the shard map is refreshed again: after a success, after a partial failure,
and the longest backoff if no node was ever reached."""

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
        """Whether any probe has ever succeeded."""
        self._given_urls = given_urls
        self._clock = clock
        self._leaders: list[str] = []
        """The node id of each shard's leader, or "" if it is unknown."""
        self._advertised: dict[str, str] = {}
        """The URL that each node advertises, by node id."""
        self._verified: dict[str, tuple[Node, float]] = {}
        """Each node that has confirmed its identity, with the time of its last response, by node
        id."""
        self._detours = 0
        self._pause_s = REFRESH_S
        self._refresh_at = 0.0

    # --- requests -----------------------------------------------------------------------------

    def leader(self, context_id: str) -> Node | None:
        """Return the leader of a context, if it is known and verified."""
        if not context_id or not (leaders := self._leaders):
            return None
        return self._node(leaders[shard_for(context_id, len(leaders))])

    def any_node(self) -> Node | None:
        """Return a random node that has recently confirmed its identity, or None."""
        nodes = [node for id in self._advertised if (node := self._node(id))]
        return random.choice(nodes) if nodes else None

    def confirm(self, node: Node, headers: Mapping[str, str]) -> bool:
        """Whether a response with these headers is from `node`. If not, it must be probed again."""
        if headers.get(NODE_ID) == node.id:
            self._verified[node.id] = (node, self._clock())
            return True
        self._verified.pop(node.id, None)
        return False

    def note(self, headers: Mapping[str, str], *, is_direct: bool) -> None:
        """Count a request if it did not go directly to its shard's leader. `headers` are the
        response's, or empty if there was none."""
        is_led = is_direct and headers.get("X-Context-Leader") == headers.get("X-Context-Node", "")
        if not is_led and (self._leaders or NODE_ID in headers):  # A single node has no id.
            self._detours += 1

    def suspend(self) -> None:
        """Stop using discovered nodes for `RETRY_MAX_S` seconds, so that all requests go to the
        configured URLs."""
        self._verified.clear()
        self._refresh_at = self._clock() + RETRY_MAX_S

    def _node(self, id: str) -> Node | None:
        node, heard_at = self._verified.get(id, (None, 0.0))
        return node if self._clock() - heard_at < VERIFIED_S else None

    # --- a refresh ----------------------------------------------------------------------------

    def begin_refresh(self) -> bool:
        """Start a refresh of the map if one is due. If this returns True, call `read`, probe the
        `candidates`, and call `end_refresh`."""
        if self._detours < DETOURS_MAX or self._clock() < self._refresh_at:
            return False
        self._detours = 0
        self._refresh_at = self._clock() + VERIFIED_S  # in case that this one is cancelled
        return True

    def read(self, body: bytes) -> None:
        """Update the map from the response to `GET /v1/shards`."""
        found = json.loads(body)
        led = {shard: node["id"] for node in found["nodes"] for shard in node["shards"]}
        self._advertised = {node["id"]: node["url"] for node in found["nodes"]}
        self._leaders = [led.get(shard, "") for shard in range(found["shards"])]
        self._verified = {id: each for id, each in self._verified.copy().items() if self.has(id)}

    def has(self, id: str) -> bool:
        return id in self._advertised

    def candidates(self) -> list[str]:
        """Return the URLs to probe for nodes that are not verified yet."""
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
        """Record that the node `id` responded to a probe at `url`. Returns whether that node
        belongs to the cluster."""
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
