"""A chat whose summaries do not fit into one request still gets its history back."""

from functools import partial
from pathlib import Path

import pytest

from context_node.base.config.settings import HttpLimits
from context_node.cli.archive import uploader
from context_node.service.contexts import compactions
from context_node.state.api.errors import TooLarge
from context_node.state.api.requests import Compact
from support.api.service_calls import append, history, message, message_texts
from support.archive import recoveries
from support.archive.recoveries import (
    all_archived,
    archived,
    command,
    now_ms,
    quick_check_ins,  # noqa: F401
)
from support.nodes.in_process import http_api, running

LIMIT = 100_000


async def test_a_windows_summaries_cannot_outgrow_a_restore(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert HttpLimits().restore_bytes_max >= 2 * compactions.SUMMARIES_BYTES_MAX
    monkeypatch.setattr(compactions, "SUMMARIES_BYTES_MAX", 3_000)
    summary = message("summary", "assistant", metadata={"notes": "a" * 2_000})
    async with running(tmp_path, now_ms) as node:
        compact = partial(node.service.compactions.compact, "chat")
        await append(node.service, "chat", "one", "two", "three")
        await compact(Compact([summary], covers=(1, 1)))

        with pytest.raises(TooLarge, match="Replace earlier summaries too"):
            await compact(Compact([summary], covers=(2, 2)))

        await compact(Compact([summary], covers=(1, 2)))


@pytest.mark.slow
@pytest.mark.parametrize("source", ["archive", "backup"])
async def test_a_chat_with_too_large_summaries_is_restored_without_them(
    tmp_path: Path, dsn: str, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    limits = HttpLimits(restore_bytes_max=LIMIT)
    monkeypatch.setattr(recoveries, "http_api", partial(http_api, limits=limits))
    monkeypatch.setattr(uploader, "REQUEST_BYTES_MAX", LIMIT)
    async with archived(tmp_path / "old", dsn) as old:
        for name, size in ("large", LIMIT), ("small", 1):
            await append(old.service, name, "one", "two", "three")
            summary = message("summary", "assistant", metadata={"notes": "a" * size})
            await old.service.compactions.compact(name, Compact([summary], covers=(1, 2)))
        await all_archived(old, dsn)
        expected = await history(old.service, "large")

    async with running(tmp_path / "new", now_ms) as new, http_api(new.service) as api:
        code, printed, said = await command(new.service, dsn, source, "restore")
        assert code == 0, said
        assert "the summaries of large are too large" in said
        assert "lack their newest messages" not in printed
        assert await history(new.service, "large") == expected
        for name, texts in ("large", ["one", "two", "three"]), ("small", ["summary", "three"]):
            window = (await api.get(f"/v1/contexts/{name}/context")).json
            assert message_texts(window["messages"]) == texts


@pytest.mark.slow
@pytest.mark.full
async def test_a_backup_with_too_large_summaries_is_restored_without_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compactions, "SUMMARIES_BYTES_MAX", 1 << 30)  # as before release 0.7
    backups, summary_bytes = str(tmp_path / "backups"), 900_000
    count = HttpLimits().restore_bytes_max // summary_bytes + 1
    async with running(tmp_path / "old", now_ms) as old:
        for name, size in ("large", summary_bytes), ("fitting", summary_bytes * 9 // 10):
            await append(old.service, name, *["old"] * count, "newest")
            summary = message("summary", "assistant", metadata={"notes": "a" * size})
            for seq in range(1, count + 1):
                await old.service.compactions.compact(name, Compact([summary], covers=(seq, seq)))
        expected = await history(old.service, "large")
        assert (await command(old.service, "", "backup", "create", backups))[0] == 0

    async with running(tmp_path / "new", now_ms) as new, http_api(new.service) as api:
        code, _, said = await command(new.service, "", "backup", "restore", backups)

        assert code == 0, said
        assert "the summaries of large are too large" in said and "fitting" not in said
        assert await history(new.service, "large") == expected
        for name, kept in ("large", []), ("fitting", ["summary"] * count):
            listed = (await api.get(f"/v1/contexts/{name}")).json
            window = (await api.get(f"/v1/contexts/{name}/context")).json
            assert listed["used_tokens"] == window["used_tokens"]
            assert message_texts(window["messages"]) == [*kept, "newest"]
        await append(new.service, "large", "more")
        window = (await api.get("/v1/contexts/large/context")).json
        assert message_texts(window["messages"]) == ["newest", "more"]
