"""The erasure of a message across tenants, and during a backup."""

from pathlib import Path

import pytest

from context_node.backup.pages import Query, RowsQuery
from context_node.contexts.api.errors import Unprocessable
from context_node.contexts.api.requests import Fork
from context_node.contexts.shard.audit import Actor
from context_node.service.transfer import backups
from support.nodes.backed_up_nodes import back_up, backup_rows, in_memory, node_rows, noise
from support.nodes.running_nodes import append, history, life


async def test_s6_a_tenant_erases_its_own_messages_but_not_those_of_a_template(
    tmp_path: Path,
) -> None:
    node = await life(tmp_path, shards=1).start()
    service, tenant = node.service, Actor(prefix="acme:")
    await append(service, "template", "shared")
    await service.forks.fork_context("template", Fork(), "acme:chat")
    await append(service, "acme:chat", "own")
    await service.forks.fork_context("acme:chat", Fork(), "support")

    with pytest.raises(Unprocessable):
        await service.erasures.erase_message("acme:chat", 1, tenant)
    await service.erasures.erase_message("acme:chat", 2, tenant)

    assert [each.get("erased") for each in await history(service, "support")] == [None, True]
    await node.stop()


async def test_a_backup_has_no_rows_from_before_an_erasure_during_its_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backups, "PAUSE_FACTOR", 0.0)
    node = await life(tmp_path, shards=1).start()
    await append(node.service, "chat", "secret", *(noise(30_000) for _ in range(5)))
    await node.service.forks.fork_context("chat", Fork(), "fork")
    erased = []

    async def erase_after_first_page(query: Query) -> None:
        if isinstance(query, RowsQuery) and query.wants[0].remainder and not erased:
            erased.append(await node.service.erasures.erase_message("fork", 1))

    destination = in_memory()
    manifest = await back_up(node, destination, erase_after_first_page)

    assert erased and await backup_rows(destination, manifest) == await node_rows(node)
    await node.stop()
