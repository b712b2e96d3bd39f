"""Runs whole nodes on a disk that loses power, and checks their data after each restart.

A `Fleet` is one data directory that a series of nodes uses, each until it stops or crashes (a
"life"). Its clients append with ids and keys, rewrite, pin and purge, and remember every response.
Each start checks:

- Every acknowledged message is there once, at its seq. A retry of every other write leaves one copy
  (H1, H2, H4).
- A window at a version is the same as before (W5).
- The recovered state equals, row by row, that of a state machine that applied the same entries
  without interruption (`EntryTape`).

No threads and no real time are involved, so a seed repeats a run exactly.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import apsw

from context_node.base.config.settings import MaintenanceLimits
from context_node.cluster.replication.engine import Engine
from context_node.server.options import NodeOptions
from context_node.service.answers.writing.replies import TurnStep
from context_node.service.service import Service
from context_node.state.api.errors import ApiError, ContextNotFound, Overloaded
from context_node.state.api.requests import (
    Append,
    ChooseBranch,
    Compact,
    PatchMetadata,
    PolicyChoice,
    PutContext,
    PutPolicy,
    ReadWindow,
    Usage,
)
from context_node.state.api.turns import Begin, Write
from context_node.storage.errors import StorageError
from context_node.storage.sqlite import Synchronous
from support.api.service_calls import history, message
from support.disks.power_cut_vfs import PowerCutDisk
from support.machine.virtual_time import InlineWorker, UnsyncedWorker, run_virtually
from support.nodes.in_process import Clock, NodeLife
from support.raft.entry_tape import EntryTape

CLIENTS = 4
SHARDS = 3
RANDOM_IDS = ("wild-0", "wild-1", "wild-2")
MAINTENANCE = MaintenanceLimits(
    dirty_age_s_max=0.002,
    flush_bytes=4_000,
    wal_bytes_max=60_000,
    shard_log_bytes_max=12_000,
    node_log_bytes_max=24_000,
    vacuum_delay_s=0.05,
    interval_s=0.003,
)


@dataclass
class Figures:
    """Totals of a run with several fleets."""

    cuts: int = 0
    cuts_in_starts: int = 0
    lives: int = 0
    acknowledged: int = 0
    retried: int = 0
    lost: int = 0
    doubled: int = 0
    log_syncs: int = 0
    log_commits: int = 0
    batch_records: int = 0
    windows_compared: int = 0
    states_compared: int = 0

    def __str__(self) -> str:
        per_batch = self.log_syncs / max(1, self.log_commits)
        return (
            f"{self.cuts} power cuts ({self.cuts_in_starts} during a start) in {self.lives} runs of"
            f" a node: {self.acknowledged} writes acknowledged, {self.lost} lost, {self.doubled}"
            f" duplicated, {self.retried} retried; {self.windows_compared} windows and"
            f" {self.states_compared} shard states compared; {per_batch:.2f} fsyncs of the log per"
            f" acknowledged batch of {self.batch_records / max(1, self.log_commits):.1f} records"
        )


class Broken(AssertionError):
    """The node broke a promise, which the message names."""


@dataclass
class Client:
    """A client that writes to its own context."""

    name: str
    acknowledged: dict[str, int] = field(default_factory=dict)
    """The seq of each acknowledged text."""
    unsure: list[Append] = field(default_factory=list)
    """Requests without a successful response, to be retried."""
    sent: set[str] = field(default_factory=set)
    number: int = 0

    def next_request(self, rng: random.Random) -> Append:
        texts = []
        for _ in range(rng.choice((1, 1, 1, 2, 5))):
            self.number += 1
            texts.append(f"{self.name} {self.number} " + "word " * rng.choice((0, 3, 30)))
        self.sent.update(texts)
        is_batch = len(texts) > 1
        if rng.random() < 0.5:
            messages = [message(text, rng.choice(("user", "assistant"))) for text in texts]
            return Append(messages, batch=is_batch, create=True, key=f"key-{self.number}")
        return Append(
            [message(text, id=text.strip()) for text in texts], batch=is_batch, create=True
        )

    async def send(self, service: Service, request: Append) -> None:
        """Send a request. If the node raises an error, the request stays in `unsure`."""
        self.unsure.append(request)
        result = await service.appends.append(self.name, request)
        self.unsure.remove(request)
        texts = [each.parts[0]["text"] for each in request.messages]
        for seq, text in enumerate(texts, result.first_seq):
            if self.acknowledged.setdefault(text, seq) != seq:
                raise Broken(
                    f"{text!r} was acknowledged at seq {self.acknowledged[text]} and at {seq} (H4)"
                )


class Fleet:
    """One data directory and its clients."""

    def __init__(
        self, seed: int, figures: Figures, log: Synchronous = "FULL", state: Synchronous = "NORMAL"
    ) -> None:
        self.rng = random.Random(seed)
        self.figures = figures
        self.disk = PowerCutDisk()
        self.tape = EntryTape()
        self.clock = Clock()
        self.clients = [Client(f"client-{number}") for number in range(CLIENTS)]
        self.windows: dict[tuple[str, int], bytes] = {}
        self.fatal: list[BaseException] = []
        self._fail_sync_after: int | None = None
        self.options = NodeOptions(
            data_dir=Path("data"),
            shards=SHARDS,
            maintenance=MAINTENANCE,
            wal_bytes_max=60_000,
            log_synchronous=log,
            state_synchronous=state,
            exclusive_state=True,
        )

    async def live(
        self, cut_at: int | None, writes: int, *, fail_sync_after: int | None = None
    ) -> bool:
        """Run a node once: start, check, write. Returns whether the power was cut during it.

        `cut_at`: disk operation at which the power fails, if any. `writes`: number for each client.
        `fail_sync_after`: number of writes of a client after which the next sync fails.
        """
        self.disk.cut_at = cut_at
        self.figures.lives += 1
        engine: Engine | None = None
        syncs_before = commits_before = records_before = 0
        make_worker = InlineWorker if self.options.log_synchronous == "FULL" else UnsyncedWorker
        node = NodeLife(
            replace(self.options, disk=self.disk),
            clock=self.clock,
            random_bytes=self.rng.randbytes,
            make_worker=make_worker,
        )
        try:
            self.fatal = node.fatal
            self._fail_sync_after = fail_sync_after
            with self.tape.running():
                await node.start()
                await self._validate(node)
                engine, syncs_before = node.engine, self._log_syncs()
                commits_before, records_before = engine.writer.commits, engine.writer.records
                async with asyncio.TaskGroup() as tasks:
                    for client in self.clients:
                        tasks.create_task(self._write(node, client, writes))
                    tasks.create_task(self._run_random_writes(node, writes))
                if not node.fatal and self.rng.random() < 0.3:
                    await node.node.stop()  # the power may fail during the stop
        except ApiError, StorageError, apsw.Error:
            if self.disk.has_power:
                raise
        finally:
            await node.kill()
        if engine is None:
            self.figures.cuts_in_starts += not self.disk.has_power
        else:
            self.figures.log_commits += engine.writer.commits - commits_before
            self.figures.batch_records += engine.writer.records - records_before
            self.figures.log_syncs += self._log_syncs() - syncs_before
        return not self.disk.has_power

    def _log_syncs(self) -> int:
        return sum(
            count for name, count in self.disk.syncs.items() if name.startswith("data/log.db")
        )

    def lose_power(self) -> None:
        """Replace the disk by its state after a power cut."""
        self.figures.cuts += 1
        before, self.disk = self.disk, self.disk.after_power_cut(self.rng)
        before.close()

    def lose_process(self) -> None:
        """Replace the disk by its state after the death of the process alone."""
        before, self.disk = self.disk, self.disk.after_process_kill()
        before.close()

    # --- clients ------------------------------------------------------------------------------

    async def _write(self, node: NodeLife, client: Client, writes: int) -> None:
        for number in range(writes):
            if number == self._fail_sync_after:
                self.disk.failing_syncs, self._fail_sync_after = 1, None
            await self._watched(node, lambda: self._send(node.service, client))
            if self.rng.random() < 0.3:
                await self._watched(node, lambda: self._see(node.service, client.name))
            if not self.disk.has_power or node.fatal:
                return

    async def _send(self, service: Service, client: Client) -> None:
        await client.send(service, client.next_request(self.rng))
        self.figures.acknowledged += 1

    async def _run_random_writes(self, node: NodeLife, writes: int) -> None:
        """Send other kinds of changes. Only the comparison with the tape checks their effects."""
        for _ in range(writes):
            with suppress(Overloaded):  # The log's limit is tiny here, and a start may exceed it.
                await self._watched(node, lambda: random_write(node.service, self.rng))
            if not self.disk.has_power or node.fatal:
                return

    async def _watched(self, node: NodeLife, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work`. Errors of the API and of storage are expected only if the disk has failed."""
        try:
            await work()
        except ApiError, StorageError, apsw.Error:
            if self.disk.has_power and not node.fatal:
                raise

    async def _see(self, service: Service, context_id: str) -> None:
        """W5: a window at a version never changes."""
        response = await service.windows.window(context_id, ReadWindow())
        assert response.body is not None
        if self.windows.setdefault((context_id, response.version), response.body) != response.body:
            raise Broken(f"the window of {context_id} at version {response.version} changed (W5)")
        self.figures.windows_compared += 1

    # --- checks -------------------------------------------------------------------------------

    async def _validate(self, node: NodeLife) -> None:
        for client in self.clients:
            if client.sent:
                await self._validate_client(node.service, client)
        for shard, replica in node.engine.replicas.items():
            async with replica.flusher.lock:
                replica.flusher.flush()
            self.figures.states_compared += 1
            if replica.store.digest() != self.tape.digest(shard, replica.applied_index):
                raise Broken(f"the state of shard {shard} does not follow from its entries (W5)")

    async def _validate_client(self, service: Service, client: Client) -> None:
        self._compare(client, await present(service, client.name))
        for request in list(client.unsure):
            client.unsure.remove(request)
            await client.send(service, request)
            self.figures.retried += 1
        found = await present(service, client.name)
        self._compare(client, found)
        if set(found) != client.sent:
            raise Broken(
                f"{client.name} sent {len(client.sent)} messages, but its history has {len(found)}"
            )
        await self._see(service, client.name)

    def _compare(self, client: Client, found: dict[str, list[int]]) -> None:
        self.figures.doubled += sum(len(seqs) - 1 for seqs in found.values())
        self.figures.lost += sum(
            seq not in found.get(text, ()) for text, seq in client.acknowledged.items()
        )
        if any(len(seqs) > 1 for seqs in found.values()):
            raise Broken(f"the history of {client.name} has duplicate messages (H4)")
        if any(found.get(text) != [seq] for text, seq in client.acknowledged.items()):
            raise Broken(f"the history of {client.name} lacks acknowledged messages (H1)")
        if not set(found) <= client.sent:
            raise Broken(f"the history of {client.name} has messages that were never sent")


async def present(service: Service, context_id: str) -> dict[str, list[int]]:
    """The seqs of each text in a context's history. Raises `Broken` if they are not contiguous
    (H2)."""
    try:
        messages = await history(service, context_id)
    except ContextNotFound:
        return {}
    if [one["seq"] for one in messages] != list(range(1, len(messages) + 1)):
        raise Broken(f"the seqs of {context_id} are not contiguous (H2)")
    found: dict[str, list[int]] = {}
    for one in messages:
        found.setdefault(one["parts"][0]["text"], []).append(one["seq"])
    return found


async def random_write(
    service: Service, rng: random.Random, ids: Sequence[str] = RANDOM_IDS
) -> Any:
    """Send a random change to one of these contexts. Returns the result, or the error code if the
    context's state does not allow the change. Raises other errors."""
    context_id = rng.choice(ids)
    seq = rng.randint(1, 6)
    prompt = rng.choice((b"", b'"Be brief."', b'"Be kind."'))
    short = message("short", "assistant")
    moves: list[Callable[[], Awaitable[Any]]] = [
        lambda: service.writes.put_context(
            context_id,
            PutContext(token_budget=rng.choice((60, 200, 8000)), metadata={"n": rng.randint(0, 3)}),
        ),
        lambda: service.writes.put_context(context_id, PutContext(policy=PolicyChoice(ref="p"))),
        lambda: service.writes.patch_metadata(
            context_id, PatchMetadata({"k": rng.randint(0, 9)}, key=f"patch-{rng.randint(0, 5)}")
        ),
        lambda: service.writes.report_usage(context_id, Usage(rng.randint(0, 900))),
        lambda: service.compactions.compact(
            context_id, Compact([short], covers=(seq, seq + rng.randint(0, 3)))
        ),
        lambda: service.compactions.compact(context_id, Compact(rebuild=True)),
        lambda: service.compactions.compact(context_id, Compact([short])),
        lambda: service.writes.pin(context_id, seq, rng.random() < 0.7),
        lambda: service.erasures.erase_message(context_id, seq),
        lambda: service.writes.switch_branch(context_id, ChooseBranch("through", seq)),
        lambda: service.writes.switch_branch(context_id, ChooseBranch("before", seq)),
        lambda: service.appends.append(context_id, Append([short], replaces=seq)),
        lambda: service.appends.append(context_id, Append([message("Which pair?")], recall=True)),
        lambda: service.writes.delete_context(context_id),
        lambda: service.writes.purge_context(context_id),
        lambda: service.policies.put_policy(
            "p", PutPolicy("last_n", {"limit": rng.randint(1, 6)}, instructions=prompt)
        ),
        lambda: service.writes.put_context(context_id, PutContext(instructions=prompt)),
        lambda: _take_turn(service, rng, context_id),
        lambda: _take_turn(service, rng, context_id),
        lambda: service.turns.stop_turns(context_id, rng.choice((None, seq))),
    ]
    appends: list[Callable[[], Awaitable[Any]]] = [
        lambda: service.appends.append(
            context_id,
            Append(
                [message("word " * rng.randint(1, 20))], create=True, key=f"k{rng.randint(0, 9)}"
            ),
        ),
        lambda: service.appends.append(
            context_id,
            Append(
                [message(f"pair {rng.random()}"), message("and its other half", "assistant")],
                create=True,
                batch=True,
            ),
        ),
    ]
    expected = {"unavailable", "outcome_unknown", "overloaded"}
    try:
        return await rng.choice(moves + appends * 6)()
    except ApiError as error:
        if error.code in expected:
            raise
        return error.code


async def _take_turn(service: Service, rng: random.Random, context_id: str) -> TurnStep:
    """Ask a new question or repeat one. Its turn may wait, be answered, fail or keep running."""
    id, token = f"q{rng.randint(0, 9)}", f"t{rng.getrandbits(32)}"
    question = Append([message(f"question {id}", id=id)], create=True)
    begin = Begin(token, question, stops_running=rng.random() < 0.5)
    step = await service.turns.begin_turn(context_id, begin, None, 10)
    if step.turn.is_own and (dice := rng.random()) < 0.7:
        answer = Append([message("an answer", "assistant")])
        write = Write(token, answer, "failed" if dice < 0.2 else None)
        step = await service.turns.write_turn(context_id, write, None, 10)
    return step


def seeds_that_break(seeds: range, *, log: Synchronous, state: Synchronous) -> int:
    """Number of seeds with any failure under these sync modes of SQLite."""
    broken = 0
    for seed in seeds:
        try:
            power_cuts(range(seed, seed + 1), Figures(), log=log, state=state)
        except Exception:  # a wrong result, a damaged file, a failed start
            broken += 1
    return broken


def power_cuts(
    seeds: range,
    figures: Figures,
    *,
    log: Synchronous = "FULL",
    state: Synchronous = "NORMAL",
    lives: int = 4,
    writes: int = 40,
) -> None:
    """Run a fleet for each seed, and cut its power in every life except the last. Raises `Broken`
    with a note that names the seed."""
    for seed in seeds:
        fleet = Fleet(seed, figures, log, state)
        try:
            run_virtually(_lives(fleet, lives, writes))
        except BaseException as error:
            error.add_note(f"seed {seed}")
            raise
        finally:
            fleet.disk.close()


async def _lives(fleet: Fleet, lives: int, writes: int) -> None:
    for _ in range(lives - 1):
        # Between the first commit and the end of the load, often during the start or the recovery.
        cut_at = fleet.rng.randint(1, fleet.rng.choice((150, 600, 3000)))
        if await fleet.live(cut_at, writes) or fleet.rng.random() < 0.7:
            fleet.lose_power()
        else:
            fleet.lose_process()
    await fleet.live(None, writes)
    fleet.lose_power()
    if await fleet.live(None, 0):
        raise AssertionError("the power failed although no cut was planned")
