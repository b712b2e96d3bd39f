"""W5 for a whole node: restarts, evictions and snapshots between requests change neither its
responses nor its state."""

import random
from pathlib import Path
from typing import Any

import msgspec
import pytest

from context_node.service.answers.live import drafts
from support.api.service_calls import everything
from support.fault_runs.node_lives import random_write
from support.machine.effort import seeds
from support.machine.waiting import until
from support.nodes.in_process import BY_HAND, NodeLife, life, run
from support.raft.entry_tape import EntryTape

STEPS = 150
SHARDS = 2


class Time:
    """A clock that shows both nodes the same time."""

    def __init__(self) -> None:
        self.now_ms = 1_700_000_000_000

    def __call__(self) -> int:
        return self.now_ms


def without_incarnation(response: Any) -> Any:
    """A response without the incarnation. That depends on the log's index, and each restart adds
    the empty entry of a new term."""
    if isinstance(response, tuple):
        return tuple(without_incarnation(each) for each in response)
    if hasattr(response, "incarnation"):
        return msgspec.structs.replace(response, incarnation=None)
    return response


async def seen(node: NodeLife) -> dict[str, Any]:
    """The results of all reads, without ETags and incarnations."""
    found = await everything(node.service)
    plain = {}
    for context_id, (view, window, small, pages, tail, export) in found.items():
        bodies = [(response.body, response.version) for response in (window, small)]
        plain[context_id] = (without_incarnation(view), bodies, pages, tail, export)
    return plain


class Shaken:
    """A node that is disturbed between requests. `tape` records everything that it applies."""

    def __init__(self, directory: Path, time: Time, seed: int) -> None:
        self.tape = EntryTape()
        self.moves = 0
        self.disturbances = 0
        self._dice = random.Random(seed)
        self._directory = directory
        self._time = time
        self.node = self._fresh()

    def _fresh(self) -> NodeLife:
        node = life(self._directory / f"shaken-{self.moves}", maintenance=BY_HAND, shards=SHARDS)
        node.clock = self._time
        return node

    async def disturb(self) -> None:
        """Do something to the node that no client may notice."""
        node = self.node
        self.disturbances += 1
        what = self._dice.choice(
            ("restart", "kill", "forget", "flush", "checkpoint", "vacuum", "move")
        )
        if what in ("restart", "kill"):
            await node.restart(hard=what == "kill")
        elif what == "forget":
            await node.flush_all()
            node.forget_all()
        elif what == "flush":
            await node.flush_all()
        elif what == "checkpoint":
            for replica in node.replicas:
                assert await node.maintenance.checkpoint(replica)
        elif what == "vacuum":
            await node.maintenance.vacuum.run()
        else:
            await self._move()
        for shard, replica in self.node.engine.replicas.items():
            async with replica.flusher.lock:
                replica.flusher.flush()
            assert replica.store.digest() == self.tape.digest(shard, replica.applied_index), (
                f"shard {shard} after {what}"
            )
        await self.rest()

    async def rest(self) -> None:
        """Wait until each group has a leader, which begins with an entry of its own: it belongs on
        the tape."""
        await until(lambda: all(replica.is_caught_up for replica in self.node.replicas), "leaders")

    async def _move(self) -> None:
        """Copy all shards to a new node by snapshots, and continue with that node."""
        self.moves += 1
        old, new = self.node, await self._fresh().start()
        for shard, replica in old.engine.replicas.items():
            snapshot = await old.node.store.take_snapshot(shard)
            incoming = new.node.store.incoming_snapshot(snapshot.manifest)
            for number in incoming.missing:
                incoming.add(number, snapshot.chunk(number))
            await new.node.store.install_snapshot(incoming, replica.group.status().replica_id)
            snapshot.discard()
        await old.stop()
        self.node = new


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.generated
@pytest.mark.parametrize("seed", seeds(20))
def test_w5_a_disturbed_node_responds_like_an_undisturbed_one(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """W5: both get the same requests. One is restarted, killed, evicted, truncated, vacuumed and
    moved by snapshots at random."""
    monkeypatch.setattr(drafts, "TICK_S", 1e6)  # Each node would end silent turns in its own time.

    async def check() -> None:
        time = Time()
        calm = life(tmp_path / "calm", maintenance=BY_HAND, shards=SHARDS)
        calm.clock = time
        await calm.start()
        shaken = Shaken(tmp_path, time, seed + 1000)
        with shaken.tape.running():
            await shaken.node.start()
            await shaken.rest()
        moves, same_moves, dice = random.Random(seed), random.Random(seed), random.Random(seed)
        for step in range(STEPS):
            time.now_ms += 1_000 * dice.randint(0, 3)
            expected = await random_write(calm.service, moves)
            with shaken.tape.running():
                found = await random_write(shaken.node.service, same_moves)
                assert without_incarnation(found) == without_incarnation(expected), f"step {step}"
                if dice.random() < 0.12:
                    await shaken.disturb()
        with shaken.tape.running():
            assert await seen(shaken.node) == await seen(calm)
            await shaken.node.restart(hard=True)
            assert await seen(shaken.node) == await seen(calm)
            await shaken.node.stop()
        await calm.stop()
        assert shaken.disturbances >= 8

    run(check())
