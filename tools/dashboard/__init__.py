"""The Grafana dashboard, built with Grafana's Foundation SDK.

    shown = build(has_operator=True)  # as JSON values

`first_screen` has the tiles, `details` the folded graphs, and `panels` the two kinds of panels.
`make generate` writes the result for the documentation, the chart and the operator.
"""

import json
from typing import Any

from grafana_foundation_sdk.builders.dashboard import (
    Dashboard,
    DatasourceVariable,
    QueryVariable,
    Row,
)
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models.dashboard import (
    DashboardCursorSync,
    VariableRefresh,
    VariableSort,
)

from context_operator.resources.dashboard import CHOSEN
from dashboard import details, first_screen
from dashboard.panels import SOURCE

COLUMNS = 24
CLUSTERS = '__name__=~"contextstore_ready|ALERTS",alertname=~"|ContextStoreDown"'
"""A cluster stays among the choices while it is down, or Grafana would show another one."""


def build(*, has_operator: bool) -> dict[str, Any]:
    """The dashboard, with a choice of clusters. `has_operator`: whether they run on Kubernetes."""
    board = (
        Dashboard("Context Store")
        .uid("contextstore-overview")
        .tags(["contextstore"])
        .tooltip(DashboardCursorSync.CROSSHAIR)
        .refresh("30s")
        .time("now-1h", "now")
        .with_variable(DatasourceVariable("datasource").label("Data source").type("prometheus"))
        .with_variable(_choice("job", "Cluster", f"{{{CLUSTERS}}}"))
        .with_variable(_choice("namespace", "Namespace", f'{{{CLUSTERS},job="$job"}}'))
        .with_variable(_choice("context_cluster", "Name", f"{{{CLUSTERS},{CHOSEN}}}"))
    )
    numbers = iter(range(1, 1000))
    for line in first_screen.lines(has_operator=has_operator):
        for position, panel in enumerate(line):
            # The widths add up to a full line.
            board.with_panel(panel.id(next(numbers)).span((COLUMNS + position) // len(line)))
    status = Row("Status").id(next(numbers))
    for tile in first_screen.status(has_operator=has_operator):
        status.with_panel(tile.id(next(numbers)).span(COLUMNS // 4))
    board.with_row(status)
    for title, graphs in details.rows(has_operator=has_operator):
        row = Row(title).id(next(numbers))
        for graph in graphs:
            row.with_panel(graph.id(next(numbers)).span(COLUMNS // 2))
        board.with_row(row)
    shown: dict[str, Any] = json.loads(JSONEncoder().encode(board.build()))
    return shown


def _choice(label: str, title: str, series: str) -> QueryVariable:
    return (
        QueryVariable(label)
        .label(title)
        .datasource(SOURCE)
        .query(f"label_values({series}, {label})")
        .refresh(VariableRefresh.ON_TIME_RANGE_CHANGED)
        .sort(VariableSort.ALPHABETICAL_ASC)
    )
