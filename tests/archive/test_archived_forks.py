"""A fork of a context whose old messages are only in the archive has all of them, and keeps them
when the source is purged there too (H6)."""

from pathlib import Path

from context_node.state.api.requests import Append, Fork
from support.api.service_calls import history, message
from support.archive.archived_nodes import archived_node
from support.nodes.in_process import run


def test_h6_a_fork_copies_archived_messages_and_outlives_its_source(
    dsn: str, tmp_path: Path
) -> None:
    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=2) as node:
            service = node.service
            for number in range(40):
                one = message(f"Message {number} " * 200, id=f"m{number}")
                await service.appends.append("talk", Append([one], create=True))
            await node.archived()
            assert node.trimmed_seq("talk") > 20
            whole = await history(service, "talk")

            first, second = "first", "second"
            await service.forks.fork_context("talk", Fork(30), first)
            assert await history(service, first) == whole[:30]
            await node.archived()
            assert node.trimmed_seq(first) > 20
            await service.forks.fork_context(first, Fork(25), second)
            for context_id in ("talk", first):
                await service.writes.purge_context(context_id)
            await node.archived()
            assert await history(service, second) == whole[:25]
            again = message("Message 3 " * 200, id="m3")
            assert (await service.appends.append(second, Append([again]))).first_seq == 4

    run(check())
