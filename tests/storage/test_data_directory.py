"""A data directory is closed to other users, except for a group that it was given to on purpose."""

import os
from pathlib import Path

import pytest

from context_node.storage.disk import REAL_DISK
from support.nodes.in_process import life, run


def rights(path: Path) -> int:
    return path.stat().st_mode & 0o7777


def test_s5_a_data_directory_is_closed_to_other_users(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "contextstore")
    data = tmp_path / "machine" / "data"

    async def check() -> None:
        node = await life(data).start()
        assert rights(data) == 0o700
        assert "other users" not in caplog.text
        await node.stop()
        # As `mkdir` creates it.
        data.chmod(0o755)
        await node.start()
        assert rights(data) == 0o700
        assert f"other users could read {data}; its rights are now 0700" in caplog.text
        await node.stop()

    run(check())


@pytest.mark.parametrize(
    ("before", "after"), [(0o2775, 0o2770), (0o2770, 0o2770), (0o777, 0o700), (0o500, 0o500)]
)
def test_the_group_of_a_kubernetes_volume_keeps_its_rights(
    tmp_path: Path, before: int, after: int
) -> None:
    """Kubernetes marks a volume with fsGroup by set-group-ID and checks the group's rights at each
    start of a pod."""
    data = tmp_path / "data"
    data.mkdir()
    data.chmod(before)
    REAL_DISK.close_to_others(str(data))
    assert rights(data) == after


def test_a_directory_with_other_files_keeps_its_rights(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """If the data directory is a home directory or /tmp, other users may need its files."""
    data = tmp_path / "home"
    (data / "public").mkdir(parents=True)
    data.chmod(0o755)
    REAL_DISK.close_to_others(str(data))
    assert rights(data) == 0o755
    assert "also holds public. To close it, use chmod 700" in caplog.text


@pytest.mark.needs_root
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to give a directory to another user")
def test_a_directory_of_another_user_keeps_its_rights(tmp_path: Path) -> None:
    data = tmp_path / "data"
    data.mkdir()
    os.chown(data, 10001, 10001)
    data.chmod(0o755)
    REAL_DISK.close_to_others(str(data))
    assert rights(data) == 0o755
