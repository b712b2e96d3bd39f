"""Tells operations whether the cluster has enabled a feature."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from context_node.state.api.errors import Unprocessable


@dataclass(frozen=True, slots=True)
class FeatureLevel:
    """The cluster's feature level, as this node knows it. A request calls `require`."""

    reached: Callable[[], int]
    """Returns a level that the cluster has certainly reached. The true level may be higher, so this
    suits background work that can begin late, and must never be the reason to refuse a request."""
    known: Callable[[], int]
    """The same, but raises `Unavailable` until the node has confirmed the level after its start. It
    suits a choice between old and new behaviour, where a moment's delay does no harm."""
    fetch: Callable[[], Awaitable[int]]
    """Returns the level by a linearizable read, or raises `Unavailable`."""

    async def has(self, level: int) -> bool:
        """Whether the cluster has reached this level. Raises `Unavailable` if nobody can tell."""
        return self.reached() >= level or await self.fetch() >= level

    async def require(self, level: int, features: str) -> None:
        """Return if the cluster has reached `level`. This node may then propose the commands of
        that level, so call this on the node that proposes. It costs nothing once the level is
        reached.

        Raises `Unprocessable` if the upgrade is not finalized, and `Unavailable` if this node
        cannot find out. `features` begins the error's sentence, and is a plural such as "Turns".
        """
        if not await self.has(level):
            raise Unprocessable(
                f"{features} begin when the cluster's upgrade is finalized. Run"
                " `contextstore cluster finalize` once all nodes have the new version."
            )
