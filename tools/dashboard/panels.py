"""Tiles and graphs, and the parts of their queries.

Three defaults of Grafana would mislead, so no panel has them:
- A tile shows the last value in the time range, however old. Ours are instant queries.
- A tile without a value has the colour of its lowest threshold. Ours is grey.
- `$__rate_interval` follows a setting of the data source, not the real scrape interval. Our graphs
  have a minimum step of a minute, which makes it at least four minutes.
"""

from collections.abc import Mapping
from typing import NamedTuple

from grafana_foundation_sdk.builders import common, prometheus, stat, timeseries
from grafana_foundation_sdk.builders.dashboard import FieldColor, ThresholdsConfig
from grafana_foundation_sdk.models import common as styles
from grafana_foundation_sdk.models import dashboard as models

from context_operator.resources.alerts import WINDOW
from context_operator.resources.dashboard import CHOSEN

SOURCE = styles.DataSourceRef(type_val="prometheus", uid="${datasource}")
PLAIN, ORANGE, RED, GREY = "transparent", "orange", "red", "#808080"
"""Only problems have a colour, so that they stand out. Grey is for unknown values."""

NOW, OVER_TIME = WINDOW, "[$__rate_interval]"
"""The ranges of rates in tiles and in graphs."""

TILE_HEIGHT, GRAPH_HEIGHT = 4, 8


class Line(NamedTuple):
    """A query of a graph."""

    query: str
    legend: str = "{{instance}}"
    without: str = ""
    """For a query that may rightly have no series: what the panel says while it is empty."""


def series(metric: str, only: str = "") -> str:
    """The series of a metric of the chosen cluster. `only` has further label matchers."""
    return f"contextstore_{metric}{{{CHOSEN}{',' if only else ''}{only}}}"


def rate(metric: str, by: str = "instance", only: str = "", over: str = OVER_TIME) -> str:
    return f"sum by ({by}) (rate({series(metric, only)}{over}))"


def latency(
    share: float,
    by: str = "le",
    over: str = OVER_TIME,
    metric: str = "http_request_duration_seconds",
) -> str:
    """A quantile in seconds. It has no series without requests, where Prometheus would give NaN."""
    buckets = rate(f"{metric}_bucket", by, over=over)
    return f"histogram_quantile({share}, {buckets}) >= 0"


def total(metric: str) -> str:
    """The sum of a metric over all shards, each from its most advanced replica. It has no value
    while no replica of some shard reports."""
    newest = f"topk by (shard) (1, {series('shard_stored_index')})"
    return (
        f"sum({series(metric)} and on (instance, shard) {newest})"
        f" and count({newest}) == max({series('cluster_shards')})"
    )


def while_serving(query: str) -> str:
    """No value while no node is ready. A rate outlives its nodes by the length of its range."""
    return f"({query}) and on () ({series('ready')} == 1)"


def tile(
    title: str,
    description: str,
    query: str,
    unit: str = "short",
    colours: Mapping[float, str] | None = None,
    names: Mapping[int, tuple[str, str]] | None = None,
    text: str = "",
) -> stat.Panel:
    """One present value. `colours` has the colour from each value on, `names` a text and a colour
    for special values. `text` is a template of labels that is shown in place of the value."""
    target = prometheus.Dataquery().ref_id("A").expr(query).instant()
    results = {
        str(value): models.ValueMappingResult(text, colour)
        for value, (text, colour) in (names or {}).items()
    }
    panel = (
        stat.Panel()
        .title(title)
        .description(description)
        .height(TILE_HEIGHT)
        .datasource(SOURCE)
        .with_target(target.legend_format(text) if text else target)
        .reduce_options(common.ReduceDataOptions().calcs(["last"]))
        .unit(unit)
        .no_value("Unknown")
        .thresholds(_thresholds(GREY, colours or {0: PLAIN}))
        .mappings([models.ValueMap(results)] if results else [])
        .color_scheme(FieldColor().mode(models.FieldColorModeId.THRESHOLDS))
        .color_mode(styles.BigValueColorMode.BACKGROUND)
        .graph_mode(styles.BigValueGraphMode.NONE)
    )
    return panel.text_mode(styles.BigValueTextMode.NAME) if text else panel


def graph(
    title: str,
    description: str,
    unit: str,
    *lines: Line,
    red_from: float | None = None,
    colours: Mapping[str, str] = {},
) -> timeseries.Panel:
    """Values over time. The area from `red_from` on is red. With `colours`, by the names of lines,
    all other lines are shades of blue."""
    panel = (
        timeseries.Panel()
        .title(title)
        .description(description)
        .height(GRAPH_HEIGHT)
        .datasource(SOURCE)
        .unit(unit)
        .min(0)
        .legend(
            common.VizLegendOptions()
            .show_legend(True)
            .display_mode(styles.LegendDisplayMode.LIST)
            .placement(styles.LegendPlacement.BOTTOM)
        )
    )
    for name, line in zip("ABCD", lines, strict=False):
        target = prometheus.Dataquery().ref_id(name).expr(line.query).range()
        panel.with_target(target.legend_format(line.legend).interval("1m"))
        if line.without:
            panel.no_value(line.without)
    if colours:
        panel.color_scheme(FieldColor().mode(models.FieldColorModeId.SHADES).fixed_color("blue"))
    for name, colour in colours.items():
        fixed = {"mode": "fixed", "fixedColor": colour}
        panel.override_by_name(name, [models.DynamicConfigValue("color", fixed)])
    if red_from is not None:
        area = common.GraphThresholdsStyleConfig().mode(styles.GraphThresholdsStyleMode.AREA)
        panel.thresholds(_thresholds(PLAIN, {red_from: RED})).thresholds_style(area)
    return panel


def _thresholds(lowest: str, colours: Mapping[float, str]) -> ThresholdsConfig:
    steps = [models.Threshold(value, colour) for value, colour in sorted(colours.items())]
    return (
        ThresholdsConfig()
        .mode(models.ThresholdsMode.ABSOLUTE)
        .steps([models.Threshold(None, lowest), *steps])
    )
