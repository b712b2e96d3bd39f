import pytest

from support.disks.stored_shard import StoredShard


@pytest.fixture
def shard() -> StoredShard:
    """An empty shard."""
    return StoredShard()
