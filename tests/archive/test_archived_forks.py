"""A fork of a context whose old messages are only in the archive has all of them, and keeps them
when the source is purged there too (H6)."""

from pathlib import Path

from context_node.state.api.requests import Append, Fork, PatchMetadata
from support.api.service_calls import append, history, message
from support.archive.archive_rows import query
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


async def test_the_view_names_a_forks_source_whatever_its_metadata_says(
    dsn: str, tmp_path: Path
) -> None:
    async with archived_node(tmp_path, dsn, tail_keep=None) as node:
        service, sources = node.service, "SELECT context_id, forked_from FROM contextstore.chats"
        await append(service, "root", "Hello")
        await service.forks.fork_context("root", Fork(1), "first")
        await service.forks.fork_context("first", Fork(1), "second")
        for name, claimed in ("root", "other"), ("first", None), ("second", "other"):
            await service.writes.patch_metadata(name, PatchMetadata({"forked_from": claimed}))
        await node.archived()
        assert dict(await query(dsn, sources)) == {"root": None, "first": "root", "second": "first"}

        # As release 0.6 has written them.
        await query(dsn, "UPDATE contextstore.contexts SET source_id = NULL")
        assert dict(await query(dsn, sources)) == {"root": None, "first": None, "second": "other"}
