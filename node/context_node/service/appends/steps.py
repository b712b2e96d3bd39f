"""An agent's step as one operation: an append, and then the window."""

import asyncio
import logging
from dataclasses import dataclass

import msgspec

from context_node.contexts.api.errors import ApiError, Unavailable
from context_node.contexts.api.requests import Append, ReadWindow
from context_node.contexts.api.results import Appended, ErrorResult
from context_node.contexts.api.views import WindowJson
from context_node.replication.shard_directory import ShardDirectory
from context_node.service.appends.appends import Appends
from context_node.service.base.routing import On, OperationRouter, write
from context_node.service.windows.window_reads import WindowReads

logger = logging.getLogger("contextstore.service")

FORWARDED_BYTES_MAX = 32 << 20
"""Size of the largest window of a step in a cluster: half of a frame between nodes. A response that
does not fit a frame would hide that the append has succeeded."""


class Stepped(msgspec.Struct, frozen=True, array_like=True):
    """The result of an append, and the window after it or the reason why there is none."""

    appended: Appended
    window: WindowJson | None = None
    error: ErrorResult | None = None


@dataclass(kw_only=True, eq=False)
class Steps:
    """The step operation."""

    appends: Appends
    windows: WindowReads
    shards: ShardDirectory
    router: OperationRouter | None

    @write(On.SHARD_LEADER)
    async def step(
        self, context_id: str, request: Append, read: ReadWindow, timeout_s: float
    ) -> Stepped:
        """Append, and read the window. Raises only the errors of `append`. The window is given up
        `timeout_s` after the call, so that the caller learns of the append in time."""
        if self.router is not None:
            timeout_s = min(timeout_s, self.router.wait_s_max)
        until_s = asyncio.get_running_loop().time() + timeout_s
        replica = self.shards.replica_for(context_id)
        appended = await self.appends.append_on(replica, context_id, request)
        error: ApiError
        try:
            # No read barrier: the replica has applied the append, and all writes before it (H5).
            async with asyncio.timeout_at(until_s):
                window = await self.windows.read_on(replica, context_id, read)
            if self.router is None or sum(map(len, window.pieces or ())) <= FORWARDED_BYTES_MAX:
                return Stepped(appended, window)
            error = Unavailable("The window is too large for this response; read it with GET.")
        except ApiError as failure:
            error = failure
        except TimeoutError:
            error = Unavailable("The window was not written in time; read it with GET.")
        except Exception:
            logger.exception(
                "the window of an append was not written",
                extra={"event": "window_failed", "context_id": context_id},
            )
            error = Unavailable("The window was not written; read it with GET.")
        return Stepped(appended, error=ErrorResult(error.code, error.message, dict(error.details)))
