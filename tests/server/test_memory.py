"""Caches follow the memory limit of the process."""

import asyncio
import os
import sys
from pathlib import Path

import pytest

from context_node.base.config.settings import MIB, HttpLimits, Settings
from context_node.base.memory_limit import UNLIMITED_BYTES, memory_limit
from context_node.server import memory, options
from context_node.server.options import cache_shares
from context_node.state.api.requests import ReadWindow
from support.api.service_calls import append
from support.machine.waiting import until
from support.nodes.in_process import life, run

V1 = "5:cpu,cpuacct:/other\n4:memory:/pod/box\n0::/\n"
V1_UNLIMITED = 9223372036854771712


@pytest.mark.parametrize(
    ("cgroup", "files", "expected"),
    [
        ("0::/\n", {"memory.max": 700 * MIB}, 700 * MIB),
        ("0::/\n", {"memory.max": "max"}, UNLIMITED_BYTES),
        ("0::/pod/box\n", {"pod/box/memory.max": "max", "pod/memory.max": 300 * MIB}, 300 * MIB),
        ("0::/pod/box\n", {"pod/box/memory.max": MIB, "pod/memory.max": 300 * MIB}, MIB),
        (V1, {"memory/pod/box/memory.limit_in_bytes": 700 * MIB}, 700 * MIB),
        (V1, {"memory/memory.limit_in_bytes": 700 * MIB}, 700 * MIB),
        (V1, {"memory/pod/box/memory.limit_in_bytes": V1_UNLIMITED}, UNLIMITED_BYTES),
        (V1, {"memory/other/memory.limit_in_bytes": MIB}, UNLIMITED_BYTES),
    ],
)
def test_the_limit_is_the_lowest_of_the_cgroup_and_those_above_it(
    tmp_path: Path, cgroup: str, files: dict[str, object], expected: int
) -> None:
    contents = {f"sys/fs/cgroup/{name}": f"{value}\n" for name, value in files.items()}
    for name, content in {"proc/self/cgroup": cgroup, **contents}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(content)

    assert memory_limit(tmp_path) == expected


def test_a_system_without_cgroups_has_the_default(tmp_path: Path) -> None:
    assert memory_limit(tmp_path) == UNLIMITED_BYTES


@pytest.mark.parametrize(("machine_mib", "expected_mib"), [(24_000, 6_000), (999, 512), (300, 300)])
def test_without_a_limit_a_process_can_ask_for_a_share_of_the_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, machine_mib: int, expected_mib: int
) -> None:
    monkeypatch.setattr(os, "sysconf", {"SC_PHYS_PAGES": machine_mib, "SC_PAGE_SIZE": MIB}.get)
    assert memory_limit(tmp_path, machine_share=0.25) == expected_mib * MIB


@pytest.mark.parametrize("limit", [256 * MIB, 512 * MIB, 8192 * MIB])
def test_the_setting_sizes_the_caches_and_they_leave_room(limit: int) -> None:
    shares, node = cache_shares(limit), options.node_options(Settings(memory_limit=limit))

    assert node.maintenance.hot_bytes_max == shares.contexts
    assert node.state_cache_bytes == shares.pages
    assert limit // 10 < sum(shares) < limit - 200 * MIB


def test_a_small_node_shrinks_the_buffers_that_were_left_at_their_defaults() -> None:
    given = HttpLimits(file_bytes_max=20 * MIB)
    small = options.node_options(Settings(memory_limit=256 * MIB))
    chosen = options.node_options(Settings(memory_limit=256 * MIB, limits=given))

    assert small.limits.file_bytes_max == 8 * MIB
    assert small.limits.admission.in_flight_bytes_max == 16 * MIB
    assert chosen.limits.file_bytes_max == 20 * MIB
    assert options.node_options(Settings(memory_limit=8192 * MIB)).limits == HttpLimits()


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_s2_rendered_windows_give_way_when_the_process_nears_its_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory, "CHECK_S", 0.001)

    async def check() -> None:
        node = await life(tmp_path, window_cache_bytes=100_000).start()
        for number in range(20):
            await append(node.service, f"c{number}", "Hello.")
            await node.service.windows.window(f"c{number}", ReadWindow())
        cache, used, asked = node.service.windows.cache, memory.private_bytes(), []
        assert cache.size_bytes > 75_000
        roomy = asyncio.create_task(memory.watch_memory(used + 1024 * MIB, asked.append))
        tight = asyncio.create_task(memory.watch_memory(used // 2, cache.release))
        await until(lambda: cache.size_bytes <= 25_000, "the cache shrinks")
        assert cache.size_bytes > 0 and not asked
        roomy.cancel()
        tight.cancel()
        await node.stop()

    run(check())
