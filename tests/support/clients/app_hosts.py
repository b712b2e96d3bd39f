"""Serves the routes of tests/clients/app_hosts on each host, with the manual's code for it."""

import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from support.clients.typescript_client import CLIENT, INSTALLED, create_app, write_module
from support.machine.manual import blocks
from support.machine.ports import free_port
from support.machine.waiting import wait_until

PACKAGE = CLIENT.parents[1] / "tests/clients/app_hosts"
PAGE = "docs/clients/hosts.md"
HOSTS = "node", "bun", "deno", "workerd"

_PROGRAMS = {"bun": "@oven/*/bin/bun", "deno": "@deno/*/deno", "workerd": "@cloudflare/*/bin/*"}
"""Where npm puts each program, in a package for this machine."""

_WORKERD_CONFIG = """
using Workerd = import "/workerd/workerd.capnp";
const config :Workerd.Config = (
  services = [
    (name = "app", worker = (
      modules = [(name = "worker", esModule = embed "worker.mjs")],
      compatibilityDate = "2027-01-01",
      globalOutbound = "loopback",
      bindings = [
        (name = "CONTEXTSTORE_URL", fromEnvironment = "CONTEXTSTORE_URL"),
        (name = "MODEL_URL", fromEnvironment = "MODEL_URL"),
      ],
    )),
    (name = "loopback", network = (allow = ["local"])),
  ],
  sockets = [(name = "http", address = "127.0.0.1:%d", http = (), service = "app")],
);
"""


@contextmanager
def running_host(host: str, folder: Path, variables: dict[str, str]) -> Iterator[str]:
    """Yield the app's URL. Its output goes to the test's."""
    create_app(folder, [INSTALLED / name for name in ("ai", "@ai-sdk", "openai", "zod")])
    shutil.copy(PACKAGE / "routes.mjs", folder)
    port = free_port()
    quiet = {"DENO_NO_UPDATE_CHECK": "1", "DO_NOT_TRACK": "1", "DENO_DIR": str(folder / "cache")}
    environment = {**os.environ, **quiet, **variables, "PORT": str(port)}
    with subprocess.Popen(_prepare(host, folder, port), cwd=folder, env=environment) as process:
        try:
            wait_until(lambda: process.poll() is not None or _is_listening(port), host, 60, 0.02)
            assert process.poll() is None, f"{host} has not started"
            yield f"http://127.0.0.1:{port}"
        finally:
            process.kill()


def _prepare(host: str, folder: Path, port: int) -> list[str]:
    """Write the host's files. Returns its command."""
    if host == "node":
        return ["node", str(shutil.copy(PACKAGE / "node.mjs", folder))]
    program = str(min((PACKAGE / "node_modules").glob(_PROGRAMS[host])))
    if host == "workerd":
        _bundle_worker(folder)
        (folder / "config.capnp").write_text(_WORKERD_CONFIG % port)
        return [program, "serve", "--verbose", "config.capnp"]
    (code,) = blocks(PAGE, "ts", "Bun and Deno")
    if host == "bun":  # It would listen on all addresses, and has no flag against that.
        code = code.replace("{ fetch:", '{ hostname: "127.0.0.1", fetch:')
    (folder / "server.ts").write_text(code)
    if host == "bun":
        return [program, "server.ts"]
    address = "--host=127.0.0.1", f"--port={port}"
    return [program, "serve", "--allow-net", "--allow-env", *address, "server.ts"]


def _bundle_worker(folder: Path) -> None:
    """Make one module of the app, as Cloudflare's wrangler does."""
    (code,) = blocks(PAGE, "ts", "Cloudflare Workers")
    write_module(folder / "entry.mjs", code)
    command = [str(INSTALLED / ".bin/esbuild"), "entry.mjs", "--outfile=worker.mjs", "--bundle"]
    command += ["--format=esm", "--conditions=workerd,worker,browser", "--external:cloudflare:*"]
    subprocess.run([*command, "--log-level=error"], cwd=folder, check=True)


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
