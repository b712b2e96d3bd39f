"""Joins this node to a cluster, or starts a cluster when an administrator asks for it.

A data directory belongs to the same cluster for its whole life.
"""

import asyncio
import logging
from contextlib import suppress
from typing import Any

from context_node.cluster import rpc
from context_node.cluster.connections import MemberConnections
from context_node.cluster.members import Members
from context_node.cluster.membership import Membership, StoreRemoved
from context_node.cluster.rpc import Welcome
from context_node.contexts.api.errors import ApiError, Unavailable, Unprocessable
from context_node.replication.replica_store import FIRST_NODE, ReplicaStore
from context_node.replication.shards import host_node
from context_node.storage.errors import StorageFailed
from context_node.storage.log.log_store import LogStore
from context_node.storage.log.metadata import LogNotes
from context_node.storage.log.records import RecoveredShard

logger = logging.getLogger("contextstore.node")


class StoreCopied(StorageFailed):
    """Another process runs with a copy of the same data directory."""


class ClusterBootstrap:
    """Decides which cluster this node belongs to. Each start of the node calls `check_cluster`,
    then `enter`."""

    def __init__(
        self,
        store: ReplicaStore,
        members: Members,
        connections: MemberConnections,
        membership: Membership,
    ) -> None:
        self._store = store
        self._members = members
        self._connections = connections
        self._membership = membership
        self._begins: asyncio.Future[str] | None = None
        """Set while the node waits for a cluster; gets the id of the cluster to start instead."""

    @property
    def is_waiting(self) -> bool:
        """Whether the node waits for a cluster that accepts it."""
        return self._begins is not None

    def check_cluster(self, log: LogStore, has_replicas: bool) -> None:
        """Apply `ClusterOptions.cluster_id`: without `join`, an empty directory starts the cluster
        of this id. Raises `StorageFailed` for data of another cluster."""
        wanted = self._connections.options.cluster_id
        if not wanted or log.notes.identity.cluster_id == wanted:
            return
        if has_replicas or log.notes.shards is not None:
            what = (
                f"it belongs to cluster {log.notes.identity.cluster_id}, not {wanted}; give another"
                " directory or the right --cluster-id"
            )
            raise self._failed("start", what)
        if not self._connections.options.join:
            log.begin_cluster(wanted)

    async def enter(
        self, log: LogStore, recovered: dict[int, RecoveredShard]
    ) -> dict[int, RecoveredShard]:
        """Listen for peers, and join or start a cluster if the directory belongs to none. Returns
        the directory's replicas.

        Raises `StorageFailed` if the data cannot belong to the cluster, and `StoreRemoved`.
        """
        notes = log.notes
        numbers = {host_node(found.replica_id) for found in recovered.values()}
        if len(numbers) > 1:
            raise self._failed(
                "start",
                "a version without clusters made it; export its contexts and import them into a new"
                " node",
            )
        self._members.begin(numbers.pop() if numbers else 0, notes.identity.cluster_id, notes.nodes)
        await self._check_is_no_copy(notes)
        await self._connections.start(notes.identity.store_uuid)
        if recovered:
            if self._connections.options.join:
                path, cluster_id = self._store.directory.path, notes.identity.cluster_id
                logger.info(
                    "%s already belongs to cluster %s; --join is not needed",
                    path,
                    cluster_id,
                    extra={"event": "join_not_needed"},
                )
            return recovered
        welcome = await self._welcome(log)
        if welcome is None:
            recovered = self._store.bootstrap(log)
            self._connections.become(FIRST_NODE, notes.identity.cluster_id)
            return recovered
        if (own := self._store.shards.count) != welcome.shards:
            what = (
                f"the cluster has {welcome.shards} shards, not {own}; start this node with --shards"
                f" {welcome.shards}"
            )
            raise self._failed("join", what)
        if notes.shards is not None and notes.identity.cluster_id != welcome.cluster_id:
            what = (
                f"it belongs to cluster {notes.identity.cluster_id}, the nodes of --join to"
                f" {welcome.cluster_id}; give another directory"
            )
            raise self._failed("join", what)
        if (notes.identity.cluster_id, notes.shards) != (welcome.cluster_id, welcome.shards):
            log.adopt_cluster(welcome.cluster_id, welcome.shards)
        self._connections.become(welcome.number, welcome.cluster_id)
        return recovered

    async def _check_is_no_copy(self, notes: LogNotes) -> None:
        """Raise `StoreCopied` if another process runs with the same data at the address that this
        store had before. Both would vote with the same replicas, which can lose messages."""
        number, store = self._members.number, notes.identity.store_uuid
        me = next((node for node in self._members.all() if node.store == store), None)
        options = self._connections.options
        if (
            not number
            or me is None
            or me.peer in (f"{options.peer_host}:{options.peer_port}", options.peer_address)
        ):
            return
        for response in await self._connections.ask_once(store, [me.peer], rpc.describe.encode()):
            with suppress(ApiError):
                if rpc.describe.decode_response(response).number == number:
                    what = (
                        f"it is a copy of the data of {me.name}, which runs at {me.peer}; for a new"
                        " node, give an empty directory and --join"
                    )
                    raise StoreCopied(self._store.directory.path, "start", what)

    async def _welcome(self, log: LogStore) -> Welcome | None:
        """Request membership until a cluster grants it. Returns None if an administrator makes this
        node start a cluster instead. Raises `StoreRemoved`."""
        self._begins = asyncio.get_running_loop().create_future()
        joining = asyncio.ensure_future(self._membership.join())
        either: list[asyncio.Future[Any]] = [joining, self._begins]
        try:
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if not joining.done():
                log.begin_cluster(self._begins.result())
                return None
            welcome = joining.result()
            wanted = self._connections.options.cluster_id
            if wanted not in (None, welcome.cluster_id):
                raise self._failed(
                    "join",
                    f"the nodes of --join belong to cluster {welcome.cluster_id}, and this node to"
                    f" {wanted}",
                )
            return welcome
        except StoreRemoved:
            log.notes.note_removed()
            log.commit()
            raise
        finally:
            self._begins = None
            joining.cancel()
            await asyncio.gather(joining, return_exceptions=True)

    def _failed(self, action: str, what: str) -> StorageFailed:
        return StorageFailed(self._store.directory.path, action, what)

    def begin_cluster(self, cluster_id: str) -> None:
        """Make this node start a cluster with this id instead of waiting for one. Idempotent.

        Raises `Unprocessable` if its data belongs to another cluster or `ClusterOptions.cluster_id`
        differs, and `Unavailable` while the node does not wait for a cluster.
        """
        log, wanted = self._store.log, self._connections.options.cluster_id
        if log is None:
            raise Unavailable(
                "The node is starting or stopping; try again shortly.", retry_after_s=1
            )
        if wanted not in (None, cluster_id):
            raise Unprocessable(
                f"This node may start only cluster {wanted}, not {cluster_id}.",
                cluster_id=cluster_id,
            )
        if log.notes.shards is not None or self._members.number:
            if log.notes.identity.cluster_id == cluster_id:
                return
            raise Unprocessable(
                f"This node's data already belongs to cluster {log.notes.identity.cluster_id}.",
                cluster_id=cluster_id,
            )
        if self._begins is None:
            raise Unavailable(
                "The node is not waiting for a cluster now; try again shortly.", retry_after_s=1
            )
        if not self._begins.done():
            self._begins.set_result(cluster_id)
