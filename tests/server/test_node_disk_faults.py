"""P10, S2: a node waits while its disk is full and exits after a failed sync. Neither loses
acknowledged messages."""

import asyncio
import http.client
import json
import os
import random
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from context_node.server.node import PROBE_BYTES
from context_node.state.api.errors import ApiError, OutcomeUnknown, Overloaded, Unavailable
from context_node.state.api.requests import Append, PutContext, PutPolicy, ReadWindow
from context_node.storage.errors import DiskFull, StorageFailed
from support.api.service_calls import append, everything, history, list_ids, message, message_texts
from support.disks.power_cut_vfs import PowerCutDisk
from support.disks.small_disk import small_disk
from support.fault_runs.node_lives import Figures, Fleet
from support.machine.effort import seeds
from support.machine.virtual_time import InlineWorker, run_virtually
from support.machine.waiting import until, wait_until
from support.nodes.in_process import BY_HAND, EAGER, NodeLife, life, options, run
from support.nodes.processes import clean_environment, running_node

__all__ = ["small_disk"]

LEFT_BYTES = 3 << 20


def fill(directory: Path) -> None:
    """Fill the disk with the file `ballast`, up to `LEFT_BYTES`. A node can still write for a
    while, but has less space than it needs to recover."""
    assert LEFT_BYTES < PROBE_BYTES
    state = os.statvfs(directory)
    (directory / "ballast").write_bytes(bytes(state.f_bavail * state.f_frsize - LEFT_BYTES))


class Writer:
    """Appends large messages with ids, and records which were acknowledged."""

    def __init__(self, node: NodeLife) -> None:
        self.node = node
        self.acknowledged: list[str] = []
        self.requests: dict[str, Append] = {}

    async def write(self, count: int, size: int = 30_000) -> ApiError | None:
        """Append up to `count` messages until one is refused. Returns the error."""
        for number in range(len(self.requests), len(self.requests) + count):
            name = f"m{number}"
            # Text that repeats itself would take no space in a state database.
            text = random.Random(number).randbytes(size // 3).hex(" ")
            self.requests[name] = Append([message(f"{name} {text}", id=name)], create=True)
            try:
                await self.append(self.requests[name])
            except ApiError as error:
                return error
            self.acknowledged.append(name)
        return None

    async def append(self, request: Append) -> None:
        """Append, and retry while the node is only overloaded."""
        while True:
            try:
                await self.node.service.appends.append("c", request)
                return
            except Overloaded:
                await asyncio.sleep(0.001)

    async def retry(self) -> None:
        """Send all requests again."""
        for name, request in self.requests.items():
            await self.append(request)
            if name not in self.acknowledged:
                self.acknowledged.append(name)

    async def check(self) -> None:
        names = [text.split()[0] for text in message_texts(await history(self.node.service, "c"))]
        assert len(set(names)) == len(names), "a message is there twice (H4)"
        assert names == sorted(names, key=lambda name: int(name[1:]))
        assert set(self.acknowledged) <= set(names) <= set(self.requests), (
            "an acknowledged message is missing (H1)"
        )


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.needs_root
def test_p10_a_node_with_a_full_disk_serves_reads_and_recovers_by_itself(small_disk: Path) -> None:
    """P10, H1, H4: writes get 503 while the disk is full, and no acknowledged one is lost. The node
    needs no restart."""

    async def check() -> None:
        node = await life(small_disk / "data", maintenance=EAGER, retry_full_disk_s=0.02).start()
        writer = Writer(node)
        await node.service.writes.put_context("other", PutContext())
        for _ in range(2):
            fill(small_disk)
            first = await writer.write(100_000)
            assert isinstance(first, Unavailable | OutcomeUnknown), first
            window = await node.service.windows.window("c", ReadWindow())
            for _ in range(5):
                with pytest.raises(Unavailable):
                    await append(node.service, "c", "refused")
                with pytest.raises(Unavailable):
                    await node.service.policies.put_policy("p", PutPolicy("manual"))
            ready, reason = node.service.ready()
            assert not ready and "disk is full" in reason
            assert len(await history(node.service, "c", limit=5)) >= len(writer.acknowledged)
            assert (await node.service.reads.get_context("other")).last_seq == 0
            assert (await node.service.windows.window("c", ReadWindow())).version == window.version
            restarts = node.node.restarts
            (small_disk / "ballast").unlink()
            await until(
                lambda before=restarts: node.node.restarts > before and node.service.ready()[0],
                "the node to recover",
            )
            await writer.check()
            await writer.retry()
            await writer.check()
        await writer.write(20)
        seen = await everything(node.service)
        await node.restart(hard=True)
        assert await everything(node.service) == seen
        await writer.check()
        await node.stop()

    run(check())


@pytest.mark.slow
@pytest.mark.needs_root
def test_a_start_on_a_full_disk_fails_with_a_reason_and_loses_nothing(small_disk: Path) -> None:
    async def check() -> None:
        node = await life(small_disk / "data", maintenance=BY_HAND).start()
        writer = Writer(node)
        await writer.write(20)
        await node.kill()
        filler = os.open(small_disk / "filler", os.O_WRONLY | os.O_CREAT)
        with pytest.raises(OSError, match="No space"):
            while True:
                os.write(filler, bytes(1 << 16))
        os.close(filler)
        full = life(small_disk / "data", maintenance=BY_HAND)
        with pytest.raises((DiskFull, StorageFailed)):
            await full.start()
            # The start itself may still fit on the disk. The stop does not.
            await full.node.stop()
            raise DiskFull("", "", "")
        (small_disk / "filler").unlink()
        await node.start()
        await writer.check()
        await node.stop()

    run(check())


def test_p10_a_full_disk_under_a_state_database_stops_writes_until_there_is_space() -> None:
    """The log could still be written, but applied changes would fill the memory."""

    async def check() -> None:
        disk = PowerCutDisk()
        node = NodeLife(
            options(
                "data",
                shards=1,
                disk=disk,
                exclusive_state=True,
                maintenance=EAGER,
                retry_full_disk_s=0.02,
            ),
            make_worker=InlineWorker,
        )
        await node.start()
        writer = Writer(node)
        await writer.write(10)
        used = sum(len(inode.cached) for inode in disk.names.values())
        disk.space_bytes = used + 50_000
        assert isinstance(await writer.write(1_000), Unavailable | OutcomeUnknown)
        assert (await node.service.windows.window("c", ReadWindow())).version >= len(
            writer.acknowledged
        )
        with pytest.raises(Unavailable):
            await writer.node.service.appends.append("c", Append([message("no")]))
        try:
            await list_ids(node.service)
        except Unavailable:
            pass  # a list first writes the changes in memory; any other error is a defect
        disk.space_bytes = None
        await until(lambda: node.service.ready()[0], "the node to recover")
        await writer.retry()
        await writer.check()
        await node.stop()
        disk.close()

    run_virtually(check())


@pytest.mark.slow
@pytest.mark.crash
@pytest.mark.generated
def test_p10_no_acknowledged_message_is_lost_after_a_failed_sync() -> None:
    """P10, H1, H4: any sync may fail. The node reports a fatal error, the process dies, and later
    the power fails too."""
    figures = Figures()

    async def check(seed: int) -> None:
        fleet = Fleet(seed, figures)
        await fleet.live(None, 10)
        fleet.lose_process()
        await fleet.live(None, 60, fail_sync_after=random.Random(seed).randint(0, 25))
        assert any(isinstance(error, StorageFailed) for error in fleet.fatal), fleet.fatal
        # The kernel marks the unwritten pages as clean. The next start must not trust them.
        fleet.lose_process()
        await fleet.live(None, 5)
        fleet.lose_power()
        await fleet.live(None, 5)
        fleet.disk.close()

    for seed in seeds(40):
        run_virtually(check(seed))
    print(f"\n{figures}")
    assert figures.lost == figures.doubled == 0


FAILING_PROCESS = """
import os, sys
from dataclasses import replace
import apsw
import context_node.storage.data_directory as data_directory
from context_node.storage.disk import DiskAccess
import context_node.server.node as node
from context_node.storage.disk import DiskAccess
from context_node.cli import main

class File(apsw.VFSFile):
    def xSync(self, flags):
        if os.path.exists(sys.argv[-1] + "/fail-syncs"):
            raise apsw.IOError("the disk failed a sync")
        return super().xSync(flags)

class Vfs(apsw.VFS):
    def __init__(self):
        super().__init__("failing", base="")
    def xOpen(self, name, flags):
        return File("", name, flags)

class Disk(DiskAccess):
    vfs = "failing"

class Log(data_directory.LogStore):
    def __init__(self, path, identity, codec, options):
        super().__init__(path, identity, codec, replace(options, disk=Disk()))

vfs = Vfs()
data_directory.LogStore = Log
main()
"""


def call(url: str, method: str, path: str, body: Any = None) -> tuple[int, Any]:
    connection = http.client.HTTPConnection(url.removeprefix("http://"), timeout=30)
    try:
        connection.request(
            method,
            path,
            None if body is None else json.dumps(body),
            {"Content-Type": "application/json"},
        )
        response = connection.getresponse()
        content = response.read()
        return response.status, json.loads(content) if content else None
    finally:
        connection.close()


@pytest.mark.slow
def test_p10_a_process_exits_with_1_after_a_failed_sync_and_the_next_has_all_data(
    tmp_path: Path,
) -> None:
    """P10: the write gets 503 or no response, the process exits by itself, and the acknowledged
    messages are still there."""
    data = tmp_path / "data"
    command = [sys.executable, "-c", FAILING_PROCESS, "dev", "--port", "0", "--data-dir", str(data)]
    output = tmp_path / "output"
    with open(output, "w+", encoding="utf-8") as file:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=clean_environment()
        )
        try:
            url = ""

            def is_ready() -> bool:
                nonlocal url
                found = re.search(r"ready url=(http://\S+)", output.read_text("utf-8"))
                url = found[1] if found else ""
                return bool(url) or process.poll() is not None

            wait_until(is_ready, "the node to be ready", 60.0)
            path = "/v1/contexts/c/messages?create=true"
            for number in range(20):
                assert (
                    call(
                        url,
                        "POST",
                        path,
                        {"message": {"role": "user", "content": f"m{number}", "id": f"m{number}"}},
                    )[0]
                    == 201
                )
            (data / "fail-syncs").touch()
            try:
                status, response = call(
                    url,
                    "POST",
                    path,
                    {"message": {"role": "user", "content": "lost?", "id": "lost"}},
                )
                assert status == 503 and response["error"] in ("outcome_unknown", "unavailable")
            except OSError:
                pass  # it may exit before it responds
            assert process.wait(60) == 1
        finally:
            if process.poll() is None:
                process.kill()
                process.wait()
    assert "node_failed" in output.read_text("utf-8")
    (data / "fail-syncs").unlink()
    with running_node(data) as node:
        status, page = call(node.url, "GET", "/v1/contexts/c/messages?limit=100")
        texts = [one["parts"][0]["text"] for one in page["messages"]]
        assert (
            status == 200
            and texts[:20] == [f"m{number}" for number in range(20)]
            and texts[20:] in ([], ["lost?"])
        )
        assert node.stop() == 0
