"""A simulated Postgres for the archive of a simulated cluster, with its rules.

The server survives all nodes. It rolls back the transaction of a dead process, ends one that hangs
for `IDLE_S`, and can lose the response to a commit. It checks three invariants: no archived context
has a gap, archived messages never change, and erased contexts never return.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from random import Random

import msgspec

from context_node.jobs.archive.errors import ArchiveError, Fenced, MessagesMissing
from context_node.jobs.archive.postgres import Postgres
from context_node.jobs.archive.rows import ArchivedContext, ArchivedMessage, message_data
from context_node.state.shard.audit import subject_hash
from context_node.state.shard.commands import Archived, NoteArchived, StoredMessage
from context_node.state.shard.shard_state import ShardState
from context_node.storage.databases.audit import NumberedEvent
from context_windows.window.extents import held_ranges
from simulation.loop import Process, SimulatedLoop
from simulation.validator import Validator

IDLE_S = 2.0
"""Time without a statement after which the server ends a transaction."""

LOCK_S = 5.0
"""Maximum time that a transaction waits for another one on the same shard."""

Key = tuple[str, int]


class _Transaction:
    def __init__(self, process: Process, now_s: float) -> None:
        self.process = process
        self.heard_s = now_s
        self.is_over = False


class SimulatedPostgres:
    """The server. `lost_share` is the share of statements that fail because the request or its
    response is lost. While `is_unreachable` is true, all statements fail."""

    def __init__(self, loop: SimulatedLoop, validator: Validator, random: Random) -> None:
        self.loop = loop
        self.validator = validator
        self.random = random
        self.is_unreachable = False
        self.has_gone_back = False
        self.lost_share = random.choice((0.0, 0.02, 0.2))
        self.trip_s = random.choice((0.001, 0.02, 0.2))
        self.messages: dict[Key, dict[int, ArchivedMessage]] = {}
        self.contexts: dict[Key, ArchivedContext] = {}
        self.policies: dict[str, bytes] = {}
        self.files: dict[Key, set[bytes]] = {}
        self.contents: set[bytes] = set()
        """The digests of the files that were ever written. Each has one chunk."""
        self.confirmed: dict[Key, int] = {}
        """The greatest seq up to which each context was ever completely archived. Erased contexts
        stay here."""
        self.erased: set[Key] = set()
        self.fences: dict[int, int] = {}
        self.run = "first"
        self.compared: dict[int, str] = {}
        self.holders: dict[int, _Transaction] = {}

    def heal(self) -> None:
        self.is_unreachable, self.lost_share, self.trip_s = False, 0.0, 0.001

    def put(self, messages: Sequence[ArchivedMessage], contexts: Sequence[ArchivedContext]) -> None:
        validator = self.validator
        for one in messages:
            key = (one.context_id, one.incarnation)
            validator.check(
                key not in self.erased,
                "PURGE",
                f"message {one.seq} of {key} is archived again after its erasure",
            )
            held = self.messages.setdefault(key, {}).setdefault(one.seq, one)
            validator.check(
                # A batch may be sent again after an erasure, which this server does not carry out.
                held.raw == one.raw or b'"erased":true' in one.raw,
                "ARCHIVE",
                f"message {one.seq} of {key} is archived twice with different contents",
            )
        again = [
            one
            for one in messages
            if one.seq <= self.confirmed.get((one.context_id, one.incarnation), 0)
        ]
        validator.mark("messages were archived a second time", bool(again))
        for context in contexts:
            key = (context.context_id, context.incarnation)
            validator.check(
                key not in self.erased, "PURGE", f"{key} is archived again after its erasure"
            )
            rows = self.messages.get(key, {})
            validator.check(
                sorted(rows) == list(range(1, len(rows) + 1)),
                "ARCHIVE",
                f"{key} has a gap: {sorted(rows)}",
            )
            validator.check(
                context.seq <= len(rows),
                "ARCHIVE",
                f"{key} claims messages up to {context.seq}, but has {len(rows)}",
            )
            self.confirmed[key] = max(self.confirmed.get(key, 0), len(rows))
            if key not in self.contexts or self.contexts[key].revision <= context.revision:
                self.contexts[key] = msgspec.structs.replace(
                    context, seq=max(context.seq, self.has(key))
                )
        validator.mark("messages were archived", bool(messages))

    def has(self, key: Key) -> int:
        held = self.contexts.get(key)
        return 0 if held is None else held.seq

    def less_than(self, contexts: Sequence[ArchivedContext]) -> dict[str, int]:
        """The contexts of which the archive has fewer messages than the node assumes, with the last
        seq that it has."""
        found = ((one, self.has((one.context_id, one.incarnation))) for one in contexts)
        return {one.context_id: has for one, has in found if has < one.held}

    def go_back(self, names: Sequence[str]) -> None:
        """Restore a backup: some of these contexts lose messages that the archive had confirmed."""
        self.has_gone_back = True
        self.run += "'"
        for key in sorted(self.messages):
            if key[0] in names and self.random.random() < 0.7:
                upto = self.random.randint(0, self.has(key))
                self.messages[key] = {
                    seq: row for seq, row in self.messages[key].items() if seq <= upto
                }
                if upto:
                    self.contexts[key] = msgspec.structs.replace(self.contexts[key], seq=upto)
                else:
                    self.contexts.pop(key, None)

    def erase(self, keys: Sequence[Key]) -> None:
        for key in keys:
            self.validator.mark("a purged context was erased in the archive", key in self.messages)
            self.messages.pop(key, None)
            self.contexts.pop(key, None)
            self.erased.add(key)

    def noted(self, state: ShardState, command: NoteArchived) -> None:
        """H6: a replica's archive mark is never ahead of the archived messages, and its trim is
        never ahead of the mark. Called when a replica has applied marks."""
        for mark in command.archived:
            context = state.contexts.get(mark.context_id)
            if context is None or context.meta.incarnation != mark.incarnation:
                continue
            meta = context.meta
            known = self.confirmed.get((mark.context_id, mark.incarnation), 0)
            self.validator.check(
                meta.archive.seq <= known,
                "H6",
                f"{mark} is noted, but the archive has messages only up to {known}",
            )
            self.validator.check(
                meta.archive.trimmed_seq <= meta.archive.seq,
                "H6",
                f"{mark} trims beyond what is archived: {meta.archive}",
            )
            held = held_ranges(context.window_extents())
            self.validator.mark("messages were trimmed", meta.archive.trimmed_seq > 0)
            self.validator.mark(
                "a window kept trimmed messages",
                bool(held and held[0][0] <= meta.archive.trimmed_seq),
            )


class SimulatedArchive(Postgres):
    """One process's connection to the server, for its `Archiver` and `ColdReads`."""

    def __init__(self, server: SimulatedPostgres, process: Process) -> None:
        self._server = server
        self._process = process
        self._first_shard = 0

    async def open(self, *_: object, **_options: object) -> str:
        await self._trip()
        return "simulated"

    async def close(self) -> None:
        pass

    async def ping(self) -> None:
        await self._trip()

    async def check_in(self, *_: object) -> tuple[str, set[int]]:
        await self._trip()
        server = self._server
        return server.run, {shard for shard, run in server.compared.items() if run == server.run}

    async def note_compared(self, shard: int, term: int, server: str) -> None:
        async with self._fenced_transaction(shard, term):
            self._server.compared[shard] = server

    async def behind(self, positions: Sequence[Archived]) -> dict[str, int]:
        await self._trip()
        found = ((one, self._server.has((one.context_id, one.incarnation))) for one in positions)
        return {one.context_id: has for one, has in found if has < one.seq}

    async def purged(self, shard: int, purges: Sequence[Key]) -> list[Key]:
        await self._trip()
        return [key for key in self._server.contexts if (subject_hash(key[0]), key[1]) in purges]

    # The simulated archive has only ever had one owner, so there are no rows of others.

    async def purge_inherited(self, *_: object) -> None:
        pass

    async def refill(self, *_: object) -> bool:
        return False

    async def write_ledger(self, *_: object) -> None:
        await self._trip()

    async def newest_usage(self, *_: object) -> int:
        await self._trip()
        return 0

    async def write_usage(self, *_: object) -> None:
        await self._trip()

    async def _trip(self) -> None:
        server = self._server
        await asyncio.sleep(server.random.random() * 2 * server.trip_s)
        if server.is_unreachable or server.random.random() < server.lost_share:
            raise ArchiveError("unreachable", "Postgres cannot be reached")

    @asynccontextmanager
    async def _fenced_transaction(self, shard: int, term: int) -> AsyncIterator[None]:
        server, loop = self._server, self._server.loop
        await self._trip()
        until = loop.time() + LOCK_S
        while (holder := server.holders.get(shard)) is not None:
            if holder.process.is_dead or loop.time() - holder.heard_s > IDLE_S:
                server.validator.mark(
                    "the transaction of a dead process was rolled back", holder.process.is_dead
                )
                server.validator.mark("a hanging transaction was ended", not holder.process.is_dead)
                holder.is_over = True
                del server.holders[shard]
                continue
            server.validator.mark("a leader waited for another leader's transaction")
            if loop.time() > until:
                raise ArchiveError("conflict", "another transaction holds the fence")
            await asyncio.sleep(0.01)
        mine = server.holders[shard] = _Transaction(self._process, loop.time())
        try:
            if server.fences.get(shard, 0) > term:
                server.validator.mark("a former leader was fenced off")
                raise Fenced(shard)
            await self._trip()
            mine.heard_s = loop.time()
            await self._trip()
            if mine.is_over:
                raise ArchiveError("timeout", "the transaction was ended")
            server.fences[shard] = term
            yield
        finally:
            if not mine.is_over:
                mine.is_over = True
                del server.holders[shard]
        if server.random.random() < server.lost_share:
            server.validator.mark("the response to a commit of the archive was lost")
            raise ArchiveError("unreachable", "the connection was lost")

    async def write(
        self,
        shard: int,
        term: int,
        messages: Sequence[ArchivedMessage],
        contexts: Sequence[ArchivedContext],
    ) -> None:
        async with self._fenced_transaction(shard, term):
            if behind := self._server.less_than(contexts):
                self._server.validator.mark("the archive had less than a node assumed")
                raise MessagesMissing(behind)
            self._server.put(messages, contexts)

    async def write_policies(
        self, shard: int, term: int, policies: Sequence[tuple[str, int, bytes]]
    ) -> None:
        async with self._fenced_transaction(shard, term):
            self._server.policies.update({name: data for name, _, data in policies})

    async def add_files(
        self, shard: int, term: int, context: Key, sizes: Mapping[bytes, int]
    ) -> list[bytes]:
        async with self._fenced_transaction(shard, term):
            self._server.files.setdefault(context, set()).update(sizes)
        return [digest for digest in sizes if digest not in self._server.contents]

    async def put_chunks(
        self, shard: int, term: int, chunks: Sequence[tuple[bytes, int, bytes]]
    ) -> None:
        async with self._fenced_transaction(shard, term):
            self._server.contents.update(digest for digest, _, _ in chunks)

    async def keep_files(
        self, shard: int, term: int, context: Key, digests: Sequence[bytes]
    ) -> None:
        async with self._fenced_transaction(shard, term):
            self._server.files.setdefault(context, set()).intersection_update(digests)

    async def last_erasure(self, shard: int) -> int:
        return 0

    async def write_erasures(self, shard: int, term: int, events: Sequence[NumberedEvent]) -> None:
        async with self._fenced_transaction(shard, term):
            pass

    async def erase(self, shard: int, term: int, contexts: Sequence[Key]) -> None:
        async with self._fenced_transaction(shard, term):
            self._server.erase(contexts)

    async def read(
        self,
        context_id: str,
        incarnation: int,
        first: int,
        last: int,
        *,
        bytes_max: int,
        descending: bool = False,
    ) -> list[StoredMessage]:
        await self._trip()
        rows = self._server.messages.get((context_id, incarnation), {})
        found: list[StoredMessage] = []
        size = 0
        for seq in range(last, first - 1, -1) if descending else range(first, last + 1):
            if seq in rows and size < bytes_max:
                raw = rows[seq].raw
                data = message_data(context_id, incarnation, seq, raw, rows[seq].node_data)
                assert data is not None
                found.append(StoredMessage(seq, raw, data.info))
                size += len(rows[seq].raw)
        self._server.validator.mark("trimmed messages were read from the archive", bool(found))
        return found
