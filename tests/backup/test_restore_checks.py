"""The leader accepts all rows that a node can store, and no rows can stop a shard (S1)."""

from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from msgspec.structs import replace

from context_node.jobs.backup.resharding import plan_restore
from context_node.jobs.backup.row_checks import check_rewrite, parse_record, read_message
from context_node.state.api.errors import ApiError
from context_node.state.api.requests import Append, Compact, Fork, PutContext, Usage
from context_node.state.shard.audit import NO_ACTOR
from context_node.state.shard.loads import Completion, LoadPart
from context_node.state.shard.message_ids import is_id_digest
from context_node.storage.databases.packing import pack, unpack
from support.api.service_calls import append, list_ids, message
from support.backups.backed_up_nodes import back_up
from support.backups.restored_nodes import folder, random_step
from support.contexts.random_commands import Step, logs, perform
from support.disks.restored_shard import parts, talk
from support.disks.stored_shard import StoredShard
from support.machine.effort import EFFORT, examples
from support.nodes.in_process import NodeLife, life, run

pytestmark = pytest.mark.generated


@pytest.mark.slow
@settings(max_examples=examples(300))
@given(logs(60))
def test_the_rows_of_any_log_are_valid(log: list[Step]) -> None:
    shard = StoredShard()
    for step in log:
        perform(shard, step)
    shard.flush()
    for _, record in shard.records.values():
        parse_record(record)
    for (_, version), record in shard.rewrites.items():
        check_rewrite(version, record)
    for key, row in shard.messages.items():
        read_message(key & 0xFFFFFFFF, *row)
    assert all(is_id_digest(row.digest) for row in shard.ids.values())


def changed(value: Any, rng: Random) -> Any:
    """A decoded value with one change somewhere in it, also inside of packed rows."""
    if isinstance(value, list) and value:
        at, kind = rng.randrange(len(value)), rng.random()
        if kind < 0.1:
            return rng.choice((value[:at] + value[at + 1 :], [*value, value[at]], value[::-1]))
        return [*value[:at], changed(value[at], rng), *value[at + 1 :]]
    if isinstance(value, bool):
        return not value
    if isinstance(value, int) or value is None:
        near = value or 0
        return rng.choice((0, -1, near + 1, near + 1, near - 1, near + 5, 2**53 - 1, 2**64 - 1))
    if isinstance(value, bytes) and value.startswith(b"\x28\xb5\x2f\xfd"):
        body, info = unpack(value)
        return pack(body, changed(info, rng)) if rng.random() < 0.9 else pack(body[1:], info)
    if isinstance(value, bytes):
        try:
            return msgspec.msgpack.encode(changed(msgspec.msgpack.decode(value), rng))
        except msgspec.MsgspecError, UnicodeDecodeError, TypeError, OverflowError:
            return value[:-1]
    return "other" if isinstance(value, str) else [0]


def damaged(part: LoadPart, rng: Random) -> LoadPart:
    """A part that differs in one value. Half of the changes are in records."""
    while True:
        pieces = msgspec.msgpack.decode(msgspec.msgpack.encode(part.batches))
        piece = rng.choice(pieces)
        if piece[5] is not None and piece[5][1] and rng.random() < 0.5:
            piece[5][1] = changed(piece[5][1], rng)
        else:
            piece[:] = changed(piece, rng)
        try:
            data = msgspec.msgpack.encode([part.name, part.number, pieces])
            return msgspec.msgpack.decode(data, type=LoadPart)
        except msgspec.ValidationError:
            continue


async def use_and_purge(node: NodeLife) -> None:
    """Send writes to each context. A request may fail in any way, but not its shard."""
    service = node.service
    for name in await list_ids(service, status="any"):
        for write in (
            service.writes.put_context(name, PutContext()),
            service.appends.append(name, Append([message("more", "assistant", id="m1")], key="k1")),
            service.forks.fork_context(name, Fork(seq=2), f"{name}~early"),
            service.forks.fork_context(name, Fork(), f"{name}~late"),
            service.writes.pin(name, 1, True),
            service.writes.report_usage(name, Usage(50)),
            service.compactions.compact(name, Compact([message("short")], covers=(1, 2))),
            service.writes.put_context(name, PutContext(token_budget=30)),
            append(service, name, "one", "two"),
            service.compactions.compact(name, Compact(rebuild=True)),
        ):
            try:
                await write
            except Exception:
                assert all(replica.failure is None for replica in node.replicas)
    for name in await list_ids(service, status="any"):
        await service.writes.purge_context(name)


@pytest.mark.slow
@pytest.mark.full
def test_s1_no_changed_row_stops_a_shard(tmp_path: Path) -> None:
    async def check() -> None:
        old, new = life(tmp_path / "old", shards=1), life(tmp_path / "new", shards=1)
        await old.start()
        await new.start()
        for step in range(90):
            await random_step(old.service, step)
        destination = folder(tmp_path / "backups")
        plan = await plan_restore(destination, await back_up(old.service, destination), 1)
        rows, last = [part async for _, part in plan.parts()]
        refused, count = 0, round(500 * EFFORT)
        for seed in range(count):
            backup = f"backup {seed}"
            await new.service.backups.begin_restore(backup, plan.policies)
            try:
                await new.service.backups.restore_part(
                    0, damaged(replace(rows, name=backup), Random(seed))
                )
            except ApiError:
                refused += 1
                await new.service.backups.reopen_shard(0, backup)
                continue
            await new.service.backups.restore_part(0, replace(last, name=backup))
            await use_and_purge(new)
        assert 0 < refused < count
        await old.stop()
        await new.stop()

    run(check(), 1_000)


async def test_s1_no_changed_record_of_the_archive_stops_a_shard(tmp_path: Path) -> None:
    node = await life(tmp_path, shards=1).start()
    refused, count = 0, examples(400)
    for seed in range(count):
        (part,), completion = parts(talk(), "c", (50,), 8 if seed % 2 else None)
        end = replace(completion.end, record=changed(completion.end.record, Random(seed)))
        completion = Completion(end, (), completion.is_rebuilt, (3, 2)[: seed % 3])
        try:
            await node.service.loads.restore_context(
                "c", replace(part, name=str(seed)), completion, NO_ACTOR
            )
        except ApiError:
            refused += 1
        node.forget_all()
        await use_and_purge(node)
    assert 0 < refused < count and all(replica.failure is None for replica in node.replicas)
    await node.stop()
