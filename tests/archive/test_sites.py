"""The archive knows where its cluster runs, so that a recovery there replaces that cluster."""

from pathlib import Path

import pytest

from context_node.jobs.archive import archiver
from support.api.service_calls import append
from support.archive.archive_calls import query
from support.archive.recoveries import META, archived, wait


async def test_a_new_site_reaches_the_archive_before_the_next_check_in(
    tmp_path: Path, dsn: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archiver, "PING_S", 3_600)
    async with archived(tmp_path, dsn) as node:
        await append(node.service, "chat", "one")
        await node.archived()

        await node.service.lineages.set_site("here")

        await wait(lambda: dict(query(dsn, META)).get("site") == "here", "the site")
