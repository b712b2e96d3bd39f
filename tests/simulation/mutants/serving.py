"""Planted bugs of responses: early reads, wrong outcomes of writes, and lost memory."""

from support.contexts.planted import Mutant

FLUSHER = "context_node.cluster.replication.flusher"
REPLICA = "context_node.cluster.replication.replica"
PROPOSALS = "context_node.cluster.replication.pending"
READ_INDEX = "context_node.cluster.replication.pending"
ENGINE = "context_node.cluster.replication.engine"
ENDPOINT = "context_node.cluster.nodes.endpoint"
COMMAND_NEEDS = "context_node.cluster.replication.command_needs"
WINDOW = "context_windows.window.window"
CONTEXT_CACHE = "context_node.cluster.replication.maintenance.context_cache"
TURNS = "context_node.state.apply.turns"

MUTANTS = (
    Mutant(
        "a turn's entry is applied although another write came first",
        "H10",
        (
            (
                TURNS,
                "if (meta.version, meta.turn) != (change.version, change.old) or is_closed:",
                "if is_closed:",
            ),
        ),
    ),
    Mutant(
        "a leader serves reads without asking a majority",
        "H5; etcd #7331, ra #342",
        (
            (
                REPLICA,
                "        if self.is_only_voter and self.group.is_leader:\n",
                "        if self.group.is_leader:\n",
            ),
        ),
    ),
    Mutant(
        "a follower serves reads without asking the leader",
        "H5",
        (
            (
                REPLICA,
                "        if self.is_only_voter and self.group.is_leader:\n",
                "        if True:\n",
            ),
        ),
    ),
    Mutant(
        "a read is served before its index is applied",
        "H5",
        ((READ_INDEX, "            if index > applied:\n", "            if False:\n"),),
    ),
    Mutant(
        "a read reuses the context of an earlier read",
        "H5; etcd #20418, #21399",
        (
            (
                READ_INDEX,
                "        self._count += 1\n",
                "        self._count = (self._count + 1) % 2\n",
            ),
        ),
    ),
    Mutant(
        "the first index that arrives releases all waiting reads",
        "H5; etcd-io/raft #397",
        (
            (
                READ_INDEX,
                "            for reader in self._asked.pop(context, (0, []))[1]:\n",
                "            everybody = [reader for _, readers in self._asked.values() for reader in readers]\n"
                "            self._asked.clear()\n            for reader in everybody:\n",
            ),
        ),
    ),
    Mutant(
        "a voter of a small joint configuration counts as the only voter",
        "I9, I11",
        (
            (
                REPLICA,
                "self.is_only_voter = not members.joint and members.voters == (self.group.replica_id,)",
                "self.is_only_voter = self.group.replica_id in members.voters and len(members.voters) <= 3 and members.joint",
            ),
        ),
    ),
    Mutant(
        "a write gets the result of the entry that replaced it",
        "P13",
        (
            (
                REPLICA,
                "        if proposal is not None and is_own and not proposal.result.done():\n",
                "        if proposal is not None and not proposal.result.done():\n",
            ),
        ),
    ),
    Mutant(
        "a proposal is recognized by its index alone",
        "P13",
        (
            (
                REPLICA,
                "is_own = proposal is not None and proposal.term == term",
                "is_own = proposal is not None",
            ),
        ),
    ),
    Mutant(
        "a leader that steps down reports its pending writes as successful",
        "P4",
        (
            (
                REPLICA,
                "            self._proposals.note_step_down(self.ticks)\n",
                "            for index, one in self._proposals._waiting.items():\n                if not one.result.done():\n"
                "                    result, _ = self.machine.apply(index, one.command, found_for(one.command, self.machine, self.context, self.store))\n"
                "                    one.result.set_result(result)\n            self._proposals.note_step_down(self.ticks)\n",
            ),
        ),
    ),
    Mutant(
        "a write gets no response after another leader's entry replaced it",
        "P4, P13",
        (
            (
                PROPOSALS,
                "        _give_up(proposal)\n        del self._waiting[index]\n",
                "        del self._waiting[index]\n",
            ),
        ),
    ),
    Mutant(
        "a write waits for ever after its leader has stepped down",
        "P4",
        ((REPLICA, "        self._proposals.tick(self.ticks, self.election_ticks)\n", ""),),
    ),
    Mutant(
        "a write is acknowledged when only the leader's log has it",
        "P4, H1",
        (
            (
                ENGINE,
                "                if ready.committed:\n",
                "                for waiting in list(replica._proposals._waiting.values()):\n"
                "                    if not waiting.result.done() and type(waiting.command).__name__ == 'AppendMessages':\n"
                "                        waiting.result.set_result(_early(replica, waiting))\n"
                "                if ready.committed:\n",
            ),
            (
                ENGINE,
                "class Engine:\n",
                "def _early(replica, waiting):\n"
                "    import copy\n    from context_node.cluster.replication.command_needs import found_for\n"
                "    found = found_for(waiting.command, replica.machine, replica.context, replica.store)\n"
                "    machine = copy.deepcopy(replica.machine)\n"
                "    result, _ = machine.apply(replica.applied_index + 1, waiting.command, found)\n"
                "    return result\n\n\nclass Engine:\n",
            ),
        ),
    ),
    Mutant(
        "a forwarded write is sent again after its response was lost",
        "P13, H4",
        (
            (
                ENDPOINT,
                "                raise outcome_unknown() from None\n",
                '                raise NotShardLeader("try again") from None\n',
            ),
        ),
    ),
    Mutant(
        "the ids of stored messages are not checked",
        "I15, H4",
        (
            (
                COMMAND_NEEDS,
                "ids = [message.id for message in with_draft(command) if message.id is not None]",
                "ids = []",
            ),
        ),
    ),
    Mutant(
        "stored idempotency keys are not checked",
        "I15, H4",
        (
            (
                COMMAND_NEEDS,
                "    if context is not None and key is not None and key.key not in context.fresh_keys:\n",
                "    if False:\n",
            ),
        ),
    ),
    Mutant(
        "contexts with unstored changes are dropped from memory",
        "I14",
        (
            (
                CONTEXT_CACHE,
                "elif context_id not in dirty:",
                "elif True:",
            ),
        ),
    ),
    Mutant(
        "unloaded messages leave memory before they are stored",
        "W5",
        (
            (
                WINDOW,
                "min(self.stored_count, self.unloaded.totals.count), read",
                "self.unloaded.totals.count, read",
            ),
        ),
    ),
    Mutant(
        "some flushes do not store their changes",
        "I14; CockroachDB #36353",
        (
            (
                FLUSHER,
                "        changes = state_changes(machine, index, term, source.conf_state)\n        self._store.flush(changes)\n",
                "        changes = state_changes(machine, index, term, source.conf_state)\n"
                "        if index % 7:\n            self._store.flush(changes)\n",
            ),
        ),
    ),
    Mutant(
        "followers apply commands that the leader refuses",
        "W5; CockroachDB #36353",
        (
            (
                REPLICA,
                "            found = found_for(whole, self.machine, self.context, self.store)\n",
                "            found = found_for(whole, self.machine, self.context, self.store)\n"
                "            found = found if self.group.is_leader else type(found)()\n",
            ),
        ),
    ),
)
