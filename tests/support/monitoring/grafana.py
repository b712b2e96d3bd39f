"""Evaluates a dashboard's queries, thresholds and mappings as Grafana does, without Grafana."""

import json
import math
import re
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from support.monitoring.prometheus import DOCS, Prometheus

PLAIN, GREY = "transparent", "#808080"
SOURCE_INTERVAL_S = 15
"""The default of the data source's setting "Scrape interval"."""

RANGE_S = 3600


class Tile(NamedTuple):
    """What a tile shows. `name` is a text that stands for the value."""

    value: float | None
    name: str | None
    colour: str


def all_panels(board: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """The panels with queries, also those in folded rows."""
    for panel in board["panels"]:
        yield from panel["panels"] if panel["type"] == "row" else [panel]


def show(panel: Mapping[str, Any], value: float | None) -> Tile:
    """A tile with this value. Without one it has the colour of its lowest threshold."""
    field = panel["fieldConfig"]["defaults"]
    steps = field["thresholds"]["steps"]
    if value is None:
        return Tile(None, field.get("noValue", "No data"), steps[0]["color"])
    for mapping in field.get("mappings", ()):
        assert mapping["type"] == "value"
        if (found := mapping["options"].get(f"{value:g}")) is not None:
            return Tile(value, found["text"], found["color"])
    reached = [step for step in steps if step.get("value") is None or step["value"] <= value]
    return Tile(value, None, reached[-1]["color"])


def rate_interval_s(target: Mapping[str, Any]) -> int:
    """`$__rate_interval`: four times the query's minimum step, or else the data source's."""
    step = target.get("interval")
    return 4 * (int(step[:-1]) * {"s": 1, "m": 60}[step[-1]] if step else SOURCE_INTERVAL_S)


@dataclass(frozen=True, slots=True)
class Dashboard:
    """A dashboard with its data source, and the values of its variables."""

    board: Mapping[str, Any]
    source: Prometheus
    variables: Mapping[str, str]

    @classmethod
    def of_job(cls, source: Prometheus, job: str, namespace: str = "") -> Dashboard:
        """The dashboard of the documentation, with this cluster chosen."""
        board = json.loads((DOCS / "prometheus/dashboard.json").read_text("utf-8"))
        return cls(board, source, {"job": job, "namespace": namespace, "context_cluster": ""})

    @classmethod
    def as_opened(cls, source: Prometheus, board: Mapping[str, Any], job: str) -> Dashboard:
        """With this job chosen. Each later variable has the first value that its query offers."""
        chosen = {"job": job}
        shown = cls(board, source, chosen)
        for variable in board["templating"]["list"]:
            if found := re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]):
                matching = {"match[]": shown._query({"expr": found[1]})}
                offered = source.ask(f"label/{found[2]}/values", **matching)
                assert chosen.setdefault(variable["name"], min(offered, default="")) in offered
        return shown

    def panel(self, title: str) -> dict[str, Any]:
        return next(panel for panel in all_panels(self.board) if panel["title"] == title)

    def tiles(self) -> dict[str, Tile]:
        """The tiles by title."""
        found = {}
        for panel in all_panels(self.board):
            if panel["type"] == "stat":
                (target,) = panel["targets"]
                values = self.series(target)
                assert len(values) <= 1, f"{panel['title']} has several values"
                found[panel["title"]] = show(panel, values[0] if values else None)
                if panel["options"].get("textMode") == "name":
                    (one,) = self.source.query(self._query(target))
                    text = target["legendFormat"].replace("{{", "{").replace("}}", "}")
                    found[panel["title"]] = found[panel["title"]]._replace(
                        name=text.format(**one["metric"])
                    )
        return found

    def value(self, title: str) -> Tile | str | list[float]:
        """What one panel shows: a tile, the last number of each line, or an empty graph's text."""
        panel = self.panel(title)
        values = [value for target in panel["targets"] for value in self.series(target)]
        if panel["type"] == "stat":
            assert len(values) <= 1, f"{title} has several values"
            return show(panel, values[0] if values else None)
        return values or panel["fieldConfig"]["defaults"].get("noValue", "No data")

    def empty_panels(self) -> list[str]:
        """The titles of the panels with a query that draws nothing, except graphs that say why."""
        return [
            panel["title"]
            for panel in all_panels(self.board)
            if panel["type"] == "stat" or "noValue" not in panel["fieldConfig"]["defaults"]
            if not all(self.series(target) for target in panel["targets"])
        ]

    def series(self, target: Mapping[str, Any]) -> list[float]:
        """The last number of each series of a query. That of a range may be an hour old."""
        query = self._query(target)
        if target.get("instant"):
            rows = [[one["value"]] for one in self.source.query(query)]
        else:
            now = int(time.time())
            times = {"start": str(now - RANGE_S), "end": str(now), "step": "60"}
            found = self.source.ask("query_range", query=query, **times)
            rows = [one["values"] for one in found["result"]]
        numbers = [[float(text) for _, text in row if not math.isnan(float(text))] for row in rows]
        return [row[-1] for row in numbers if row]

    def _query(self, target: Mapping[str, Any]) -> str:
        query: str = target["expr"].replace("$__rate_interval", f"{rate_interval_s(target)}s")
        for name, value in self.variables.items():
            query = query.replace(f"${name}", value)
        assert "$" not in query, query
        return query
