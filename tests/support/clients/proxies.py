"""Runs real reverse proxies with the settings that the manual gives."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx

from support.machine.manual import ROOT, block_with
from support.machine.missing import skip_outside_ci
from support.machine.ports import free_port
from support.machine.waiting import wait_until

PROXIES = {"nginx": "nginx", "haproxy": "haproxy", "traefik": "toml"}
"""The language of each one's code block."""


@contextmanager
def running_proxy(name: str, node_url: str, folder: Path, more: str = "") -> Iterator[str]:
    """Yield the URL of a proxy for a node. `more` is added to its settings."""
    address, file = f"127.0.0.1:{free_port()}", folder / f"proxy.{PROXIES[name]}"
    text = block_with(":4000", "docs/operating/cluster.md", PROXIES[name]) + more
    text = text.replace("127.0.0.1:4000", node_url.removeprefix("http://"))
    text = text.replace("127.0.0.1:4400", address)
    if name == "traefik":
        command = [sys.executable, str(ROOT / "tools/programs.py"), name, name]
        command += [f"--entrypoints.web.address={address}", f"--providers.file.filename={file}"]
        command += ["--global.checknewversion=false"]
    elif not shutil.which(name):
        skip_outside_ci(f"{name} is not installed: apt-get install {name}")
    elif name == "nginx":
        kinds = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"
        text += "access_log off;" + "".join(f"{kind}_temp_path {kind};" for kind in kinds)
        text = f"daemon off; master_process off; pid pid; events {{}} http {{ {text} }}"
        command = [name, "-p", str(folder), "-e", "stderr", "-c", str(file)]
    else:
        command = [name, "-db", "-f", str(file)]
    file.write_text(text)

    def responds() -> bool:
        assert process.poll() is None, f"{name} has ended"
        with suppress(httpx.TransportError):
            return httpx.get(f"http://{address}/health/ready").is_success
        return False

    with subprocess.Popen(command) as process:
        try:
            wait_until(responds, name, 300, every_s=0.1)  # It may have to be installed.
            yield f"http://{address}"
        finally:
            process.kill()
