"""Planted bugs of durability: messages, truncations and restarts that rely on unsynced data."""

from support.contexts.planted import Mutant

ENGINE = "context_node.cluster.replication.engine"
REPLICA_STORE = "context_node.cluster.replication.replica_store"
MAINTENANCE = "context_node.cluster.replication.maintenance.loop"
TRUNCATION = "context_node.cluster.replication.maintenance.schedules"
LOG = "context_node.storage.log.log_store"
LOG_WRITER = "context_node.cluster.replication.engine"
PENDING = "context_node.cluster.replication.pending"
OPTIONS = "context_node.server.options"
FLUSHER = "context_node.cluster.replication.flusher"

MUTANTS = (
    Mutant(
        "votes and acknowledgements are sent before their record is durable",
        "P1, P2",
        (
            (
                PENDING,
                "        if number <= persisted:\n",
                "        if True:\n",
            ),
        ),
    ),
    Mutant(
        "an acknowledgement without entries does not wait for earlier ones",
        "P2; YugabyteDB #32875",
        (
            (
                PENDING,
                "number = record or self._newest_record",
                "number = record",
            ),
        ),
    ),
    Mutant(
        "any durable record releases all held messages",
        "P1, P2",
        ((PENDING, "while self._held and self._held[0][0] <= persisted:", "while self._held:"),),
    ),
    Mutant(
        "a batch counts as durable when it is handed to the disk",
        "P3, P12",
        (
            (
                LOG_WRITER,
                "        self.commits += 1\n",
                "        self.commits += 1\n        self._on_durable(promises)\n",
            ),
        ),
    ),
    Mutant(
        "a commit counts for records that were added after it began",
        "P12",
        (
            (
                ENGINE,
                "            self._drain(replica, number)\n        self._send_outbox()",
                "            self._drain(replica, replica.held._newest_record)\n        self._send_outbox()",
            ),
        ),
    ),
    Mutant(
        "a failed commit counts as successful",
        "P10; CockroachDB #37216",
        (
            (
                LOG_WRITER,
                "self._log.synced(error)",
                "self._log.synced(None)",
            ),
        ),
    ),
    Mutant(
        "a batch counts as durable when it is written, but not synced",
        "P2, P12",
        (
            (
                LOG_WRITER,
                "self._worker.sync(file, lambda _none, error: self._synced(promises, error))",
                "self._loop.call_soon(self._synced, promises, None)",
            ),
        ),
    ),
    Mutant(
        "half of a batch is not written",
        "P2",
        (
            (
                LOG_WRITER,
                "                self._log.append(batch)\n",
                "                self._log.append(batch[: (len(batch) + 1) // 2])\n",
            ),
        ),
    ),
    Mutant(
        "pending records of a replaced replica are still written",
        "P6",
        (
            (
                LOG_WRITER,
                (
                    "        self._gathered = [\n"
                    "            (shard, record) for shard, record in self._gathered if shard != replica.shard\n"
                    "        ]\n"
                ),
                "",
            ),
        ),
    ),
    Mutant(
        "the log is not synced",
        "P2; Jepsen on NATS 2.12.1",
        ((OPTIONS, 'synchronous: Synchronous = "FULL"', 'synchronous: Synchronous = "OFF"'),),
    ),
    Mutant(
        "a truncation forgets the vote",
        "P7, I2",
        ((TRUNCATION, "(status.term, status.vote, commit)", "(status.term, 0, commit)"),),
    ),
    Mutant(
        "a truncation restores an old hard state",
        "P7; raft-engine #288",
        (
            (
                LOG,
                "ShardRow(row.replica_id, row.generation, hard_state, index, term, since, newest)",
                "ShardRow(row.replica_id, row.generation, row.hard_state, index, term, since, newest)",
            ),
        ),
    ),
    Mutant(
        "a truncation claims a commit index that is not durable",
        "I7",
        (
            (
                TRUNCATION,
                "max(min(status.commit, status.persisted), index)",
                "max(status.commit + 50, index)",
            ),
        ),
    ),
    Mutant(
        "the log is truncated up to the stored index, not the durable one",
        "P7, I16",
        (
            (
                MAINTENANCE,
                "        index, term = replica.flusher.durable_index, replica.flusher.durable_term\n",
                "        index, term = replica.flusher.stored_index, replica.flusher.stored_term\n",
            ),
        ),
    ),
    Mutant(
        "changes that were flushed during a checkpoint count as part of it",
        "P7, I16",
        (
            (
                MAINTENANCE,
                'has stopped."""\n        async with replica.flusher.lock:\n',
                'has stopped."""\n        if True:\n',
            ),
            (
                MAINTENANCE,
                "        is_done = await self._worker.run(partial(replica.store.checkpoint, self._wal_limit()))\n",
                "        is_done = await self._worker.run(partial(replica.store.checkpoint, self._wal_limit()))\n        stored = (replica.flusher.stored_index, replica.flusher.stored_term)\n",
            ),
        ),
    ),
    Mutant(
        "the log is truncated without a checkpoint",
        "P7, I16",
        (
            (
                MAINTENANCE,
                "        is_done = await self._worker.run(partial(replica.store.checkpoint, self._wal_limit()))\n",
                "        is_done = await self._worker.run(lambda: True)\n",
            ),
        ),
    ),
    Mutant(
        "the log is truncated after an incomplete checkpoint",
        "P7, I16",
        (
            (
                MAINTENANCE,
                "        if is_done:\n            replica.flusher.note_durable",
                "        if True:\n            replica.flusher.note_durable",
            ),
            (MAINTENANCE, "        return bool(is_done)\n", "        return True\n"),
        ),
    ),
    Mutant(
        "a restarted replica forgets its vote",
        "I2",
        ((REPLICA_STORE, "            vote=vote,\n", "            vote=0,\n"),),
    ),
    Mutant(
        "a restarted replica drops its log entries",
        "P9, I13",
        ((REPLICA_STORE, "            records=found.records,\n", "            records=[],\n"),),
    ),
    Mutant(
        "the applied index is stored one entry behind its data",
        "I16; the postmortem of etcd 3.5",
        (
            (
                FLUSHER,
                "state_changes(machine, index, term, source.conf_state)",
                "state_changes(machine, max(self.stored_index, index - 1), term, source.conf_state)",
            ),
        ),
    ),
)
