"""The tests of this folder may be coroutines, and get a running node with one shard."""

from pathlib import Path

import pytest

from context_node.base.config.settings import HttpLimits
from context_node.service.transfer import backups
from support.nodes.in_process import BY_HAND, NodeLife, call_with_node, life


@pytest.fixture(autouse=True)
def unpaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backups, "PAUSE_FACTOR", 0.0)


@pytest.fixture
def node(tmp_path: Path) -> NodeLife:
    limits = HttpLimits(upload_bytes_per_second=1 << 40)
    return life(tmp_path / "node", shards=1, maintenance=BY_HAND, limits=limits)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    return call_with_node(pyfuncitem)
