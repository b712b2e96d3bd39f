"""Hosts in network namespaces: a cut blocks one direction, and nothing stays on the machine."""

import subprocess
import sys
from pathlib import Path

import pytest

from support.machine.netns import NEEDED, PREFIX, Hosts, can_make_hosts, ip, remove_leftovers

pytestmark = [pytest.mark.skipif(not can_make_hosts(), reason=NEEDED), pytest.mark.slow]

ROOT = Path(__file__).resolve().parents[2]
LISTEN = """
import socket
listening = socket.socket(type=socket.SOCK_DGRAM)
listening.bind(("0.0.0.0", 5000))
print("up", flush=True)
while True:
    print(listening.recv(99).decode(), flush=True)
"""
SEND = (
    "import socket, sys; socket.socket(type=socket.SOCK_DGRAM).sendto(sys.argv[2].encode(),"
    " (sys.argv[1], 5000))"
)


class Listener:
    """Receives the messages to a host."""

    def __init__(self, hosts: Hosts, host: int) -> None:
        self._process = subprocess.Popen(
            [*hosts.inside(host), sys.executable, "-c", LISTEN], stdout=subprocess.PIPE, text=True
        )
        assert self.receive() == "up"

    def receive(self) -> str:
        assert self._process.stdout is not None
        return self._process.stdout.readline().strip()

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
        assert self._process.stdout is not None
        self._process.stdout.close()


def send(hosts: Hosts, source: int, target: int, text: str) -> None:
    subprocess.run(
        [*hosts.inside(source), sys.executable, "-c", SEND, hosts.address(target), text], check=True
    )


def test_a_cut_drops_messages_in_one_direction_until_heal() -> None:
    hosts = Hosts(3)
    listeners = [Listener(hosts, host) for host in range(3)]
    try:
        for source, target in ((0, 1), (1, 0), (2, 0)):
            send(hosts, source, target, f"{source} before")
            assert listeners[target].receive() == f"{source} before"
        hosts.cut([(0, 1)])
        hosts.cut([(0, 1)])
        send(hosts, 0, 1, "partitioned")
        send(hosts, 2, 1, "connected")
        assert listeners[1].receive() == "connected"
        send(hosts, 1, 0, "the other direction")
        assert listeners[0].receive() == "the other direction"
        hosts.heal()
        send(hosts, 0, 1, "healed")
        assert listeners[1].receive() == "healed"
    finally:
        for listener in listeners:
            listener.close()
        hosts.close()
    assert hosts.router not in ip("netns", "list")


def test_only_the_namespaces_of_dead_processes_are_removed() -> None:
    ended = subprocess.Popen(["true"])
    ended.wait()
    left = f"{PREFIX}{ended.pid}h0"
    ip("netns", "add", left)
    hosts = Hosts(1)
    try:
        remove_leftovers()
        names = ip("netns", "list")
        assert left not in names
        assert hosts.name(0) in names
    finally:
        hosts.close()


@pytest.mark.full
@pytest.mark.crash
def test_s3_cuts_and_full_disks_break_no_promise() -> None:
    chaos = [sys.executable, str(ROOT / "bench" / "faults" / "clusters.py"), "chaos"]
    command = [*chaos, "--nodes", "3", "--seconds", "3", "partition", "one way", "full disk"]
    run = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    try:
        output, errors = run.communicate(timeout=240)
    finally:
        run.kill()
    assert run.returncode == 0, output + errors
    assert "0 violations" in output
    # Another run may have namespaces now.
    assert f"{PREFIX}{run.pid}" not in ip("netns", "list")
