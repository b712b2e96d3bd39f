"""Generates the page docs/reference/metrics.md from the declarations of the metrics.

`make generate` runs this script. It reads the source, because a running program shows no labels of
a metric that has no sample yet. A declaration must therefore spell out its name, its help text and
its labels.
"""

import ast
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = [ROOT / name / f"context_{name}" for name in ("node", "gateway", "operator")]

CLASSES = {
    "Counter": "counter",
    "CounterMetricFamily": "counter",
    "Gauge": "gauge",
    "GaugeMetricFamily": "gauge",
    "Histogram": "histogram",
}
"""The type of metric that each class of prometheus_client makes."""

HELPERS = {
    "counter": ("counter", "contextstore_"),
    "gauge": ("gauge", "contextstore_"),
    "by_label": ("counter", "contextstore_"),
    "_counter": ("counter", "contextstore_gateway_"),
}
"""The type of metric that each of our own functions makes, and the prefix that it adds."""

INTRODUCTION = """# Metrics

<!-- Generated from the declarations of the metrics by `make generate`; do not edit. -->

Nodes, gateways and the operator serve these Prometheus metrics at `/metrics`. They contain no ids
of chats, and no contents. [Monitoring](../operating/monitoring.md) shows how to scrape them, and
has the alerts and the dashboard.

On Linux, nodes and gateways also have the standard metrics of a process, such as
`process_cpu_seconds_total` and `process_resident_memory_bytes`.
"""

SECTIONS = {
    "contextstore_": (
        "Node",
        "In the names of metrics, a *context* is a chat, and a *question* is a user message.",
    ),
    "contextstore_http_": (
        "Requests and connections",
        "Each node counts its own. Several of these metrics show when it reaches one of its"
        " [limits](../operating/cluster.md#limits).",
    ),
    "contextstore_shard_": (
        "Contents of shards",
        "Each shard replica reports these, so a plain `sum` counts everything several times."
        " [Take one replica of each shard](../operating/monitoring.md#dashboard) instead. The"
        " values are at most 5 seconds old.",
    ),
    "contextstore_key_": (
        "API keys",
        "Only API keys with [a prefix or a limit](../operating/security.md#tenants) have these.",
    ),
    "contextstore_archive_": (
        "Archive",
        "A node has these if it has an [archive](../operating/archive.md).",
    ),
    "contextstore_gateway_": ("Gateway", "Each [gateway](../using/gateway.md) has these."),
    "contextstore_operator_": ("Operator", "The [operator](../operating/install.md) has these."),
}
"""The heading and the first paragraph of each section, by the prefix of its metrics."""


@dataclass(frozen=True, order=True, slots=True)
class Declared:
    name: str
    type: str
    labels: tuple[str, ...]
    meaning: str


def documentation() -> str:
    """The page: a table for each section, in the order of the names."""
    rows: dict[str, list[str]] = {prefix: [] for prefix in SECTIONS}
    for metric in sorted(declared_metrics()):
        prefix = max(filter(metric.name.startswith, SECTIONS), key=len)
        labels = ", ".join(f"`{label}`" for label in metric.labels)
        rows[prefix].append(f"| `{metric.name}` | {metric.type} | {labels} | {metric.meaning} |")
    lines = [INTRODUCTION]
    for prefix, (heading, paragraph) in SECTIONS.items():
        lines += [f"## {heading}", "", paragraph, ""]
        lines += ["| metric | type | labels | meaning |", "| --- | --- | --- | --- |"]
        lines += [*rows[prefix], ""]
    return "\n".join(lines)


def declared_metrics() -> Iterator[Declared]:
    for package in PACKAGES:
        for path in package.rglob("*.py"):
            source = path.read_text("utf-8")
            if "prometheus_client" in source:
                yield from _declared_in(ast.parse(source))


def _declared_in(module: ast.Module) -> Iterator[Declared]:
    constants = {
        statement.targets[0].id: statement.value.value
        for statement in module.body
        if isinstance(statement, ast.Assign)
        and isinstance(statement.targets[0], ast.Name)
        and isinstance(statement.value, ast.Constant)
    }
    for call in ast.walk(module):
        if isinstance(call, ast.Call) and (metric := _read_call(call, constants)):
            yield metric


def _read_call(call: ast.Call, constants: Mapping[str, object]) -> Declared | None:
    function = ast.unparse(call.func).removeprefix("self.")
    if function in CLASSES:
        kind, prefix = CLASSES[function], ""
    elif function in HELPERS:
        kind, prefix = HELPERS[function]
    else:
        return None
    # The name is not spelled out in a helper's own call of a class, nor in `collections.Counter`.
    if not call.args or (name := _text(call.args[0], constants)) is None:
        return None
    if kind == "counter":
        name = name.removesuffix("_total") + "_total"
    labels = [keyword.value for keyword in call.keywords if keyword.arg == "labels"]
    meaning = ast.literal_eval(call.args[1])
    return Declared(prefix + name, kind, tuple(_labels([*call.args[2:], *labels])), meaning)


def _labels(arguments: list[ast.expr]) -> Iterator[str]:
    """The texts and lists of texts among the arguments. Any other argument is a metric's value."""
    for argument in arguments:
        match argument:
            case ast.Constant(str() as label):
                yield label
            case ast.List():
                yield from ast.literal_eval(argument)


def _text(expression: ast.expr, constants: Mapping[str, object]) -> str | None:
    """The value of a string that has only the module's constants in it, or else None."""
    match expression:
        case ast.Constant(str() as text):
            return text
        case ast.FormattedValue(ast.Name(name)) if name in constants:
            return str(constants[name])
        case ast.JoinedStr(values):
            pieces = [_text(value, constants) for value in values]
            return None if None in pieces else "".join(map(str, pieces))
    return None


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(documentation(), encoding="utf-8")
