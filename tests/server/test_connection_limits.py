"""The limits on streams follow a node's memory and open files."""

import pytest

from context_node.base.config.settings import GIB, MIB, HttpLimits, Settings
from context_node.server.connections import limits_within, streams_within


@pytest.mark.parametrize(
    ("memory_bytes", "streams"),
    [(256 * MIB, 2048), (512 * MIB, 4096), (GIB, 12_288), (2 * GIB, 28_672), (64 * GIB, 100_000)],
)
def test_memory_allows_the_streams_that_the_manual_names(memory_bytes: int, streams: int) -> None:
    assert streams_within(memory_bytes, Settings()) == streams


@pytest.mark.parametrize(
    ("given", "files_allow", "expected"),
    [
        (HttpLimits(), 1_000_000, (30_000, 36_144)),
        (HttpLimits(), 10_000, (9_488, 10_000)),
        (HttpLimits(), 768, (576, 768)),
        (HttpLimits(connections_max=4000), 1_000_000, (3_488, 4000)),
        (HttpLimits(streams_max=0), 1_000_000, (0, 6144)),
        (HttpLimits(streams_max=50_000), 1_000_000, (50_000, 56_144)),
    ],
)
def test_streams_leave_connections_for_requests_unless_a_setting_says_otherwise(
    given: HttpLimits, files_allow: int, expected: tuple[int, int]
) -> None:
    limits = limits_within(given, 30_000, files_allow)

    assert (limits.streams_max, limits.connections_max) == expected
