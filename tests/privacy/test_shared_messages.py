"""The erasure of a message during a backup."""

from pathlib import Path

import pytest

from context_node.jobs.backup.pages import Query, RowsQuery
from context_node.service.transfer import backups
from context_node.state.api.requests import Fork
from support.api.service_calls import append
from support.backups.backed_up_nodes import back_up, backup_rows, in_memory, node_rows, noise
from support.nodes.in_process import life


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
    manifest = await back_up(node.service, destination, erase_after_first_page)

    assert erased and await backup_rows(destination, manifest) == await node_rows(node)
    await node.stop()
