"""One run of the simulation. The seed determines the cluster, its clients and its faults.

A run forms a cluster of three to five nodes and starts clients and faults. After a number of events
all faults end, and the cluster must recover by itself: every shard has a leader, all replicas are
equal, and every node has every acknowledged write at its position.
"""

import asyncio
import gc
import random
import sys
import warnings
from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any

from context_node.cluster.nodes.moves import BLANK_KEPT_S
from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shards import SYSTEM_SHARD, host_node
from context_node.raft import Role
from simulation.administrator import FACTOR, Administrator
from simulation.archive_end import validate_archive
from simulation.clients import RESPONSE_S, Clients
from simulation.faults import Faults
from simulation.loop import BEGIN_S, SimulatedLoop, run_simulated
from simulation.turns import TurnClients, quick_ticks
from simulation.validator import Validator, Violation
from simulation.watching import watching
from simulation.world import ELECTION_TICKS, SHARDS, TICK_S, Life, World
from support.machine.tokenizers import preload

EVENTS = 20_000
HEAL_S = 60 * ELECTION_TICKS * TICK_S
"""Maximum time between the last fault and full recovery."""


@dataclass
class Seen:
    """Result of a run."""

    seed: int
    events: int = 0
    trace: int = 0
    operations: int = 0
    acknowledged: int = 0
    marks: Counter[str] = field(default_factory=Counter)
    violation: Violation | None = None
    simulated_s: float = 0.0


def simulate(
    seed: int, events: int = EVENTS, log: Callable[[str], None] | None = None, turns: bool = False
) -> Seen:
    """Run one seed. A broken rule is returned in `violation`; every other error is raised. `log`
    gets a line for each fault and each rare situation. With `turns`, the clients play turns."""
    # Otherwise the first run loads it in a thread, and differs from the others.
    preload()
    gc.disable()
    hook, sys.unraisablehook = sys.unraisablehook, _unraisable
    try:
        with quick_ticks() if turns else nullcontext():
            return _simulate(seed, events, log, turns)
    finally:
        # Collect the remains of dead processes while their errors are ignored.
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            gc.collect()
        sys.unraisablehook = hook
        gc.enable()


def _simulate(seed: int, events: int, log: Callable[[str], None] | None, turns: bool) -> Seen:
    loop = SimulatedLoop(seed)
    validator = Validator(loop)
    validator.log = log
    seen = Seen(seed)
    world = World(loop, validator)
    world.scrub_interval_s = 3.0
    if seed % 3:
        # A separate generator: the archive does not change what the other seeds do.
        world.give_archive(random.Random(seed))
    try:
        with watching(validator):
            clients = run_simulated(loop, _run(world, validator, events, turns))
        seen.operations, seen.acknowledged = clients.asked, clients.acknowledged
    except Violation as violation:
        violation.add_note(f"seed {seed}")
        seen.violation = Violation(violation.rule, violation.sentence)
    except BaseException as error:
        error.add_note(f"seed {seed}, event {loop.events}")
        raise
    finally:
        with warnings.catch_warnings():
            # Dead processes leave coroutines that were never awaited.
            warnings.simplefilter("ignore")
            world.close()
    seen.events, seen.trace, seen.marks, seen.simulated_s = (
        loop.events,
        loop.trace,
        validator.marks,
        loop.time() - BEGIN_S,
    )
    return seen


def _unraisable(raised: sys.UnraisableHookArgs) -> None:
    """Ignore errors from the connections and coroutines of dead processes; report all others."""
    if not any(
        each in str(raised.exc_value)
        for each in ("no power", "event loop", "ignored GeneratorExit")
    ):
        sys.__unraisablehook__(raised)


async def _run(world: World, validator: Validator, events: int, turns: bool) -> Clients:
    loop = world.loop
    await form(world, loop.random.choice((3, 3, 4, 5)))
    clients = TurnClients(world, validator) if turns else Clients(world, validator)
    faults = Faults(world, validator)
    # These tasks are awaited only at the end, so a callback reports their errors at once.
    tasks = [
        loop.create_task(clients.run(), name="clients"),
        loop.create_task(faults.run(), name="faults"),
        loop.create_task(faults.mend(), name="mending"),
    ]
    for task in tasks:
        task.add_done_callback(lambda task: _report_error(loop, task))
    await loop.passed(events * 4 // 5)
    faults.heal()
    await tasks[1]
    await world.until(lambda: _are_all_led(world), HEAL_S, "LIVENESS", lambda: picture(world))
    before = clients.acknowledged
    await world.until(
        lambda: clients.acknowledged > before + 20,
        HEAL_S,
        "LIVENESS",
        lambda: f"no writes: {picture(world)}",
    )
    clients.is_over = True
    await tasks[0]
    await world.until(
        lambda: is_whole(world, validator, faults),
        HEAL_S + BLANK_KEPT_S,
        "LIVENESS",
        lambda: picture(world),
    )
    tasks[2].cancel()
    clients.check_silence()
    await world.until(
        lambda: not clients.pending(), RESPONSE_S, "P4", lambda: "; ".join(clients.pending())
    )
    await clients.validate_all()
    if world.archive is not None:
        await validate_archive(world, clients)
    await world.until(
        lambda: is_whole(world, validator, faults), HEAL_S, "LIVENESS", lambda: picture(world)
    )
    _compare_replicas(world, validator)
    return clients


def _report_error(loop: SimulatedLoop, task: asyncio.Task[Any]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        loop.call_exception_handler({"message": f"{task.get_name()} failed", "exception": error})


async def form(world: World, count: int) -> None:
    """Start `count` nodes as one cluster, and wait until every shard has `FACTOR` voters."""
    for index in range(count):
        life = Life(world, index)
        life.join = () if index == 0 else tuple(f"n{other}:1" for other in range(index))
        world.lives.append(life)
        life.start()
        await _ready(world, life)
    administrator = Administrator(world, world.validator)
    for _ in range(300):
        view = await administrator.get_cluster()
        if view is not None and all(
            sum(one.is_voter for one in shard.replicas) >= FACTOR for shard in view.shards
        ):
            return
        await administrator.replace()
        await asyncio.sleep(0.02)
    world.validator.fail("LIVENESS", "the cluster was not formed")


async def _ready(world: World, life: Life) -> None:
    await world.until(lambda: life.is_ready, 30.0, "START", lambda: f"{life.name} is not ready")


def _are_all_led(world: World) -> bool:
    led = {
        replica.shard
        for life in world.lives
        for replica in life.replicas
        if replica.failure is None and replica.group.is_leader
    }
    return all(life.is_serving for life in world.lives) and len(led) == SHARDS + 1


def is_whole(world: World, validator: Validator, faults: Faults) -> bool:
    """Whether every shard has one leader, enough voters and no unfinished change of members, and
    all its members have applied the same entries."""
    if faults.is_mending or not all(life.is_serving for life in world.lives):
        return False
    replicas = [replica for life in world.lives for replica in life.replicas]
    if any(replica.is_partitioned or replica.is_installing for replica in replicas):
        return False
    by_id = {replica.group.replica_id: replica for replica in replicas}
    for shard in (*range(world.lives[0].options().shards), SYSTEM_SHARD):
        leaders = [
            replica for replica in replicas if replica.shard == shard and replica.group.is_leader
        ]
        if len(leaders) != 1:
            return False
        leader = leaders[0]
        members = leader.members
        if members.joint or len(members.voters) < FACTOR or members.learners:
            return False
        if any(
            one not in by_id or by_id[one].applied_index != leader.group.last_index
            for one in members.members
        ):
            return False
        if sum(replica.shard == shard for replica in replicas) != len(members.members):
            return False
    return True


def picture(world: World) -> str:
    """The state of every node and replica, for error messages."""
    return "\n".join(
        f"{life.name} {'serves' if life.is_serving else 'does not serve'}"
        + "".join(f"\n  {_of_replica(replica)}" for replica in life.replicas)
        for life in world.lives
    )


def _of_replica(replica: Replica) -> str:
    group, members = replica.group, replica.members
    if group.poisoned:
        return f"{replica.shard} panicked"
    text = f"{replica.shard} {_name(group.replica_id)} {Role(group.role).name} term {group.term}"
    text += f" {replica.applied_index}/{group.commit}/{group.last_index}"
    text += f" voters {' '.join(map(_name, members.voters))}"
    text += f" learners {' '.join(map(_name, members.learners))}" if members.learners else ""
    text += (
        f" outgoing {' '.join(map(_name, members.voters_outgoing))}"
        if members.voters_outgoing
        else ""
    )
    text += " installing" if replica.is_installing else ""
    text += f" failed: {replica.failure}" if replica.failure else ""
    for one in group.status().progress:
        text += f"\n    {_name(one.replica_id)} {one.state} match {one.match_index}"
        text += f" next {one.next_index} active {one.recent_active}"
        text += f" paused {one.paused} snapshot {one.pending_snapshot}"
    return text


def _name(replica_id: int) -> str:
    return f"{host_node(replica_id)}:{replica_id & 0xFFF:x}"


def _compare_replicas(world: World, validator: Validator) -> None:
    """I5, I14, W5: the replicas' states are equal row by row, and each log in memory equals the one
    on disk."""
    digests: dict[int, dict[tuple[int, bytes], str]] = {}
    for life in world.lives:
        for replica in life.replicas:
            replica.flusher.flush()
            digests.setdefault(replica.shard, {})[replica.store.digest()] = life.name
            disk = validator.disk(life.node.store.log)  # type: ignore[union-attr, arg-type]
            model = disk.shards[replica.shard]
            for index, (term, _) in model.entries.items():
                held = replica.group.term_at(index)
                validator.check(
                    held in (term, None),
                    "I14",
                    f"entry {index} of shard {replica.shard} on {life.name} has term {held} in"
                    f" memory and {term} on disk",
                )
            validator.check(
                model.last == replica.group.last_index,
                "I14",
                f"the log of shard {replica.shard} on {life.name} ends at"
                f" {replica.group.last_index} in memory and at {model.last} on disk",
            )
    for shard, found in sorted(digests.items()):
        validator.check(len(found) == 1, "W5", f"the replicas of shard {shard} differ: {found}")
    if validator.violation is not None:
        raise validator.violation
