"""The key of tickets on a node without a cluster secret."""

from pathlib import Path

from context_node.base.security.signing_key import NAME, signing_key


def test_the_key_stays_and_only_its_owner_can_read_it(tmp_path: Path) -> None:
    key = signing_key(tmp_path / "data")
    assert signing_key(tmp_path / "data") == key != signing_key(tmp_path / "other")
    assert (tmp_path / "data" / NAME).stat().st_mode & 0o077 == 0


def test_a_file_that_a_crash_left_incomplete_is_replaced(tmp_path: Path) -> None:
    (tmp_path / NAME).write_bytes(b"")
    key = signing_key(tmp_path)
    assert len(key) == 32
    assert signing_key(tmp_path) == key
