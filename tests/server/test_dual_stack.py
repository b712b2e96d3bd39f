"""With the addresses of a pod, each program listens on IPv4, and on IPv6 if the host has it."""

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from support.machine.manual import ROOT
from support.machine.netns import NEEDED, Hosts, can_make_hosts
from support.nodes.processes import COMMAND, running_process

pytestmark = [
    pytest.mark.skipif(not can_make_hosts(), reason=NEEDED),
    pytest.mark.slow,
    pytest.mark.full,
    pytest.mark.needs_root,
]

IMAGE_SETTINGS = dict(
    re.findall(r"ENV (CONTEXTSTORE_\w+)=(\S+)", (ROOT / "Dockerfile").read_text())
)
NODE = "serve --open --shards=1 --data-dir=data --host=0.0.0.0 --peer-host=0.0.0.0"
NODE += " --peer-address=a:4001"
KUBECONFIG = """
current-context: a
contexts: [{name: a, context: {cluster: a, user: a}}]
clusters: [{name: a, cluster: {server: "http://127.0.0.1:1"}}]
users: [{name: a, user: {token: a}}]
"""
PROBE = """
import socket, sys, time

def connects(host, port):
    try:
        socket.create_connection((host, port), 10).close()
    except OSError:
        return False
    return True

ports = sys.argv[1:]
while not all(connects("127.0.0.1", port) for port in ports):
    time.sleep(0.05)
# After a response, the server has opened all of its sockets.
with socket.create_connection(("127.0.0.1", ports[0])) as http:
    http.sendall(b"GET / HTTP/1.0\\r\\n\\r\\n")
    assert http.recv(4) == b"HTTP"
print(*(port for port in ports if connects("::1", port)))
"""


@pytest.fixture
def inside() -> Iterator[list[str]]:
    """The prefix for commands in a network namespace, which other machines cannot reach."""
    with closing(Hosts(1)) as hosts:
        yield hosts.inside(0)


def ports_on_ipv6(
    inside: list[str], folder: Path, command: str, ports: list[str], settings: dict[str, str]
) -> list[str]:
    """Run a program, wait until all ports are open on IPv4, and return those that have IPv6."""
    (folder / "kubeconfig").write_text(KUBECONFIG)
    settings = {**settings, "KUBECONFIG": "kubeconfig", "CONTEXTSTORE_CLUSTER_SECRET": "s" * 32}
    with running_process(
        [*inside, *COMMAND, *command.split()], ready=False, cwd=folder, **settings
    ) as program:
        probe = [*inside, sys.executable, "-c", PROBE, *ports]
        try:
            return subprocess.check_output(probe, text=True, timeout=40).split()
        finally:
            print(*program.errors)


@pytest.mark.parametrize("has_ipv6", [True, False])
@pytest.mark.parametrize(
    ("command", "ports"),
    [
        (NODE, ["4000", "4001"]),
        ("gateway --host= --upstream=http://127.0.0.1:1", ["4080"]),
        ("operator --image=a --own-namespace=a --lease=a", ["8080"]),
    ],
    ids=["node", "gateway", "operator"],
)
def test_a_program_of_the_image_listens_on_each_family_that_the_host_has(
    inside: list[str], tmp_path: Path, command: str, ports: list[str], has_ipv6: bool
) -> None:
    switch = f"echo {int(not has_ipv6)} > /proc/sys/net/ipv6/conf/all/disable_ipv6"
    subprocess.run([*inside, "sh", "-c", switch], check=True)

    found = ports_on_ipv6(inside, tmp_path, command, ports, IMAGE_SETTINGS)

    assert found == (ports if has_ipv6 else [])


def test_outside_the_image_an_ipv4_address_opens_no_ipv6_port(
    inside: list[str], tmp_path: Path
) -> None:
    assert ports_on_ipv6(inside, tmp_path, NODE, ["4000", "4001"], {}) == []
