"""Planted bugs of snapshots, and of added and removed replicas."""

from support.contexts.planted import Mutant

REPLICA_STORE = "context_node.cluster.replication.replica_store"
CONF_CHANGE = "context_node.cluster.nodes.moves"
SNAPSHOTS = "context_node.storage.databases.snapshots"
REPLICA = "context_node.cluster.replication.replica"

MUTANTS = (
    Mutant(
        "a received snapshot is not synced before the log names it",
        "P6",
        ((SNAPSHOTS, "        disk.sync_file(self._partial)\n", ""),),
    ),
    Mutant(
        "a received snapshot's name is not synced before the log names it",
        "P6",
        ((SNAPSHOTS, "        disk.sync_directory(os.path.dirname(self.path))\n", ""),),
    ),
    Mutant(
        "a snapshot counts as installed before the log durably names it",
        "P6",
        (
            (
                REPLICA_STORE,
                "        # Comes after the commit that holds the switch.\n        await engine.log_job(lambda log: None)\n",
                "        # Comes after the commit that holds the switch.\n",
            ),
        ),
    ),
    Mutant(
        "a snapshot makes a replica forget its vote",
        "I2",
        (
            (
                REPLICA_STORE,
                "hard_state = HardState(status.term, status.vote, manifest.index)",
                "hard_state = HardState(status.term, 0, manifest.index)",
            ),
        ),
    ),
    Mutant(
        "a snapshot resets a replica's term to the snapshot's term",
        "I2",
        (
            (
                REPLICA_STORE,
                "                hard_state = HardState(status.term, status.vote, manifest.index)\n",
                "                hard_state = HardState(manifest.term, 0, manifest.index)\n",
            ),
        ),
    ),
    Mutant(
        "a snapshot claims a later index than its data has",
        "I16; rqlite #2747",
        (
            (
                REPLICA_STORE,
                "        await replica.flusher.stored()\n        return await snapshots.take(replica.store, path, self._worker, self.directory.disk)\n",
                "        snapshot = await snapshots.take(replica.store, path, self._worker, self.directory.disk)\n"
                "        from msgspec.structs import replace as changed\n"
                "        snapshot.manifest = changed(snapshot.manifest, index=replica.applied_index, term=replica.applied_term)\n"
                "        return snapshot\n",
            ),
            (
                SNAPSHOTS,
                (
                    "        if (applied.index, applied.term, applied.conf_state) != (\n"
                    "            manifest.index,\n"
                    "            manifest.term,\n"
                    "            manifest.conf_state,\n"
                    "        ):\n"
                    "            raise SnapshotRefused(\n"
                    '                f"the snapshot of shard {manifest.shard} is at entry {applied.index}, not"\n'
                    '                f" {manifest.index}"\n'
                ),
                (
                    "        if False:\n"
                    "            raise SnapshotRefused(\n"
                    '                f"the snapshot of shard {manifest.shard} is at entry {applied.index}, not {manifest.index}"\n'
                ),
            ),
        ),
    ),
    Mutant(
        "the lost announcement of a snapshot is not repeated",
        "liveness; etcd's contract of ReportSnapshot",
        (
            (
                REPLICA,
                "        if self.announced and self.announced.retry(self.ticks):\n            self._on_work(self)\n",
                "",
            ),
        ),
    ),
    Mutant(
        "a new replica counts as created before the log durably names it",
        "P6",
        (
            (
                REPLICA_STORE,
                "        engine.with_log(lambda log: log.install(shard, replica_id, generation, hard_state, 0, 0))\n        await engine.log_job(lambda log: None)\n",
                "        engine.with_log(lambda log: log.install(shard, replica_id, generation, hard_state, 0, 0))\n",
            ),
        ),
    ),
    Mutant(
        "the files of a replica are removed while the log still names it",
        "P6",
        (
            (
                REPLICA_STORE,
                "        with suppress(StorageError):\n            await engine.log_job(lambda log: None)\n        await self._close_store(replica)\n",
                "        await self._close_store(replica)\n",
            ),
        ),
    ),
    Mutant(
        "a replica is removed at the request of a former leader",
        "P11: stale terms never change anything",
        (
            (
                CONF_CHANGE,
                "            or led.term < (replica.applied_term if replica.group.poisoned else replica.group.term)\n"
                "            or led.applied < replica.applied_index\n",
                "",
            ),
        ),
    ),
    Mutant(
        "all replicas of a shard on a node get the same id",
        "P11",
        (
            (
                CONF_CHANGE,
                "        replica_id = replica_id_on(node, self.random_bytes(5))\n",
                '        replica_id = replica_id_on(node, b"again")\n',
            ),
        ),
    ),
)
