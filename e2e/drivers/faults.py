"""Faults of the machines of a local Kubernetes cluster."""

import os
import re
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Protocol

from drivers.kubernetes_cli import Unavailable, run


class Faults(Protocol):
    """Machines have the names of Kubernetes nodes. `cut_power` ends all processes at once, `boot`
    starts the machine with its old disk. `cut_network` leaves the processes running."""

    def cut_power(self, node: str) -> None: ...
    def boot(self, node: str) -> None: ...
    def cut_network(self, node: str) -> None: ...
    def heal_network(self, node: str) -> None: ...
    def hold_api_server(self, seconds: float) -> None:
        """Stop the API server's responses for this time."""
        ...

    def another_machine(self) -> AbstractContextManager[None]:
        """Add a machine for the time of the block. Raises `Unavailable` if that is impossible."""
        ...


class LocalkubeFaults:
    """The machines of e2e/localkube, through its command line."""

    def __init__(self, localkube: Callable[..., str]) -> None:
        self._localkube = localkube

    def cut_power(self, node: str) -> None:
        self._localkube("node-kill", node)

    def boot(self, node: str) -> None:
        self._localkube("node-start", node)

    def cut_network(self, node: str) -> None:
        self._localkube("partition", node)

    def heal_network(self, node: str) -> None:
        self._localkube("heal", node)

    @contextmanager
    def another_machine(self) -> Iterator[None]:
        self._localkube("node-add")
        try:
            yield
        finally:
            self._localkube("node-remove")

    def hold_api_server(self, seconds: float) -> None:
        # The command exits with 1 if a machine is down.
        found = re.search(
            r"kube-apiserver\s+up\s+pid (\d+)",
            self._localkube("status", check=False),
        )
        assert found is not None, "the API server does not run"
        pid = int(found[1])
        starter = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
        os.kill(pid, signal.SIGSTOP)
        try:
            time.sleep(seconds)
        finally:
            os.kill(pid, signal.SIGCONT)
            # `nsenter` stops with its child. Stopped, it would keep the machine from ending.
            os.kill(starter, signal.SIGCONT)


class KindFaults:
    """The machines of kind, which are containers. Their network interface is switched off, so that
    they keep their addresses."""

    def __init__(self, control_plane: str) -> None:
        self._control_plane = control_plane

    def cut_power(self, node: str) -> None:
        run("docker", "kill", node)

    def boot(self, node: str) -> None:
        run("docker", "start", node)

    def cut_network(self, node: str) -> None:
        run("docker", "exec", node, "ip", "link", "set", "eth0", "down")

    def heal_network(self, node: str) -> None:
        # Switching the interface off removed the default route.
        gateway = run(
            "docker",
            "inspect",
            "--format",
            "{{range .NetworkSettings.Networks}}{{.Gateway}}{{end}}",
            node,
        ).strip()
        run("docker", "exec", node, "ip", "link", "set", "eth0", "up")
        run("docker", "exec", node, "ip", "route", "replace", "default", "via", gateway)

    def hold_api_server(self, seconds: float) -> None:
        with self._stopped("kube-apiserver"):
            time.sleep(seconds)

    def another_machine(self) -> AbstractContextManager[None]:
        raise Unavailable("kind cannot add a machine later: set E2E_MACHINES=4 to start with four")

    @contextmanager
    def _stopped(self, process: str) -> Iterator[None]:
        run("docker", "exec", self._control_plane, "pkill", "-STOP", process)
        try:
            yield
        finally:
            run("docker", "exec", self._control_plane, "pkill", "-CONT", process)
