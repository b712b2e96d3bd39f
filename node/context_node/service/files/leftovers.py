"""Finds out whether the bucket of files keeps copies that an erasure cannot delete."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import aclosing

from context_node.jobs.backup.destination import Destination
from context_node.jobs.backup.errors import BackupError
from context_node.jobs.backup.format import Restored
from context_node.state.api.errors import ApiError
from context_node.storage.errors import StorageError

CHECK_TIMEOUT_S = 5.0
"""How long an erasure waits for the bucket."""

VERSIONS_PROBE_S = 3_600.0
"""The interval between regular checks for versioning, each of which writes an object."""

_VERSIONS_STAY = (
    "The bucket of files has versioning, so erased files stay in it as old versions, which the"
    " nodes cannot delete. Delete those versions, or move to a bucket that never had versioning."
)
_OLD_CLUSTER = (
    "This cluster was restored from another, whose files are still in the folder {}/ of the bucket"
    " of files. No erasure reaches them. Delete that folder once the other cluster is retired."
)
_NOT_CHECKED = (
    "The bucket of files cannot be used now, so erased files may stay in it. Repeat the erasure"
    " when `contextstore cluster status` shows that it is healthy."
)


class Leftovers:
    """Knows of old versions, and of the objects of the cluster from which this one was restored.
    The nodes must not delete those, because that cluster may still run."""

    def __init__(
        self,
        bucket: Destination | None,
        cluster_id: Callable[[], str],
        origin: Callable[[], Awaitable[Restored | None]],
    ) -> None:
        self._bucket = bucket
        self._cluster_id = cluster_id
        self._origin = origin
        self._has_versions = False
        self._versions_at_s = 0.0
        self._old_folder = ""

    @property
    def advice(self) -> str:
        """Why erased files may stay and what to do, as of the last check. Empty if they go."""
        found = [_VERSIONS_STAY] if self._has_versions else []
        found += [_OLD_CLUSTER.format(self._old_folder)] if self._old_folder else []
        return " ".join(found)

    async def check(self) -> str:
        """Return `advice` as of now, or say that the bucket cannot be checked."""
        self._versions_at_s = 0.0
        return self.advice if await self.refresh() else _NOT_CHECKED

    async def refresh(self) -> bool:
        """Renew `advice`, and return whether that has worked."""
        if self._bucket is None:
            return True
        now_s = asyncio.get_running_loop().time()
        try:
            async with asyncio.timeout(CHECK_TIMEOUT_S):
                # Versioning cannot be turned off again, and each probe would leave a version.
                if not self._has_versions and now_s >= self._versions_at_s:
                    self._has_versions = await self._bucket.may_keep_versions()
                    self._versions_at_s = now_s + VERSIONS_PROBE_S
                self._old_folder = await self._find_old_folder(self._bucket)
        except ApiError, BackupError, StorageError, TimeoutError:
            return False
        return True

    async def _find_old_folder(self, bucket: Destination) -> str:
        if (origin := await self._origin()) is None or origin.cluster_id == self._cluster_id():
            return ""
        async with aclosing(bucket.files(origin.cluster_id)) as files:
            return origin.cluster_id if await anext(files, None) else ""
