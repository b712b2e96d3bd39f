"""The instructions and tools of a context are written once, on the node and in the archive."""

from pathlib import Path

import msgspec
import pytest

from context_node.jobs.archive.postgres import Postgres
from context_node.state.api.requests import PutContext
from support.api.service_calls import append
from support.archive.archive_rows import query
from support.archive.archived_nodes import archived_node
from support.nodes.in_process import run

TOOLS = msgspec.json.encode([{"name": f"t{n}", "description": "word " * 200} for n in range(50)])


def test_appends_do_not_write_them_again_unless_the_archive_has_lost_them(
    dsn: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[int] = []
    write = Postgres.write

    async def watch(archive: Postgres, shard: int, term: int, messages: list, rows: list) -> None:
        sent.extend(len(row.record) + len(row.preamble or b"") for row in rows)
        await write(archive, shard, term, messages, rows)

    monkeypatch.setattr(Postgres, "write", watch)

    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=None) as node:
            await append(node.service, "talk", "first", create=True)
            await node.service.writes.put_context(
                "talk", PutContext(token_budget=50_000, tools=TOOLS)
            )
            await node.archived()
            replica = node.life.node.shards.replica_for("talk")
            await replica.flusher.stored()
            assert len(replica.store.context_by_id("talk").record) < 1_000
            for is_lost in (False, True):
                if is_lost:  # as after the restore of a backup
                    await query(
                        dsn, "UPDATE contextstore.contexts SET revision=1, node_preamble=NULL"
                    )
                sent.clear()
                await append(node.service, "talk", "more")
                assert not replica.machine.changes.preambles
                await node.archived()
                assert (max(sent) > 1_000) == is_lost
                ((stored,),) = await query(dsn, "SELECT node_preamble FROM contextstore.contexts")
                assert TOOLS in stored

    run(check())
