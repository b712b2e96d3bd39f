"""The dashboard uses existing metrics, fits Grafana's grid, and is separate for each cluster.
Monitors take the user's labels."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from context_node.http.app import all_routes
from context_operator.resources import alerts, dashboard, monitors
from context_operator.resources.schedules import backup_age_s_max
from context_operator.resources.spec import parse_cluster
from support.machine.project_tools import TOOLS, tool
from support.monitoring.grafana import GREY, PLAIN, all_panels, rate_interval_s, show
from support.monitoring.prometheus import documented_config

ROOT = Path(__file__).resolve().parents[2]
SHOWN = json.loads((ROOT / "helm/contextstore/dashboards/overview.json").read_text("utf-8"))
TILES = {panel["title"]: panel for panel in all_panels(SHOWN) if panel["type"] == "stat"}
HOUR = 3600


def cluster(name: str = "demo", namespace: str = "apps", **spec: Any) -> Any:
    metadata = {"name": name, "namespace": namespace, "uid": "u"}
    return parse_cluster({"metadata": metadata, "spec": spec})


def known_metrics() -> set[str]:
    return {metric.name for metric in tool("metrics_docs").declared_metrics()}


def queries(shown: dict[str, Any]) -> list[str]:
    return [target["expr"] for panel in all_panels(shown) for target in panel["targets"]]


def test_every_query_and_alert_uses_an_existing_metric() -> None:
    own = cluster(gateway={"upstream": "http://model"})
    rules = [rule["expr"] for rule in monitors.rules(own)["spec"]["groups"][0]["rules"]]
    asked = {
        name
        for text in (*queries(SHOWN), *rules)
        for name in re.findall(r"contextstore_[a-z_]+", text)
    }
    assert asked
    assert {name.removesuffix("_bucket") for name in asked} <= known_metrics()


def test_the_alert_on_errors_covers_every_route_of_apps() -> None:
    pattern = "|".join(routes.split('"')[1] for routes in (alerts.API, alerts.LIVE))
    paths = {route.path for route in all_routes() if route.is_for_apps}
    assert {"/v1/live", "/v1/takeovers", "/v1/contexts/{id}/ui/events"} <= paths
    assert [path for path in paths if not re.fullmatch(pattern, path)] == []


def test_only_failing_chats_wake_a_person() -> None:
    rules = alerts.rules("", alerts.Target("a", "demo", 3, 600, {}, (*alerts.STATUS_ALERTS,), True))
    critical = {rule["alert"] for rule in rules[1:] if rule["labels"]["severity"] == "critical"}
    page = (ROOT / "docs/operating/monitoring.md").read_text("utf-8")
    table = [line for line in page.splitlines() if line.startswith("| [`ContextStore")]
    assert critical == set(re.findall(r"ContextStore\w+", "".join(table)))


def test_every_alert_that_the_runbook_names_exists() -> None:
    rules = alerts.rules("", alerts.Target("a", "demo", 3, 600, {}, (*alerts.STATUS_ALERTS,), True))
    page = (ROOT / "docs/operating/troubleshooting.md").read_text("utf-8")
    assert set(re.findall(r"ContextStore\w+", page)) == {rule["alert"] for rule in rules[1:]}


def test_panels_fit_the_grid_without_overlaps_and_the_details_are_folded() -> None:
    rows = [panel for panel in SHOWN["panels"] if panel["type"] == "row"]
    assert all(row["collapsed"] for row in rows) and rows[0]["gridPos"]["y"] <= 20
    taken: set[tuple[int, int]] = set()
    for panel in (*rows, *all_panels(SHOWN)):
        at = panel["gridPos"]
        assert at["x"] + at["w"] <= 24
        cells = {
            (x, y)
            for x in range(at["x"], at["x"] + at["w"])
            for y in range(at["y"], at["y"] + at["h"])
        }
        assert not cells & taken, panel["title"]
        taken |= cells
    numbers = [panel["id"] for panel in (*rows, *all_panels(SHOWN))]
    assert len(set(numbers)) == len(numbers)


@pytest.mark.filterwarnings("ignore:Prefer using dashboardv2")  # older Grafanas cannot read that
def test_the_files_for_prometheus_and_grafana_are_up_to_date(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.syspath_prepend(TOOLS)
    for path, content in tool("monitoring_files").files().items():
        assert (ROOT / path).read_text("utf-8") == content, f"{path}: run `make generate`"


def test_what_is_bad_is_red_and_what_is_unknown_is_grey() -> None:
    def colours(title: str, *values: float) -> list[str]:
        return [show(TILES[title], value).colour for value in values]

    assert colours("Health", *range(7)) == [PLAIN, "orange", *["red"] * 5]
    assert colours("Disk", 0.5, 0.8, 0.9) == [PLAIN, "orange", "red"]
    assert colours("Backups", -1, 0, 1) == ["orange", PLAIN, "red"]
    assert {show(panel, None).colour for panel in TILES.values()} == {GREY}
    assert all(panel["targets"][0]["instant"] for panel in TILES.values())


def test_the_dashboard_opens_with_one_row_of_tiles() -> None:
    assert {one["gridPos"]["y"] for one in SHOWN["panels"] if one["type"] == "stat"} == {0}


def test_every_title_fits_on_a_laptop() -> None:
    """A screen of 1280 pixels, less Grafana's menu. The frame is the padding and two icons."""
    column_px, frame_px, letter_px = 39, 90, 8
    for panel in all_panels(SHOWN):
        room_px = panel["gridPos"]["w"] * column_px - frame_px
        assert len(panel["title"]) * letter_px <= room_px, panel["title"]


def test_no_graph_invents_a_value_and_no_query_guesses_the_name_of_a_job() -> None:
    graphs = {"panels": [one for one in all_panels(SHOWN) if one["type"] == "timeseries"]}
    assert not [query for query in queries(graphs) if " or " in query]
    assert "job=~" not in str([queries(SHOWN), alerts.rules("")])


def test_every_rate_spans_four_scrapes_of_the_longest_interval_whatever_the_source_says() -> None:
    assert documented_config()["scrape_configs"][0]["scrape_interval"] == "15s"
    for panel in all_panels(SHOWN):
        for target in panel["targets"]:
            for span in re.findall(r"\[([^]:]+)\]\)", target["expr"].replace("[1d]", "")):
                assert span == "5m" or rate_interval_s(target) >= 4 * 60, panel["title"]


def test_each_cluster_has_its_own_dashboard() -> None:
    one, other = (dashboard.config_map(cluster("demo", space)) for space in ("apps", "other"))
    assert one["metadata"]["labels"]["grafana_dashboard"] == "1"
    shown = [json.loads(next(iter(made["data"].values()))) for made in (one, other)]
    assert len({made["uid"] for made in shown}) == len({made["title"] for made in shown}) == 2
    assert all(len(made["uid"]) <= 40 for made in shown), "Grafana allows 40 characters"
    assert not set(one["data"]) & set(other["data"])
    for query in queries(shown[0]):
        assert 'namespace="apps",pod=~"demo-' in query or "contextstore_operator_" in query
        assert "$" not in query.replace("$__rate_interval", "")


def test_monitors_take_the_users_labels_and_interval_and_keep_ours() -> None:
    labels = {"release": "stack", "app.kubernetes.io/instance": "theirs"}
    own = cluster(
        monitoring={
            "labels": labels,
            "alertLabels": {"team": "ai", "namespace": "theirs"},
            "interval": "45s",
        }
    )
    pods, rules = monitors.pod_monitor(own), monitors.rules(own)
    for made in (pods, rules, dashboard.config_map(own)):
        assert made["metadata"]["labels"]["release"] == "stack"
        assert made["metadata"]["labels"]["app.kubernetes.io/instance"] == "demo"
    assert pods["spec"]["podMetricsEndpoints"][0]["interval"] == "45s"
    wanted = {"team": "ai", "namespace": "apps", "context_cluster": "demo"}
    for rule in rules["spec"]["groups"][0]["rules"]:
        assert "record" in rule or wanted.items() <= rule["labels"].items()


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("schedule", "age_s"),
    [
        ("* * * * *", 11 * 60),
        ("*/15 * * * *", 30 * 60),
        ("@hourly", 2 * HOUR),
        ("@every 1h30m", 3 * HOUR),
        ("30 2 * * ?", 26 * HOUR),
        ("0 9-17 * * *", (16 + 2) * HOUR),
        ("0 1,22 * * *", (21 + 2) * HOUR),
        ("0 3 * * MON-FRI", (3 * 24 + 2) * HOUR),
        ("@weekly", (7 * 24 + 2) * HOUR),
        ("0 0 1 * *", (31 * 24 + 2) * HOUR),
        ("0 0 30 2 *", None),
        ("daily", None),
    ],
)
def test_a_backup_is_overdue_after_the_longest_gap_of_its_schedule_and_some_grace(
    schedule: str, age_s: int | None
) -> None:
    assert backup_age_s_max(schedule) == age_s


@pytest.mark.parametrize(("schedule", "gap_hours"), [("0 2 * * *", 47), ("0 4 * * *", 25)])
def test_summer_time_lengthens_the_gap_between_backups(schedule: str, gap_hours: int) -> None:
    assert backup_age_s_max(schedule, "America/New_York") == (gap_hours + 2) * HOUR


@pytest.mark.parametrize("suspend", [False, True])
def test_the_alerts_and_the_dashboard_follow_the_schedule_of_backups(suspend: bool) -> None:
    backup = {"destination": {"url": "s3://bucket"}, "schedule": "@hourly", "suspend": suspend}
    own, age_s = cluster(backup=backup), 2 * HOUR
    recorded, *rules = monitors.rules(own)["spec"]["groups"][0]["rules"]
    assert recorded["expr"].startswith(f"{age_s} *")
    waits = [rule["for"] for rule in rules if rule["alert"] == "ContextStoreBackupMissing"]
    assert waits == [f"{age_s}s"]
    assert f"vector({age_s})" in "".join(dashboard.config_map(own)["data"].values())
