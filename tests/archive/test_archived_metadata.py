"""Patched metadata reaches the archive, also that of trimmed messages, and goes with a purge."""

import json
from pathlib import Path

import pytest

from context_node.service.history import HistoryReader
from context_node.state.api.errors import ArchiveUnavailable
from context_node.state.api.requests import Append, PatchMetadata
from support.api.service_calls import history, message
from support.archive.archive_rows import query
from support.archive.archived_nodes import archived_node
from support.archive.view_checks import question
from support.nodes.in_process import run

ROWS = "SELECT seq, metadata->>'rating' FROM contextstore.patched_metadata ORDER BY seq"


def test_sql_finds_the_answers_with_a_thumb_down(dsn: str, tmp_path: Path) -> None:
    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=2) as node:

            async def rate(seq: int, rating: str) -> None:
                patch = PatchMetadata({"rating": rating})
                await node.service.writes.patch_message_metadata("talk", seq, patch)
                await node.archived()

            for number in range(1, 31):
                one = message(f"Answer {number} " * 300, "assistant")
                await node.service.appends.append("talk", Append([one], create=True))
            await node.archived()
            assert node.trimmed_seq("talk") > 3
            for seq, rating in ((2, "down"), (3, "down"), (2, "up")):
                await rate(seq, rating)

            assert (await history(node.service, "talk"))[2]["metadata"] == {"rating": "down"}
            ((context_id, seq, text),) = await query(dsn, question("rated down"))
            assert (context_id, seq, text[:8]) == ("talk", 3, "Answer 3")

            # As after the restore of an older backup of Postgres.
            await query(dsn, "DELETE FROM contextstore.patched_metadata")
            await query(dsn, "UPDATE contextstore.contexts SET revision = 30")
            await rate(4, "up")
            ratings = dict(await query(dsn, ROWS))
            assert ratings == {2: "up", 3: "down", 4: "up"}

            await node.service.writes.purge_context("talk")
            await node.archived()
            assert await query(dsn, ROWS) == []

    run(check())


def test_a_stream_repeats_patches_from_the_archive_and_outlives_its_outage(
    dsn: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def unreachable(*_: object, **__: object) -> None:
        raise ArchiveUnavailable("The archive is unreachable.")

    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=2) as node:

            async def repeated() -> list[int]:
                stream, seqs = await node.service.streams.subscribe("talk", 30), []
                while (frame := await stream.next(5)) and frame.event == "metadata":
                    seqs.append(json.loads(frame.data)["seq"])
                stream.close()
                assert frame and frame.event == "context"
                return seqs

            for number in range(1, 31):
                one = message(f"Answer {number} " * 300, "assistant")
                await node.service.appends.append("talk", Append([one], create=True))
            await node.archived()
            assert node.trimmed_seq("talk") > 3
            for seq in 2, 3, 30:
                patch = PatchMetadata({"rating": "up"})
                await node.service.writes.patch_message_metadata("talk", seq, patch)

            assert await repeated() == [2, 3, 30]
            monkeypatch.setattr(HistoryReader, "cold_messages", unreachable)
            assert await repeated() == [30]

    run(check())
