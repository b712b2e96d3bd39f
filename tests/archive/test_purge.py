"""A purge with an archive leaves no byte of the context anywhere."""

import logging
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from context_node.server.metrics import Metrics, archive_metrics, node_metrics
from context_node.state.api.requests import Append, PatchMetadata, PolicyChoice, PutContext
from support.api.service_calls import append, message
from support.archive.archive_calls import rows_with
from support.archive.archive_rows import query
from support.archive.archived_nodes import ArchivedNode, archived_node
from support.archive.postgres import PostgresServer
from support.disks.stored_text import files_with
from support.nodes.in_process import run

SECRET = "the-secret-of-its-owner"


async def fill(node: ArchivedNode) -> None:
    """Create a context with the secret in every field, key and id, in trimmed and recent messages;
    and another context that stays."""
    service, name = node.service, f"talk-{SECRET}"
    policy = PolicyChoice("last_n", {"limit": 3})
    await service.writes.put_context(
        name, PutContext(policy=policy, metadata={"owner": SECRET}, key=f"put {SECRET}")
    )
    for number in range(40):
        one = message(
            f"{SECRET} says {number} " * 5, id=f"{SECRET}-{number}", metadata={"by": SECRET}
        )
        await service.appends.append(name, Append([one], key=f"{SECRET} {number}"))
    await service.writes.patch_metadata(name, PatchMetadata({"more": SECRET}))
    await append(service, "other", "this stays")
    await node.archived()
    assert node.trimmed_seq(name)
    assert (await service.reads.page(name, 1, 20, False)).messages


@pytest.mark.sampled
@pytest.mark.parametrize("is_unreachable", [False, True], ids=["at once", "postgres is down"])
def test_a_purge_leaves_no_byte_of_the_context(
    own: PostgresServer, tmp_path: Path, is_unreachable: bool, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)

    async def check() -> None:
        async with archived_node(tmp_path, own.dsn, tail_keep=5) as node:
            await fill(node)
            name = f"talk-{SECRET}"
            await node.life.flush_all()
            assert files_with(tmp_path, SECRET.encode())
            assert set(await rows_with(own.dsn, SECRET)) == {"contexts", "messages"}
            if is_unreachable:
                own.stop()
            await node.service.writes.purge_context(name)
            if is_unreachable:
                await node.life.vacuum()
                assert files_with(tmp_path, SECRET.encode()), "the erasure must be remembered"
                own.start()
            await node.archived()
            assert node.life.maintenance.vacuum.is_due
            await node.life.vacuum()
            assert files_with(tmp_path, SECRET.encode()) == []
            assert await rows_with(own.dsn, SECRET) == []
            await _vacuum(own.dsn)
            assert files_with(own.data / "base", SECRET.encode()) == []
            registry = CollectorRegistry()
            registry.register(Metrics(lambda: node_metrics(node.life.node)))
            registry.register(Metrics(lambda: archive_metrics(node.archiver, node.cold)))
            assert SECRET not in generate_latest(registry).decode()
            assert node.cold._cache.currsize == 0
            assert (await node.service.reads.page("other", 1, 10, False)).messages
        assert SECRET not in caplog.text

    run(check())


async def _vacuum(dsn: str) -> None:
    """Do what Postgres does on its own later (docs/operating/archive.md). Until then its files may
    contain erased rows."""
    await query(dsn, "VACUUM FULL contextstore.messages, contextstore.contexts")
    await query(dsn, "CHECKPOINT")
