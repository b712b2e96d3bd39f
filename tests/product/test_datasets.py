"""The conversations of the benchmarks: their download, and files that a user gives."""

import json
from hashlib import sha256
from pathlib import Path

import pytest

from support.formats.datasets import download, read_conversations


def test_a_download_is_checked_and_kept(tmp_path: Path) -> None:
    source, target, digest = tmp_path / "source", tmp_path / "data/copy", sha256(b"[]").hexdigest()
    with pytest.raises(SystemExit, match="DATA=FILE"):
        download(source.as_uri(), digest, target)
    source.write_bytes(b"[")
    with pytest.raises(SystemExit, match="SHA-256"):
        download(source.as_uri(), digest, target)
    assert not target.exists()
    source.write_bytes(b"[]")
    download(source.as_uri(), digest, target)
    source.unlink()
    assert download(source.as_uri(), digest, target).read_bytes() == b"[]"


def test_a_file_of_tau_bench_is_read_without_its_nulls(tmp_path: Path) -> None:
    message = {"role": "assistant", "content": "Hi"}
    run = {"task_id": 7, "trial": 1, "traj": [{**message, "tool_calls": None}]}
    (tmp_path / "runs.json").write_text(json.dumps([run], indent=2))
    assert read_conversations(tmp_path / "runs.json") == [{"id": "task-7-1", "messages": [message]}]


@pytest.mark.parametrize("content", ["", "id,text", '{"id": "a"}', "[1]"])
def test_the_error_for_another_file_names_the_format(content: str, tmp_path: Path) -> None:
    (tmp_path / "file").write_text(content)
    with pytest.raises(SystemExit, match="Expected a line"):
        read_conversations(tmp_path / "file")
