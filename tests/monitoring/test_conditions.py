"""Conditions of three plain nodes, seen by a real Prometheus.

In each one the status begins with the sentence of the page "Troubleshooting", exactly the alert
of that page fires, if it has one, and the command of that page works.
"""

import os
import re
import signal
import socket
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec
import pytest

from context_node.control.health.cluster_view import ClusterView
from context_node.control.health.headline import headline
from context_operator.credentials.certificates import issue, make_authority
from support.api.cluster_calls import call
from support.archive.postgres import PostgresServer, postgres_server
from support.machine.waiting import wait_until
from support.monitoring.grafana import Dashboard
from support.monitoring.prometheus import DOCS, SYMPTOMS, Prometheus, program, prometheus
from support.nodes.processes import PlainNode, clean_environment, plain_cluster

pytestmark = [pytest.mark.slow, pytest.mark.full, pytest.mark.needs_root]

DEADLINE_S = 60.0
STREAMS_MAX = 2


@dataclass
class World:
    """Everything that runs in these tests."""

    folder: Path
    nodes: list[PlainNode]
    prometheus: Prometheus
    postgres: PostgresServer
    healing: ExitStack = field(default_factory=ExitStack)
    """Ends the present condition."""

    @property
    def ill(self) -> PlainNode:
        """The node n2, which has most conditions."""
        return self.nodes[1]

    def sentence(self) -> str:
        """The first line of the status, without the start of a process."""
        return headline(msgspec.convert(call(f"{self.nodes[0].url}/v1/cluster")[1], ClusterView))

    def wait_sentence(self, wanted: str) -> None:
        """Wait until the status begins with this sentence."""
        last = ""

        def is_there() -> bool:
            nonlocal last
            last = self.sentence()
            return last == wanted

        try:
            self.wait(is_there, wanted)
        except AssertionError as error:
            raise AssertionError(f"{error} The status says: {last}") from None

    def wait(self, condition: Callable[[], object], what: str) -> None:
        wait_until(condition, what, DEADLINE_S, every_s=0.2)

    def wait_well(self) -> None:
        """Wait until the status has no condition and no alert fires."""
        done = self.nodes[0].status("--wait", "--timeout", str(DEADLINE_S))
        assert done.returncode == 0, done.stdout + done.stderr
        self.wait_sentence("Serving. All nodes are ready; all shards have 3 replicas.")
        self.wait(lambda: not self.prometheus.firing(), "all alerts to end")


@contextmanager
def small_volume(path: Path) -> Iterator[None]:
    """A file system of 64 MiB at `path`."""
    path.mkdir()
    words = ["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", str(path)]
    if subprocess.run(words, capture_output=True, check=False).returncode:
        pytest.skip("mounting a tmpfs is not permitted here")
    try:
        yield
    finally:
        subprocess.run(["umount", "-l", str(path)], check=True)


@contextmanager
def clients(url: str) -> Iterator[None]:
    """Write and read now and then, so that there is something to measure."""
    is_over = threading.Event()

    def work() -> None:
        body = {"message": {"role": "user", "content": "hello"}}
        while not is_over.wait(0.2):
            try:
                call(f"{url}/v1/contexts/talk/messages?create=true", "POST", body)
                call(f"{url}/v1/contexts/talk/context")
            except OSError:
                pass

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    program("prometheus")
    folder = tmp_path_factory.mktemp("conditions")
    with ExitStack() as stack:
        stack.enter_context(small_volume(folder / "n2"))
        postgres = stack.enter_context(postgres_server())
        (folder / "archive.uri").write_text(postgres.dsn)
        archive = (
            "--archive-postgres-file",
            str(folder / "archive.uri"),
            "--archive-flush-s",
            "0.5",
        )
        flags = (*archive, "--streams-max", str(STREAMS_MAX))
        nodes = stack.enter_context(plain_cluster(folder, *flags))
        members = call(f"{nodes[0].url}/v1/cluster")[1]["nodes"]
        assert {one["name"]: one["number"] for one in members}["n2"] == 2, "as on the page"
        stack.enter_context(clients(nodes[0].url))
        server = stack.enter_context(prometheus(folder / "prometheus", [one.port for one in nodes]))
        yield World(folder, nodes, server, postgres)


def test_every_panel_of_the_dashboard_has_data(world: World) -> None:
    """With an archive. `test_first_screen.py` has none."""
    shown = Dashboard.of_job(world.prometheus, "contextstore")
    world.wait(lambda: not shown.empty_panels(), "data in every panel")
    (backlog,) = shown.panel("Backlog")["targets"]
    assert len(shown.series(backlog)) == len(world.nodes)
    world.wait_well()


# --- the conditions -----------------------------------------------------------------------------


def dead_node(world: World) -> None:
    world.ill.kill()
    world.healing.callback(world.ill.start)


def slow_disk(world: World) -> None:
    world.ill.restart("--slow-disk-s", "0.00001")
    world.healing.callback(world.ill.restart)


def quorum_lost(world: World) -> None:
    for node in world.nodes[1:]:
        node.kill()
        world.healing.callback(node.begin)


def certificate_near_its_end(world: World) -> None:
    now = datetime.now(UTC)
    old = now - timedelta(days=365 - 3, hours=-1)
    pair = issue(make_authority("test", old), ["127.0.0.1"], old)
    certificate, key = world.folder / "tls.crt", world.folder / "tls.key"
    certificate.write_text(pair.certificate)
    key.write_text(pair.key)
    world.ill.restart("--tls-cert-file", str(certificate), "--tls-key-file", str(key))
    world.healing.callback(world.ill.restart)


def stalled_process(world: World) -> None:
    world.ill.process.send(signal.SIGSTOP)
    world.healing.callback(world.ill.process.send, signal.SIGCONT)


def full_disk(world: World) -> None:
    space = os.statvfs(world.ill.data)
    ballast = world.ill.data / "ballast"
    left = space.f_blocks // 25
    ballast.write_bytes(bytes((space.f_bavail - left) * space.f_frsize))
    world.healing.callback(ballast.unlink)


def archive_unreachable(world: World) -> None:
    world.postgres.stop()
    world.healing.callback(world.postgres.start)


def restart_loop(world: World) -> None:
    for _ in range(3):
        world.ill.kill()
        world.ill.start()
    world.healing.callback(world.ill.restart)


def used_port(world: World) -> None:
    world.ill.stop()
    world.healing.callback(world.ill.start)
    holder = world.healing.enter_context(socket.socket())
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", world.ill.peer_port))
    holder.listen()
    process = world.ill.begin().process
    assert process.process.wait(60) == 2
    world.ill.kill()


def missed_secret(world: World) -> None:
    other = world.folder / "other"
    other.write_text("the secret of another cluster, which is long enough")
    world.ill.restart("--cluster-secret-file", str(other))
    world.healing.callback(world.ill.restart)


def overload(world: World) -> None:
    stream = f"{world.ill.url}/v1/contexts/talk/stream"
    request = urllib.request.Request(stream, headers={"Accept": "text/event-stream"})
    for _ in range(STREAMS_MAX):
        world.healing.enter_context(urllib.request.urlopen(request, timeout=30))
    for _ in range(60):
        with pytest.raises(urllib.error.HTTPError, match="503") as error:
            urllib.request.urlopen(request, timeout=30)
        error.value.close()
    world.healing.callback(world.ill.restart)


def lost_volume(world: World) -> None:
    world.ill.stop()
    world.ill.wipe()
    world.ill.start()


@pytest.mark.parametrize(
    ("begin", "title"),
    [
        (dead_node, "A node is unreachable"),
        (slow_disk, "A disk is slow"),
        (quorum_lost, "Shards have lost their quorum"),
        (certificate_near_its_end, "A certificate expires soon"),
        (stalled_process, "A node is stalled"),
        (full_disk, "A disk is full"),
        (archive_unreachable, "The archive is not healthy"),
        (restart_loop, "A node keeps restarting"),
        (used_port, "A node has failed"),
        (missed_secret, "A node has another secret"),
        (overload, "A node is overloaded"),
        (lost_volume, "A node has lost its data"),
    ],
)
def test_a_condition_has_a_name_an_alert_and_a_command(
    world: World, begin: Callable[[World], None], title: str
) -> None:
    page = (DOCS / "troubleshooting.md").read_text("utf-8")
    section = page.split(f"\n## {title}\n")[1].split("\n## ")[0]
    sentence = re.search(r"^> (.*)$", section, re.MULTILINE)
    command = re.search(r"```sh\n(.*?)```", section, re.DOTALL)
    assert sentence is not None and command is not None
    alerts = set(re.findall(r"`(ContextStore\w+)`", section)) - SYMPTOMS

    def is_alone() -> bool:
        # Some conditions begin with a restart of the node, which is unreachable for a moment.
        firing = world.prometheus.firing()
        return bool(firing) == bool(alerts) and firing <= alerts

    try:
        begin(world)
        world.wait_sentence(sentence[1])
        world.wait(is_alone, f"only {alerts}")
        first_line = f"{sentence[1]}\n".encode()
        world.wait(lambda: world.nodes[0].status().stdout.startswith(first_line), "the same line")
        run(command[1], world)
        # The command may have ended the condition.
        world.wait(lambda: world.prometheus.firing() <= alerts, f"no others than {alerts}")
    finally:
        world.healing.close()
    world.wait_well()


def run(command: str, world: World) -> None:
    """Run a command of the page, with the addresses and paths of this cluster."""
    if "--wait" in command:
        return  # after the node has been started again: see `World.wait_well`
    ill = world.ill
    ill.log.write_text("".join(ill.process.errors))
    for example, real in {
        "http://n2:4000": ill.url,
        "/var/lib/contextstore": str(ill.data),
        "/etc/contextstore": str(world.folder),
        "contextstore.log": str(ill.log),
    }.items():
        command = command.replace(example, real)
    done = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", command],
        capture_output=True,
        text=True,
        env=clean_environment(
            CONTEXTSTORE_URL=world.nodes[0].url,
            PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        ),
        check=False,
    )
    assert done.returncode == 0 and done.stdout, (command, done.stdout, done.stderr)
