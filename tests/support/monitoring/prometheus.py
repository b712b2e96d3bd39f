"""Runs a real Prometheus with the files of the documentation, and asks it."""

import json
import re
import shutil
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

from support.machine.missing import skip_outside_ci
from support.machine.ports import free_port
from support.machine.waiting import wait_until

DOCS = Path(__file__).resolve().parents[3] / "docs/operating"
ALERTS = DOCS / "prometheus/alerts.yml"
INTERVAL_S = 1
AFTER_S = 4
"""Time for which every alert waits here: longer than an election."""

SYMPTOMS = {"ContextStoreRequestsFailing", "ContextStoreRequestsSlow"}
"""Alerts that a busy machine may cause, and that outlast their cause by minutes."""


def program(name: str) -> str:
    """The path of `prometheus` or `promtool`. Skips the test without it."""
    found = shutil.which(name)
    if found is None:
        skip_outside_ci(f"{name} is not installed: apt-get install prometheus")
    return found


def rules() -> list[dict[str, Any]]:
    """The alerts of the documentation."""
    found: list[dict[str, Any]] = yaml.safe_load(ALERTS.read_text("utf-8"))["groups"][0]["rules"]
    return [rule for rule in found if "alert" in rule]


@dataclass(frozen=True, slots=True)
class Prometheus:
    """A running server."""

    url: str

    def ask(self, path: str, **parameters: str) -> Any:
        """The `data` of a response of the HTTP API."""
        query = urllib.parse.urlencode(parameters)
        with urllib.request.urlopen(f"{self.url}/api/v1/{path}?{query}", timeout=30) as response:
            return json.load(response)["data"]

    def query(self, expression: str) -> list[dict[str, Any]]:
        """The series that an expression has now."""
        found: list[dict[str, Any]] = self.ask("query", query=expression)["result"]
        return found

    def alerts(self) -> list[dict[str, str]]:
        """The labels of the alerts that fire now."""
        return [one["labels"] for one in self.ask("alerts")["alerts"] if one["state"] == "firing"]

    def firing(self) -> set[str]:
        """The names of the alerts that fire now, except `SYMPTOMS`."""
        return {labels["alertname"] for labels in self.alerts()} - SYMPTOMS


def documented_config() -> dict[str, Any]:
    """The `prometheus.yml` of the page "Monitoring"."""
    found = re.search(r"```yaml\n(.*?)```", (DOCS / "monitoring.md").read_text("utf-8"), re.DOTALL)
    assert found is not None
    config: dict[str, Any] = yaml.safe_load(found[1])
    return config


def with_short_rates(text: str) -> str:
    """Rules or a dashboard whose rates forget a fault within seconds."""
    return text.replace("[5m]", "[3s]")


@contextmanager
def prometheus(
    folder: Path,
    ports: Sequence[int],
    *,
    jobs: Sequence[dict[str, Any]] = (),
    groups: Sequence[dict[str, Any]] = (),
    is_quick: bool = False,
) -> Iterator[Prometheus]:
    """Run Prometheus with the documented configuration for nodes on these ports, and with further
    scrape `jobs` and `groups` of rules. The intervals and the alerts' times are shortened.
    `is_quick` shortens them further, and also the range of rates: for a single node."""
    interval, after_s = ("500ms", 1) if is_quick else (f"{INTERVAL_S}s", AFTER_S)
    path = program("prometheus")
    folder.mkdir()
    config = documented_config()
    config["scrape_configs"][0]["static_configs"][0]["targets"] = [
        f"127.0.0.1:{one}" for one in ports
    ]
    config["scrape_configs"] += [dict(job) for job in jobs]
    config["global"] = {"evaluation_interval": interval}
    for job in config["scrape_configs"]:
        job["scrape_interval"] = interval
    (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    documented = yaml.safe_load(ALERTS.read_text("utf-8"))["groups"]
    text = yaml.safe_dump({"groups": [*documented, *groups]})
    text = re.sub(r"^( +for): \d+m$", rf"\1: {after_s}s", text, flags=re.MULTILINE)
    (folder / "alerts.yml").write_text(with_short_rates(text) if is_quick else text)
    server = Prometheus(f"http://127.0.0.1:{free_port()}")
    with open(folder / "log", "w") as log:
        process = subprocess.Popen(
            [
                path,
                f"--config.file={folder / 'prometheus.yml'}",
                f"--storage.tsdb.path={folder / 'data'}",
                f"--web.listen-address={server.url.removeprefix('http://')}",
                "--log.level=warn",
            ],
            stdout=log,
            stderr=log,
        )
    try:
        wait_until(lambda: is_ready(server, process), "Prometheus to be ready")
        yield server
    finally:
        process.terminate()
        process.wait(30)


def is_ready(server: Prometheus, process: subprocess.Popen[bytes]) -> bool:
    assert process.poll() is None, "Prometheus ended; see its log"
    try:
        with urllib.request.urlopen(f"{server.url}/-/ready", timeout=5) as response:
            return bool(response.status == 200)
    except urllib.error.HTTPError as error:
        error.close()
        return False
    except OSError:
        return False
