"""Planted bugs of members, ticks and addresses."""

from support.contexts.planted import Mutant

FLUSHER = "context_node.cluster.replication.flusher"
REPLICA = "context_node.cluster.replication.replica"
ENGINE = "context_node.cluster.replication.engine"
REPLICA_STORE = "context_node.cluster.replication.replica_store"
MEMBERSHIP = "context_node.cluster.nodes.membership"

MUTANTS = (
    Mutant(
        "a state is stored with its previous members",
        "P8; etcd #7280",
        (
            (
                FLUSHER,
                "state_changes(machine, index, term, source.conf_state)",
                "state_changes(machine, index, term, self._store.applied().conf_state or source.conf_state)",
            ),
        ),
    ),
    Mutant(
        "a change of members is applied in Raft, but not stored",
        "P8",
        (
            (
                REPLICA,
                "                self._take_members(self.group.apply_conf_change(index))\n",
                "                self.group.apply_conf_change(index)\n",
            ),
        ),
    ),
    Mutant(
        "a restarted replica regards itself as the only voter",
        "P8",
        (
            (
                REPLICA_STORE,
                "            conf_state=applied.conf_state,\n            applied=applied.index,\n",
                "            conf_state=ConfState(voters=(found.replica_id,)).encode() if applied.conf_state else applied.conf_state,\n"
                "            applied=applied.index,\n",
            ),
        ),
    ),
    Mutant(
        "followers get no ticks",
        "S3; CockroachDB #26257",
        (
            (
                ENGINE,
                (
                    "            if replica.is_quiesced or (\n"
                    "                not replica.has_peers and replica.leads and not replica.has_requests\n"
                    "            ):\n"
                ),
                "            if replica.is_quiesced or not replica.group.is_leader:\n",
            ),
        ),
    ),
    Mutant(
        "a replica takes messages that were meant for another one",
        "P11",
        (
            (
                ENGINE,
                (
                    "                if (\n"
                    "                    host_node(sender) == node\n"
                    "                    and to == replica.group.replica_id\n"
                    "                    and replica.group.step(message)\n"
                    "                ):\n"
                ),
                "                if replica.group.step(_readdressed(message, to, replica.group.replica_id)):\n",
            ),
            (
                ENGINE,
                "class Engine:\n",
                "def _readdressed(message, to, replica_id):\n"
                "    def varint(value):\n        out = bytearray()\n        while value >= 0x80:\n"
                "            out.append(value & 0x7F | 0x80)\n            value >>= 7\n        out.append(value)\n        return bytes(out)\n"
                "    return message.replace(b'\\x10' + varint(to), b'\\x10' + varint(replica_id), 1)\n\n\n"
                "class Engine:\n",
            ),
        ),
    ),
    Mutant(
        "a node with a new disk counts as a holder of its old data",
        "P11, H1; the FAQ of OpenRaft on wiped nodes",
        (
            (
                MEMBERSHIP,
                "replace(member, at_ms=",
                "replace(member, store=member.name.partition('.')[0], at_ms=",
            ),
        ),
    ),
    Mutant(
        "a candidate starts a second election at once",
        "I1",
        (
            (
                ENGINE,
                "        self._add_to_outbox(replica.shard, ready.messages)\n",
                "        self._add_to_outbox(replica.shard, ready.messages)\n"
                "        if ready.soft_state is not None and ready.soft_state[1] == 1:\n"
                "            replica.group.campaign()\n",
            ),
        ),
    ),
)
