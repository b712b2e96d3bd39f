"""The tests of this folder may be coroutines, and get a running node."""

from pathlib import Path

import pytest

from context_node.jobs.backup import pages
from context_node.service.transfer import backups
from support.nodes.in_process import NodeLife, call_with_node, life


@pytest.fixture(autouse=True)
def unpaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backups, "PAUSE_FACTOR", 0.0)


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Most contexts need several pages."""
    monkeypatch.setattr(pages, "PAGE_BYTES", 700)
    monkeypatch.setattr(pages, "LISTED_MAX", 4)


@pytest.fixture
def node(tmp_path: Path) -> NodeLife:
    """A node that runs during the test. With one shard any context can be forked to any id."""
    return life(tmp_path / "node", shards=1)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    return call_with_node(pyfuncitem)
