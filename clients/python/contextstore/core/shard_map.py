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
"""Number of requests that miss their leader before the map is read. Clients that live for only a
few requests never read it."""
VERIFIED_S = 60.0
"""Time after a node's last response for which it gets requests without another probe."""
REFRESH_S, RETRY_S, RETRY_MAX_S = 1.0, 10.0, 600.0
"""Minimum time until the next refresh: after a complete one, after one with failures, and at most
if no node was ever reached."""

_ORIGIN = re.compile(r"https?://[\w.:\[\]-]+")


@dataclass(frozen=True)
class Node:
    id: str
    url: str


class ShardMap:
    """The response of `GET /v1/shards`, and the nodes that are verified. Threads may share it."""

    def __init__(self, given_urls: Sequence[str], clock: Callable[[], float]) -> None:
        self.has_reached = False
        """Whether any probe has ever succeeded."""
        self._given_urls = given_urls
        self._clock = clock
        self._leaders: list[str] = []
        """By shard: the id of its leader; empty if unknown."""
        self._advertised: dict[str, str] = {}
        """By id: the URL that the node advertises."""
        self._verified: dict[str, tuple[Node, float]] = {}
        """By id: the node, and the time of its last response."""
        self._detours = 0
        self._pause_s = REFRESH_S
        self._refresh_at = 0.0

    # --- requests -----------------------------------------------------------------------------

    def leader(self, context_id: str) -> Node | None:
        """The leader of a context, if it is known and verified."""
        if not context_id or not (leaders := self._leaders):
            return None
        return self._node(leaders[shard_for(context_id, len(leaders))])

    def any_node(self) -> Node | None:
        """One of the verified nodes."""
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
        """Count a request that has missed its leader. `headers` are empty without a response."""
        is_led = is_direct and headers.get("X-Context-Leader") == headers.get("X-Context-Node", "")
        if not is_led and (self._leaders or NODE_ID in headers):  # A single node has no id.
            self._detours += 1

    def suspend(self) -> None:
        """Use only the given URLs for a long time."""
        self._verified.clear()
        self._refresh_at = self._clock() + RETRY_MAX_S

    def _node(self, id: str) -> Node | None:
        node, heard_at = self._verified.get(id, (None, 0.0))
        return node if self._clock() - heard_at < VERIFIED_S else None

    # --- a refresh ----------------------------------------------------------------------------

    def begin_refresh(self) -> bool:
        """Whether a refresh is due. Then call `read`, probe the `candidates`, and `end_refresh`."""
        if self._detours < DETOURS_MAX or self._clock() < self._refresh_at:
            return False
        self._detours = 0
        self._refresh_at = self._clock() + VERIFIED_S  # in case that this one is cancelled
        return True

    def read(self, body: bytes) -> None:
        """Take the map in a response."""
        found = json.loads(body)
        led = {shard: node["id"] for node in found["nodes"] for shard in node["shards"]}
        self._advertised = {node["id"]: node["url"] for node in found["nodes"]}
        self._leaders = [led.get(shard, "") for shard in range(found["shards"])]
        self._verified = {id: each for id, each in self._verified.copy().items() if self.has(id)}

    def has(self, id: str) -> bool:
        return id in self._advertised

    def candidates(self) -> list[str]:
        """The URLs at which nodes may be that are not verified. Several given URLs are probably
        those of single nodes, and may work where the advertised ones do not."""
        needs_tls = any(url.lower().startswith("https:") for url in self._given_urls)
        missing = [url for id, url in self._advertised.items() if not self._node(id)]
        urls = [url for url in missing if _ORIGIN.fullmatch(url)]
        urls = [url for url in urls if url.startswith("https:") or not needs_tls]
        if missing and len(self._given_urls) > 1:
            used = {node.url for id in self._advertised if (node := self._node(id))}
            urls = [url for url in self._given_urls if url not in used] + urls
        return list(dict.fromkeys(urls))

    def verify(self, url: str, id: str) -> bool:
        """Take the id with which a probe was answered. Returns whether the cluster has it."""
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
    """The shard of a context, as the nodes compute it."""
    return int.from_bytes(blake2b(context_id.encode(), digest_size=8).digest(), "big") % count
