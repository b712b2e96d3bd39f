"""Makes a node in this process write as it does before an upgrade is finalized."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from context_node.service.service import Service
from context_windows.compaction.revisions import PREVIOUS_REVISION


@contextmanager
def previous_level(service: Service) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for replica in service.erasures.shards.all():
            patch.setattr(replica, "level", lambda: PREVIOUS_REVISION)
            patch.setattr(replica, "known_level", lambda: PREVIOUS_REVISION)
        yield
