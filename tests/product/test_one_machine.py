"""The code blocks of the page One machine, under a real systemd and with Podman as the engine."""

import fcntl
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path

import pytest

from context_node import __version__
from support.api.cluster_calls import call
from support.archive.archive_calls import wait_for_tables
from support.archive.postgres import postgres_server
from support.gateway.model_server import KEY, running_model
from support.machine.manual import blocks
from support.machine.missing import skip_outside_ci
from support.machine.project_tools import tool
from support.machine.systemd import Machine, booted
from support.machine.waiting import wait_until
from support.nodes.processes import clean_environment, running_node

pytestmark = [
    pytest.mark.slow,
    pytest.mark.full,
    pytest.mark.timeout(2400),
    pytest.mark.skipif(os.geteuid() != 0, reason="systemd and Podman need root"),
]

ROOT = Path(__file__).resolve().parents[2]
CARGO = ROOT / os.environ.get("CARGO_TARGET_DIR", "build/cargo")
PAGE = "docs/operating/cluster.md"
DOCKER, COMPOSE, COMPOSE_RESTORE, SYSTEMD, SYSTEMD_RESTORE = blocks(PAGE, "sh", "One machine")
CONTEXTS, GATEWAY = "http://127.0.0.1:4000/v1/contexts", "http://127.0.0.1:4080"
MESSAGE = {"message": {"role": "user", "content": "Hello"}}
IMAGE = f"contextstore:{__version__}"
DEADLINE_S = 300

DOCKER_AS_PODMAN = """#!/bin/sh
case $1 in
  build) podman image exists "$5" ;; # The fixture `image` has built it.
  compose) shift; DOCKER_HOST=unix:///run/podman/podman.sock exec docker-compose "$@" ;;
  *) exec podman "$@" ;;
esac
"""
# The host may give the machine no cgroup controllers, and no right to raise limits.
PODMAN_SETTINGS = """
[containers]
cgroups = "disabled"
pids_limit = 0
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[engine]
cgroup_manager = "cgroupfs"
runtime = "crun"
service_timeout = 0
[network]
network_backend = "netavark"
"""


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if not all(map(shutil.which, ("systemctl", "podman", "buildah", "mmdebstrap"))):
        skip_outside_ci("systemd or Podman is missing: `.ci/run install` installs them")
    tool("programs").provide("rust", "compose")
    tool("dist").copy_source(folder := tmp_path_factory.mktemp("clone"))
    for file in folder.glob("node/native/**/*"):
        shutil.copystat(ROOT / file.relative_to(folder), file)
    (folder / "cargo").mkdir()
    if (lock := CARGO / "release/.cargo-lock").exists():
        subprocess.run(["flock", lock, "cp", "-a", lock.parent, folder / "cargo"], check=True)
    return folder


@pytest.fixture
def machine(clone: Path) -> Iterator[Machine]:
    """Its clone has the path, the file times and a copy of the Cargo cache of this one, so that
    `make wheel` has little to compile."""
    (programs := ROOT / "build/programs").mkdir(parents=True, exist_ok=True)
    with booted(ROOT, {clone: ROOT, programs: programs, clone / "cargo": CARGO}) as machine:
        # The units cannot use a Python in a home folder.
        machine.shell(f"cp -a {python_folder().parent} /opt/our-python")
        # Not a link, because this Python finds its library by the folder that it was called in.
        machine.path("/run/bin/python3").write_text(
            '#!/bin/sh\nexec /opt/our-python/bin/python3 "$@"'
        )
        machine.path("/run/bin/python3").chmod(0o755)
        yield machine
        print(machine.shell("journalctl --lines=100"))  # pytest shows it after a failure.


@pytest.fixture
def image(machine: Machine, clone: Path) -> None:
    """Gives the machine `docker` and the image. That is built on a stand-in, as in the
    end-to-end tests, so that no registry is needed."""
    if not (archive := clone / "image.tar").exists():
        machine.shell("ls build/wheel/*.whl || make wheel", online=True)
        build_image(clone, archive)
    machine.path("/etc/containers/containers.conf").write_text(PODMAN_SETTINGS)
    machine.path("/run/bin/docker").write_text(DOCKER_AS_PODMAN)
    machine.shell(f"""
        chmod +x /run/bin/docker
        podman load --input image.tar
        podman tag contextstore:one-machine docker.io/library/{IMAGE}
        systemctl start podman.socket
    """)


def python_folder() -> Path:
    return tool("programs").install("oldest-python")


def build_image(clone: Path, archive: Path) -> None:
    text, debian = (ROOT / "Dockerfile").read_text(), "python:3.14-slim-bookworm"
    for name, value in (("BASE", debian), ("BUILDER", debian), ("WHEEL", "given")):
        text = re.sub(rf"(?m)^ARG {name}=.*$", f"ARG {name}={value}", text)
    (clone / "Dockerfile").write_text(text)
    work = Path(os.environ.get("LOCALKUBE_WORK") or Path.home() / ".cache/localkube")
    work.mkdir(parents=True, exist_ok=True)
    localkube = [sys.executable, str(ROOT / "e2e/localkube/localkube.py"), f"--work={work}"]
    with (work / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # The end-to-end tests use the same storage.
        subprocess.run([*localkube, "base-image", python_folder().parent], check=True)
        build = [*localkube, "build-image", "--tag=contextstore:one-machine", str(clone)]
        shutil.move(subprocess.check_output(build, text=True).splitlines()[-1], archive)


def status(url: str, method: str = "GET", body: object = None, key: str = "") -> int:
    """The status of a response, or 0 if there is none."""
    with suppress(OSError, HTTPException):
        return call(url, method, body, key=key)[0]
    return 0


def wait_for(url: str, key: str = "") -> None:
    wait_until(lambda: status(url, key=key) == 200, url, DEADLINE_S, 0.1)


def append(chat: str, key: str) -> int:
    return status(f"{CONTEXTS}/{chat}/messages?create=true", "POST", MESSAGE, key)


def purge(chat: str, key: str) -> None:
    assert status(f"{CONTEXTS}/{chat}?purge=true", "DELETE", key=key) in (200, 204)


def chats(key: str) -> set[str]:
    wait_for(CONTEXTS, key)
    return {each["id"] for each in call(f"{CONTEXTS}?prefix=chat-", key=key)[1]["contexts"]}


def ask_the_gateway(key: str) -> None:
    wait_for(f"{GATEWAY}/health/dependencies")
    url, body = f"{GATEWAY}/v1/responses", {"model": "chat", "input": "Hello"}
    assert [status(url, "POST", body, each) for each in ("", key)] == [401, 200]


def restore_while_an_app_writes(machine: Machine, script: str, key: str) -> None:
    statuses = set()

    def write() -> bool:
        statuses.add(append("busy", key))
        return restore.done()

    with ThreadPoolExecutor() as pool:
        restore = pool.submit(machine.shell, script)
        wait_until(write, "the restore", 3 * DEADLINE_S, 0.05)
    restore.result()
    assert 401 in statuses


def test_the_units_serve_back_up_and_restore_without_purged_chats(machine: Machine) -> None:
    key = machine.shell(SYSTEMD, online=True).split()[-1]

    locked = (ROOT / "requirements/node.lock").read_text().split()
    installed = machine.shell("/opt/contextstore/bin/pip freeze | grep ==")
    assert set(installed.lower().replace("_", "-").split()) <= set(locked)
    machine.shell("/opt/contextstore/bin/pip check; test ! -e .venv/bin/pytest")
    verified = machine.shell("systemd-analyze verify /etc/systemd/system/contextstore* 2>&1")
    assert "contextstore" not in verified
    # The test starts the timers' services itself, so that the time of day does not matter.
    machine.shell(f"""
        systemctl is-active contextstore-erasures.timer
        systemctl stop contextstore-backup.timer contextstore-backup contextstore-erasures
        echo UPSTREAM_API_KEY={KEY} >> /etc/contextstore-gateway.env
        echo CONTEXTSTORE_DRAIN_S=0 >> /etc/contextstore.env
        systemctl restart contextstore-gateway
        systemctl stop contextstore
        systemctl start --no-block contextstore
        systemctl reload contextstore
    """)
    with machine.network(), running_model(address=("127.0.0.1", 8080)):
        ask_the_gateway(key)
        assert [append(f"chat-{number}", key) for number in (1, 2, 3)] == [201] * 3
        machine.shell("systemctl start contextstore-backup")
        assert append("chat-after-the-backup", key) == 201
        machine.shell(f"! {SYSTEMD_RESTORE.strip()} no-such-backup")
        assert len(chats(key)) == 4

        purge("chat-1", key)
        restore_while_an_app_writes(machine, SYSTEMD_RESTORE, key)
        assert chats(key) == {"chat-2", "chat-3"}
        assert not machine.shell("find /var/lib/contextstore-backups/ -user root")

        purge("chat-2", key)
        machine.shell("""
            systemctl start contextstore-erasures
            systemctl stop contextstore
            rm -r /var/lib/private/contextstore
        """)
        restore_while_an_app_writes(machine, SYSTEMD_RESTORE, key)
        assert chats(key) == {"chat-3"}
        machine.shell("systemctl start contextstore-backup")
        ask_the_gateway(key)


@pytest.mark.usefixtures("image")
def test_the_image_needs_only_a_key_and_keeps_its_data_in_the_volume(machine: Machine) -> None:
    assert "set CONTEXTSTORE_API_KEYS" in machine.shell(f"! docker run --rm {IMAGE} 2>&1")
    start = DOCKER + "echo $CONTEXTSTORE_API_KEY"
    with machine.network():
        key = machine.shell(start).split()[-1]
        wait_for(CONTEXTS, key)
        assert [append("chat-1", each) for each in ("", key)] == [401, 201]

        machine.shell("docker rm --force --time=0 contextstore")

        assert chats(machine.shell(start).split()[-1]) == {"chat-1"}


@pytest.mark.usefixtures("image")
def test_compose_serves_backs_up_and_restores_without_purged_chats(machine: Machine) -> None:
    def wait_for_log(service: str, words: str) -> None:
        read = f"docker logs contextstore-{service}-1"
        wait_until(lambda: words in machine.shell(read), words, DEADLINE_S, 0.5)

    # Podman 4.3 does not know `host-gateway`, and has its own name for the host.
    prepare = f"export UPSTREAM=http://host.containers.internal:8080 UPSTREAM_API_KEY={KEY}\n"
    with machine.network(), running_model(address=("0.0.0.0", 8080)):
        key = machine.shell(prepare + COMPOSE + ". ./.env; echo $APP_KEY").split()[-1]
        prepare += "cd examples/one-machine\n"
        ask_the_gateway(key)
        assert [append(f"chat-{number}", key) for number in (1, 2)] == [201] * 2
        wait_for_log("erasures", "Saved 0 new")
        wait_for_log("backups", "Backups that stay: 1")
        machine.shell(prepare + "docker compose restart backups")
        wait_for_log("backups", "Backups that stay: 2")
        for service in ("gateway", "backups", "erasures"):
            machine.shell(f"podman healthcheck run contextstore-{service}-1")
        machine.shell(f"{prepare}export BACKUP_DESTINATION=/tmp\n! ({COMPOSE_RESTORE})")
        assert len(chats(key)) == 2, "without a backup, nothing is deleted"

        purge("chat-1", key)
        restore_while_an_app_writes(machine, prepare + COMPOSE_RESTORE, key)

        assert chats(key) == {"chat-2"}
        wait_for_log("backups", "Backups that stay")  # Its container is new, and so is its log.
        ask_the_gateway(key)


def test_the_archive_profile_connects_the_node_to_postgres(tmp_path: Path) -> None:
    """As plain processes, because the image of Postgres needs a registry."""
    tool("programs").provide("compose")
    keys = {f"{name.upper()}_KEY": f"cs_{name}_{'0' * 48}" for name in ("app", "admin")}
    given = clean_environment(
        **keys, UPSTREAM="http://model", COMPOSE_PROFILES="archive", POSTGRES_PASSWORD="secret"
    )
    read, folder = ["docker-compose", "config", "--format=json"], ROOT / "examples/one-machine"
    services = json.loads(subprocess.check_output(read, cwd=folder, env=given))["services"]
    variables, name = services["node"]["environment"], "CONTEXTSTORE_ARCHIVE_POSTGRES"
    assert services["postgres"]["environment"] == {"POSTGRES_PASSWORD": "secret", "PGDATA": "/data"}
    assert services["postgres"]["volumes"][0]["target"] == "/data"
    assert services["postgres"]["image"] == "postgres:17", "an earlier .env keeps its version"
    assert variables[name] == "postgresql://postgres:secret@postgres:5432/postgres"

    with postgres_server() as server, running_node(tmp_path, **variables | {name: server.dsn}):
        wait_for_tables(server.dsn)
