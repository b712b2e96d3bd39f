"""Messages behind an open one wait in the context's record until it is sealed."""

import asyncio
from pathlib import Path

import pytest

from context_node.state.api.requests import Append
from context_node.state.shard.open_messages import OPEN_MS
from context_windows.preparation.new_messages import NewMessage
from support.api.service_calls import append
from support.archive.archive_calls import query
from support.archive.archived_nodes import archived_node
from support.machine.waiting import until
from support.nodes.in_process import Clock, run

SEQS = "SELECT seq FROM contextstore.messages ORDER BY seq"


@pytest.mark.slow
def test_h6_an_abandoned_answer_times_out_without_a_further_write(tmp_path: Path, dsn: str) -> None:
    async def check() -> None:
        clock = Clock()
        async with archived_node(tmp_path, dsn, tail_keep=0, clock=clock) as node:
            answer = NewMessage("assistant", [{"type": "text", "text": "It"}], id="a", open=True)
            await append(node.service, "c", "Why?")
            await node.service.appends.append("c", Append([answer]))
            await append(node.service, "c", "Hello?")
            await node.archived()
            assert await asyncio.to_thread(query, dsn, SEQS) == [(1,)]

            clock.now_ms += OPEN_MS

            await until(lambda: node.trimmed_seq("c") == 3, "the answer to be sealed")
            assert await asyncio.to_thread(query, dsn, SEQS) == [(1,), (2,), (3,)]

    run(check())
