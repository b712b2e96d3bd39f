"""Checks at the end of a simulation with an archive: it equals the histories on all nodes."""

import asyncio

import msgspec

from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.jobs.archive.batches import BatchLimits
from context_node.service.history import HIDDEN
from context_node.state.api.errors import ApiError, ContextNotFound
from context_node.state.api.requests import Append
from context_node.state.shard.context import Context, read_meta, read_unsealed
from simulation.clients import LOGS, RANDOM_IDS, Clients, Lost, NotSent
from simulation.growing import GROWING
from simulation.world import Life, World
from support.api.service_calls import message

ARCHIVED_S = 60.0
"""Maximum time from recovery until the archive is complete."""


async def validate_archive(world: World, clients: Clients) -> None:
    """ARCHIVE: every context is completely archived. PURGE: no purged context is left. H6: every
    node reads whole histories."""
    archive = world.archive
    assert archive is not None
    if archive.has_gone_back:
        # The archiver checks only contexts that have changed.
        for context_id in LOGS:
            await _touch(clients, world, context_id)
    await world.until(
        lambda: not _behind(world), ARCHIVED_S, "ARCHIVE", lambda: f"still behind: {_behind(world)}"
    )
    living = {
        (row.id, read_meta(row.record).incarnation)
        for replica in _leaders(world)
        for row in replica.store.list_contexts(limit=100)
    }
    left = {key for key in (*archive.messages, *archive.contexts) if key not in living}
    world.validator.check(not left, "PURGE", f"the archive still has {left}")
    for life in world.lives:
        for context_id in (*LOGS, *GROWING, *RANDOM_IDS):
            await _compare(world, clients, life, context_id)


async def _touch(clients: Clients, world: World, context_id: str) -> None:
    one = Append([message("the last", id="the last")], create=True)
    for number in range(40):
        try:
            await clients.ask(
                world.lives[number % len(world.lives)],
                lambda service: service.appends.append(context_id, one),
            )
        except NotSent, Lost, ApiError:
            await asyncio.sleep(0.1)
        else:
            return
    clients.validator.fail(
        "LIVENESS", f"no node takes a message of {context_id} although all faults have ended"
    )


def _leaders(world: World) -> list[Replica]:
    return [
        replica
        for life in world.lives
        for replica in life.replicas
        if replica.shard != SYSTEM_SHARD and replica.failure is None and replica.group.is_leader
    ]


def _behind(world: World) -> list[str]:
    limits = BatchLimits(tail_keep=world.archiving.tail_keep)
    found = []
    leaders = _leaders(world)
    if len(leaders) < world.lives[0].options().shards:
        found.append("a shard without a leader")
    for replica in leaders:
        replica.flusher.flush()
        found += [str(key) for key in replica.machine.erasures]
        contexts: list[Context | None] = [
            replica.context(row.id) for row in replica.store.list_contexts(limit=100)
        ]
        for context in contexts:
            assert context is not None
            meta, files = context.meta, world.archive.files if world.archive else {}
            if files.get((context.id, meta.incarnation), set()) != context.files.keys():
                found.append(f"the files of {context.id}")
            if limits.is_behind(meta, replica.machine.archive_epoch):
                found.append(
                    f"{context.id} {meta.archive.seq} of {meta.last_seq}, trimmed to"
                    f" {meta.archive.trimmed_seq}"
                )
    return found


async def _compare(world: World, clients: Clients, life: Life, context_id: str) -> None:
    archive = world.archive
    assert archive is not None
    shown = await _history(clients, life, context_id)
    kept = [dict(rows) for (name, _), rows in archive.messages.items() if name == context_id]
    rows = kept[0] if kept else {}
    world.validator.check(len(kept) <= 1, "PURGE", f"{context_id} is archived {len(kept)} times")
    archived = [rows[seq].raw for seq in sorted(rows)]
    records = [row.record for (name, _), row in archive.contexts.items() if name == context_id]
    for record in records:  # Some of its messages may have got rows since.
        unsealed = enumerate(read_unsealed(record), read_meta(record).sealed_seq + 1)
        archived += [one.body for seq, one in unsealed if seq not in rows]
    seqs = [msgspec.json.decode(body)["seq"] for body in shown]
    world.validator.check(
        seqs == list(range(1, len(shown) + 1)),
        "H6",
        f"{life.name} returns {context_id} with a gap: {seqs}",
    )
    # The record says what is hidden, not the row.
    shown = [body.removesuffix(HIDDEN) + b"}" * body.endswith(HIDDEN) for body in shown]
    world.validator.check(
        shown == archived,
        "ARCHIVE",
        f"{context_id}: the {len(shown)} messages on {life.name} differ from the {len(archived)}"
        " archived ones",
    )


async def _history(clients: Clients, life: Life, context_id: str) -> list[bytes]:
    for _ in range(40):
        try:
            return [
                body
                for page in await clients.ask(life, lambda service: _pages(service, context_id))
                for body in page
            ]
        except ContextNotFound:
            return []
        except NotSent, Lost, ApiError:
            await asyncio.sleep(0.1)
    clients.validator.fail(
        "LIVENESS", f"{life.name} does not return {context_id} although all faults have ended"
    )
    return []


async def _pages(service: object, context_id: str) -> list[list[bytes]]:
    pages: list[list[bytes]] = []
    start: int | None = 1
    while start is not None:
        page = await service.reads.page(context_id, start, 7, False)  # type: ignore[attr-defined]
        pages.append(list(page.messages))
        start = page.next_seq
    return pages
