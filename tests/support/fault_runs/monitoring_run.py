"""Two real clusters in a real Prometheus: what the first screen shows, and which alerts fire.

The first cluster has three nodes, and the configuration, alerts and dashboard of the documentation.
The second is one node with the labels of a pod, and the operator's rules and dashboard.
"""

import json
import urllib.request
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from context_operator.resources import dashboard, monitors
from context_operator.resources.spec import parse_cluster
from support.api.cluster_calls import call
from support.machine.waiting import wait_until
from support.monitoring.grafana import GREY, PLAIN, Dashboard, Tile
from support.monitoring.prometheus import SYMPTOMS, Prometheus, prometheus
from support.nodes.processes import SMALL, plain_cluster, run_command, running_node

CONTEXTS, MESSAGES_EACH, BUDGET = 20, 30, 200
JOB, POD_JOB = "contextstore", "apps/demo"
DEADLINE_S = 420.0
"""Longer than the slowest alert here, with the intervals of scrapes and of rules."""

FORMATS = {
    "short": "{:,.0f}",
    "reqps": "{:.2f}/s",
    "percentunit": "{:.1%}",
    "s": "{:.3f} s",
    "dtdurations": "{:,.0f} s",
    "bytes": "{:,.0f} B",
}

Wanted = Mapping[str, tuple[float | str | None, str | None]]
"""By tile: its value or the name of that, and its colour. None stands for any."""

DOWN: Wanted = {"Health": ("Down", "red"), "Nodes": (0, "red")}
"""With all nodes dead. The other tiles have no value."""

WITHOUT_DATA = {
    "Latency": "No requests",
    "Billed tokens": "No usage is reported",
    "Storage by key": "No keys with limits",
    "Backlog": "No archive",
    "Calls of the model": "No gateway reports this",
}
"""What graphs of an unused cluster say, instead of drawing a zero."""


@dataclass(frozen=True, slots=True)
class Screen:
    """Waits for states of a dashboard, and prints them with `say`."""

    shown: Dashboard
    say: Callable[[str], None]

    def expect(self, title: str, wanted: Wanted, alerts: set[str]) -> dict[str, Tile]:
        """Wait until the tiles are as wanted, and exactly these alerts of all clusters fire."""
        tiles: dict[str, Tile] = {}
        firing: set[str] = set()

        def is_there() -> bool:
            nonlocal tiles, firing
            tiles, firing = self.shown.tiles(), _firing(self.shown.source)
            return firing == alerts and all(_fits(tiles[name], *wanted[name]) for name in wanted)

        try:
            wait_until(is_there, f"{title}: {wanted}, and {alerts}", DEADLINE_S, every_s=1)
        finally:
            self.say(f"\n{title}")
            for name, tile in tiles.items():
                colour = "grey" if tile.colour == GREY else tile.colour
                unit = self.shown.panel(name)["fieldConfig"]["defaults"]["unit"]
                text = tile.name or FORMATS[unit].format(tile.value)
                self.say(f"  {name:<28}{text:>16}  {colour}")
            self.say(f"  Alerts: {', '.join(sorted(firing)) or 'none'}")
        return tiles

    def expect_down(self, title: str, alerts: set[str]) -> None:
        unknown = dict.fromkeys(self.shown.tiles(), ("Unknown", GREY))
        unknown.pop("Stalled", None)  # It comes from the operator, not from the nodes.
        self.expect(title, {**unknown, **DOWN}, alerts)

    def expect_no_empty_panel(self) -> None:
        try:
            wait_until(lambda: not self.shown.empty_panels(), "all panels", DEADLINE_S, every_s=1)
        finally:
            self.say(f"  Empty panels: {', '.join(self.shown.empty_panels()) or 'none'}")


def run(folder: Path, say: Callable[[str], None] = print) -> None:
    """Raises `AssertionError` for a state that does not come."""
    with ExitStack() as stack:
        nodes = stack.enter_context(plain_cluster(folder))
        pod = stack.enter_context(running_node(folder / "pod", *SMALL))
        pods, ports = folder / "pods.json", [node.port for node in nodes]
        labels = {"namespace": "apps", "pod": "demo-0", "instance": "demo-0"}
        pods.write_text(json.dumps([{"targets": [pod.url.split("//")[1]], "labels": labels}]))
        job, groups, board = _of_the_operator(pods)
        source = stack.enter_context(
            prometheus(folder / "prometheus", ports, jobs=[job], groups=groups)
        )
        first = Screen(Dashboard.of_job(source, JOB), say)
        second = Screen(Dashboard(board, source, {}), say)
        well: Wanted = {
            "Health": ("Healthy", PLAIN),
            "Nodes": ("3 of 3", None),
            "Under-replicated": (0, PLAIN),
        }
        unused: Wanted = {
            "Latency p99": ("No requests", PLAIN),
            "Last backup": ("Never", "orange"),
            "Backups": ("Never", "orange"),
            "Contexts": (0, None),
            "CPU": (None, None),
            "Gateway": ("Not configured", PLAIN),
        }
        first.expect("New and unused", {**well, **unused}, set())
        first.expect_no_empty_panel()
        for title, text in WITHOUT_DATA.items():
            assert first.shown.value(title) == second.shown.value(title) == text

        url = nodes[0].url
        contents = _fill(url)
        stack.enter_context(_open_stream(url))
        _open_stream(url).close()
        backup = run_command("backup", "create", str(folder / "backups"), "--url", url)
        assert backup.returncode == 0, backup.stderr
        contents = {**contents, "Last backup": (None, PLAIN), "Backups": ("On time", PLAIN)}
        used: Wanted = {
            **contents,
            "Errors": (0, PLAIN),
            "Latency p99": (None, None),
            "Data size": (None, None),
        }
        first.expect("Healthy, with an open stream", {**well, **used}, set())
        first.expect_no_empty_panel()
        # Their durations do not count as latency.
        long = 'route=~".*/(stream|compactions|backup)"'
        assert source.query(f"contextstore_http_requests_total{{{long}}}")
        assert not source.query(f"contextstore_http_request_duration_seconds_count{{{long}}}")
        second.expect("The second cluster", {**well, **unused, "Nodes": ("1 of 1", None)}, set())
        second.expect_no_empty_panel()

        nodes[1].kill()
        pod.process.kill()
        pods.write_text("[]")
        degraded: Wanted = {
            "Health": ("Degraded", "orange"),
            "Nodes": ("2 of 3", None),
            "Under-replicated": (4, "orange"),
        }
        pod_down = {f"Down of {POD_JOB}", "Down of demo in apps"}
        alerts = {f"NodeUnreachable of {JOB}", *pod_down}
        first.expect("One node dead", {**degraded, **contents}, alerts)
        second.expect_down("The second cluster is dead, and its target has vanished", alerts)

        for node in nodes:
            node.kill()
        first.expect_down("All nodes dead", {f"Down of {JOB}", *pod_down})

        for node in nodes:
            node.begin()
        first.expect("All nodes have replayed their logs", {**well, **contents}, pod_down)


def _of_the_operator(pods: Path) -> tuple[dict[str, Any], list[dict[str, Any]], dict[str, Any]]:
    """A scrape job like that of the PodMonitor, the groups of rules, and the dashboard."""
    metadata = {"name": "demo", "namespace": "apps", "uid": "u"}
    cluster = parse_cluster({"metadata": metadata, "spec": {"replicas": 1}})
    (endpoint,) = monitors.pod_monitor(cluster)["spec"]["podMetricsEndpoints"]
    job = {
        "job_name": POD_JOB,
        "scrape_interval": endpoint["interval"],
        "file_sd_configs": [{"files": [str(pods)], "refresh_interval": "1s"}],
    }
    (text,) = dashboard.config_map(cluster)["data"].values()
    return job, monitors.rules(cluster)["spec"]["groups"], json.loads(text)


def _fill(url: str) -> Wanted:
    """Write compacted contexts, one that is over its budget, and one that is purged. Returns the
    tiles that they should give, by what the API says of them."""
    message = {"role": "user", "content": "Ten words are enough to fill a small window soon."}
    system = {"role": "system", "content": "Follow the rules. " * 10}
    saved = 0
    for name in [f"c{number}" for number in range(CONTEXTS - 1)] + ["over", "purged"]:
        context = f"{url}/v1/contexts/{name}"
        assert call(context, "PUT", {"token_budget": BUDGET})[0] < 300
        first = {**system, "token_count": 2 * BUDGET} if name == "over" else system
        body = {"messages": [first, *[message] * (MESSAGES_EACH - 1)]}
        status, appended = call(f"{context}/messages", "POST", body)
        assert status < 300, appended
        if name != "purged":
            saved += appended["token_estimate"] - call(f"{context}/context")[1]["used_tokens"]
    assert call(f"{url}/v1/contexts/purged?purge=true", "DELETE")[0] < 300
    assert saved > 0
    return {
        "Contexts": (CONTEXTS, None),
        "Messages": (CONTEXTS * MESSAGES_EACH, None),
        "Saved tokens": (saved, None),
        "Over budget": (1, "orange"),
    }


def _open_stream(url: str) -> Any:
    headers = {"Accept": "text/event-stream"}
    request = urllib.request.Request(f"{url}/v1/contexts/c0/stream", headers=headers)
    return urllib.request.urlopen(request, timeout=30)


def _firing(source: Prometheus) -> set[str]:
    """Without alerts that depend on the machine of the test."""
    ignored = SYMPTOMS | {"ContextStoreDiskLow"}
    return {
        f"{labels['alertname'].removeprefix('ContextStore')} of "
        + (
            f"{labels['context_cluster']} in {labels['namespace']}"
            if "context_cluster" in labels
            else labels["job"]
        )
        for labels in source.alerts()
        if labels["alertname"] not in ignored
    }


def _fits(tile: Tile, value: float | str | None, colour: str | None) -> bool:
    is_shown = tile.name is None if value is None else value in (tile.value, tile.name)
    return is_shown and colour in (None, tile.colour)
