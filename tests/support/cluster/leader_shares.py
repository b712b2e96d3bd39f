"""Measures how evenly the nodes of a changing cluster lead its shards."""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

SHARE_MAX, EXCESS_S_MAX = 1.5, 10.0
"""No node may lead more than this many times its fair share for longer than these seconds."""


def excess(view: dict[str, Any]) -> float:
    """The most shards that one node leads, over its fair share. `view` is from `GET /cluster`."""
    shards = [each for each in view["shards"] if not each["is_system"]]
    nodes = sum(each["is_alive"] and not each["draining"] for each in view["nodes"])
    led = Counter(each["leader"] for each in shards if each["leader"])
    return float(max(led.values(), default=0) * nodes / len(shards))


def most_gained(views: Sequence[dict[str, Any]]) -> int:
    """The most shards that a node leads in any view, beyond those that it leads in the first. Nodes
    that lead none there do not count."""
    counts = [
        Counter(each["leader"] for each in view["shards"] if not each["is_system"])
        for view in views
    ]
    return max(led[node] - first for node, first in counts[0].items() if node for led in counts)


def longest_excess_s(samples: Iterable[tuple[float, float]]) -> float:
    """The longest time above `SHARE_MAX`. A sample has a time in seconds and an `excess`."""
    longest, since = 0.0, None
    for at_s, value in samples:
        longest = max(longest, 0.0 if since is None else at_s - since)
        since = None if value <= SHARE_MAX else at_s if since is None else since
    return longest
