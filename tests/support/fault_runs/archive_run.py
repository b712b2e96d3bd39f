"""Repeatedly kills the node that leads most shards of a cluster with an archive, under load.

While clients append, a checker reads Postgres all the time: the rows of a context are 1, 2, 3, …
without gaps, its mark never exceeds them and never goes back, and all messages that a node reports
as archived are there. At the end every row equals the export byte for byte, and every acknowledged
message is at the seq of its response.
"""

import asyncio
import random
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp
import asyncpg  # type: ignore[import-untyped]
import msgspec

from support.archive.archive_compare import Differs, compare_context
from support.fault_runs.cluster_run import ClusterRun

WRITERS = 6
CONTEXTS = 24
BATCH_MAX = 12
ARCHIVED_BETWEEN_KILLS = 200
DEADLINE_S = 120.0
CHECK_EVERY_S = 0.05
SETTINGS = ["--archive-flush-s", "0.05", "--archive-batch-messages", "50"]

LOOK = """
SELECT context_id, incarnation, coalesce(rows, 0), coalesce(first, 0), coalesce(last, 0),
    coalesce(archived_seq, 0)
FROM (
    SELECT context_id, incarnation, count(*) AS rows, min(seq) AS first, max(seq) AS last
    FROM contextstore.messages GROUP BY 1, 2
) AS held FULL JOIN contextstore.contexts USING (context_id, incarnation)
"""


@dataclass
class ArchiveReport:
    """Result of a run."""

    kills: int = 0
    acknowledged: int = 0
    timed_out: int = 0
    rows: int = 0
    transactions: int = 0
    """Number of transactions that wrote messages."""
    checks: int = 0
    behind_max: int = 0
    """Maximum number of acknowledged messages that were not archived when a node was killed."""
    caught_up_s: float = 0.0
    violations: list[str] = field(default_factory=list)

    def __str__(self) -> str:
        return (
            f"{self.kills} kills, {self.acknowledged:,} messages acknowledged ({self.timed_out:,}"
            f" attempts without a response), {self.rows:,} rows in {self.transactions:,}"
            f" transactions, archive at most {self.behind_max:,} messages behind at a kill and"
            f" complete {self.caught_up_s:.1f} s after the last write, {self.checks:,} checks;"
            f" {len(self.violations)} violations"
        )


class ArchiveRun(ClusterRun):
    """A cluster of three nodes with an archive. `inject_faults` does all of it."""

    def __init__(self, folder: Path, dsn: str, *, seed: int, tail_keep: int | None = None) -> None:
        """`dsn` is the URI of an empty database."""
        super().__init__(folder, nodes=3, seed=seed)
        self._dsn = dsn
        for machine in self.machines:
            machine.settings = SETTINGS + (
                [] if tail_keep is None else ["--archive-tail-keep", str(tail_keep)]
            )
            machine.environment = {"CONTEXTSTORE_ARCHIVE_POSTGRES": dsn}
        self.archive_report = ArchiveReport()
        self._kept: dict[str, dict[int, str]] = defaultdict(dict)
        """By context: the id of each acknowledged message by its seq."""
        self._checker: asyncio.Task[None] | None = None
        self._in_archive = 0
        self._marks: dict[tuple[str, int], int] = {}

    async def inject_faults(
        self, kills: int, log: Callable[[str], None] = lambda _text: None
    ) -> ArchiveReport:
        """Kill nodes `kills` times under load, then check everything. Raises AssertionError if the
        cluster or the archive does not recover by itself."""
        report = self.archive_report
        async with self._running() as clients:
            for machine in self.machines:
                await machine.start()
            await self._settled()
            await self._has_schema()
            writers = [asyncio.create_task(self._write(number)) for number in range(WRITERS)]
            self._checker = asyncio.create_task(self._check())
            clients += [*writers, self._checker]
            for number in range(1, kills + 1):
                await self._kill_archiving_node()
                if number % 10 == 0 or number == kills:
                    log(
                        f"{number} kills, {report.acknowledged:,} messages,"
                        f" {len(report.violations)} violations"
                    )
            self._stop.set()
            await asyncio.gather(*writers)
            began = time.monotonic()
            await self._all_archived()
            report.caught_up_s = time.monotonic() - began
            await self._end_checker()
            await self._compare()
            _, differing = await self._compare_replicas()
            report.violations += [
                f"the replicas of shard {shard} differ: {found}" for shard, found in differing
            ]
        return report

    # --- load and faults ----------------------------------------------------------------------

    async def _write(self, writer: int) -> None:
        """Append batches with message ids, and retry each until it is acknowledged."""
        chosen = random.Random(writer)
        number = 0
        while not self._stop.is_set():
            number += 1
            context = f"c{chosen.randrange(CONTEXTS)}"
            ids = [f"w{writer}-{number}-{index}" for index in range(chosen.randint(1, BATCH_MAX))]
            body = {
                "messages": [
                    {
                        "role": "user",
                        "content": f"{name}: {'words ' * chosen.randrange(100)}",
                        "id": name,
                    }
                    for name in ids
                ]
            }
            first = await self._acknowledged_at(context, body, chosen)
            for index, name in enumerate(ids):
                self._kept[context][first + index] = name
            self.archive_report.acknowledged += len(ids)

    async def _acknowledged_at(self, context: str, body: object, chosen: random.Random) -> int:
        """Append a batch until it is acknowledged, and return its first seq. It continues after the
        run has been stopped, so that every outcome is known."""
        until = time.monotonic() + DEADLINE_S
        while time.monotonic() < until:
            url = f"{chosen.choice(self.machines).url}/v1/contexts/{context}/messages?create=true"
            try:
                async with self._session.post(url, json=body) as response:
                    value = await response.json()
                    if response.status == 201:
                        return int(value["first_seq"])
                    if response.status < 500 and response.status != 429:
                        raise AssertionError(f"an append got the status {response.status}: {value}")
            except aiohttp.ClientError, TimeoutError, OSError, ValueError:
                self.archive_report.timed_out += 1
            await asyncio.sleep(0.02)
        raise AssertionError(f"an append was not acknowledged within {DEADLINE_S:g} s")

    async def _kill_archiving_node(self) -> None:
        """Wait until the archive has grown since the last kill, then kill the node that leads most
        shards at a random moment."""
        goal, until = self._in_archive + ARCHIVED_BETWEEN_KILLS, time.monotonic() + DEADLINE_S
        while self._in_archive < goal:
            self._look_at_checker()
            assert time.monotonic() < until, (
                f"the archive does not grow beyond {self._in_archive} messages"
            )
            await asyncio.sleep(0.01)
        await asyncio.sleep(self._random.uniform(0.0, 0.1))
        view = await self._look_at_cluster()
        most = max(view["nodes"], key=lambda node: node["leaders"])
        victim = next(machine for machine in self.machines if machine.name == most["name"])
        await victim.kill()
        self.archive_report.kills += 1
        self.archive_report.behind_max = max(
            self.archive_report.behind_max, self.archive_report.acknowledged - self._in_archive
        )
        await asyncio.sleep(self._random.uniform(0.0, 2.0))
        await victim.start(self._someone_else(victim).peer)
        await self._settled()

    async def _has_schema(self) -> None:
        """Wait until a node has created the tables."""
        connection = await asyncpg.connect(self._dsn)
        until = time.monotonic() + DEADLINE_S
        try:
            while await connection.fetchval("SELECT to_regclass('contextstore.messages')") is None:
                assert time.monotonic() < until, "no node created the tables of the archive"
                await asyncio.sleep(0.05)
        finally:
            await connection.close()

    # --- checks in Postgres -------------------------------------------------------------------

    async def _check(self) -> None:
        connection = await asyncpg.connect(self._dsn)
        try:
            while True:
                reported = await self._reported_archived()
                held: dict[str, int] = {}
                # A single statement gives a consistent view of all rows.
                for context, incarnation, rows, first, last, mark in await connection.fetch(LOOK):
                    where = f"{context} of incarnation {incarnation}"
                    if rows and (first != 1 or last != rows):
                        self._violated(f"a gap in {where}: {rows} rows from {first} to {last}")
                    if mark > last:
                        self._violated(f"the mark of {where} is {mark}, but its rows end at {last}")
                    if mark < self._marks.get((context, incarnation), 0):
                        self._violated(f"the mark of {where} went back to {mark}")
                    self._marks[context, incarnation] = mark
                    held[context] = rows
                for context, seq in reported.items():
                    if held.get(context, 0) < seq:
                        self._violated(
                            f"a node reports {context} as archived up to {seq}, but Postgres has"
                            f" {held.get(context, 0)} rows"
                        )
                self._in_archive = sum(held.values())
                self.archive_report.checks += 1
                await asyncio.sleep(CHECK_EVERY_S)
        finally:
            await connection.close()

    def _look_at_checker(self) -> None:
        """Raise the error of the checker, if it has ended."""
        if self._checker is not None and self._checker.done():
            self._checker.result()

    async def _end_checker(self) -> None:
        self._look_at_checker()
        if self._checker is not None:
            self._checker.cancel()
            await asyncio.gather(self._checker, return_exceptions=True)
            self._checker = None

    def _violated(self, what: str) -> None:
        self.archive_report.violations.append(what)

    async def _reported_archived(self) -> dict[str, int]:
        """The `archived_seq` that a node reports for a random context. Read it before the rows in
        Postgres."""
        context = f"c{self._random.randrange(CONTEXTS)}"
        try:
            async with self._session.get(
                f"{self._random.choice(self.machines).url}/v1/contexts/{context}?consistency=local"
            ) as response:
                return (
                    {context: (await response.json())["archived_seq"]}
                    if response.status == 200
                    else {}
                )
        except aiohttp.ClientError, TimeoutError, OSError, ValueError:
            return {}

    # --- the end ------------------------------------------------------------------------------

    async def _all_archived(self) -> None:
        until = time.monotonic() + DEADLINE_S
        late: dict[str, Any] = {}
        while time.monotonic() < until:
            views = {context: await self._context(context) for context in self._kept}
            late = {
                context: view
                for context, view in views.items()
                if view.get("archived_seq") != view.get("last_seq", -1)
            }
            if not late:
                return
            await asyncio.sleep(0.05)
        raise AssertionError(f"not archived within {DEADLINE_S:g} s: {late}")

    async def _context(self, context: str) -> dict[str, Any]:
        try:
            async with self._session.get(
                f"{self._random.choice(self.machines).url}/v1/contexts/{context}"
            ) as response:
                value: dict[str, Any] = await response.json()
                return value if response.status == 200 else {}
        except aiohttp.ClientError, TimeoutError, OSError, ValueError:
            return {}

    async def _compare(self) -> None:
        """Check that the rows of every context equal its export byte for byte, and that every
        acknowledged message is there once, at its seq."""
        connection = await asyncpg.connect(self._dsn)
        try:
            counts = await connection.fetchrow(
                "SELECT count(*), count(DISTINCT xmin::text) FROM contextstore.messages"
            )
            self.archive_report.rows, self.archive_report.transactions = counts
            for context, kept in self._kept.items():
                await self._compare_context(connection, context, kept)
        finally:
            await connection.close()

    async def _compare_context(self, connection: Any, context: str, kept: dict[int, str]) -> None:
        seen: set[str] = set()

        def see(seq: int, line: bytes) -> None:
            name = msgspec.json.decode(line)["id"]
            if name in seen or kept.get(seq, name) != name:
                self._violated(
                    f"message {name} of {context} is at seq {seq}; either it is there twice, or"
                    f" {kept.get(seq)} was acknowledged at this seq"
                )
            seen.add(name)

        try:
            count = await compare_context(connection, self.machines[0].url, context, see)
        except Differs as error:
            self._violated(str(error))
            return
        if kept.keys() != set(range(1, count + 1)):
            # Every batch was retried until it was acknowledged, so all messages are known.
            self._violated(
                f"{context} has {count} messages, but {len(kept)} were acknowledged, up to"
                f" {max(kept)}"
            )
