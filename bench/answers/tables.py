"""Prints the results of `make bench NAME=answers` as Markdown tables.

A CPU time is the median of the rounds. A wait is the median or the 99th percentile of all measured
turns. A ratio is the figure of this checkout, divided by that of the row's side.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median, quantiles

from runs import Run
from workload import Mode

Results = Mapping[int, Mapping[str, Sequence[Run]]]
"""The rounds, by the number of nodes and the side's name. This checkout is the first side."""

COST_COLUMNS = (
    "nodes",
    "answer",
    "side",
    "CPU ms: app + servers",
    "our CPU ÷ its",
    "turns a second on one core",
    "ms until the model is called: median / p99",
    "our median ÷ its",
    "ms to store the answer",
    "a tab's lag, ms",
)
IDLE_COLUMNS = "nodes", "side", "CPU ms in an idle second", "our CPU ÷ its"
CAPACITY_COLUMNS = (
    "followed answers at once",
    "cores: app + node",
    "ms until the model is called: median / p99",
    "a tab's lag, ms: median / p99",
)


@dataclass(frozen=True, slots=True)
class Summary:
    """One mode of one side, over all rounds."""

    app_ms: float
    servers_ms: float
    windows_ms: list[float]
    saves_ms: list[float]
    lags_ms: list[float]

    @property
    def cpu_ms(self) -> float:
        return self.app_ms + self.servers_ms


def summarize(rounds: Sequence[Run], mode: Mode) -> Summary:
    costs = [each.costs[mode] for each in rounds]
    waits = [each for cost in costs for each in cost.waits]
    return Summary(
        app_ms=median(cost.app_ms for cost in costs),
        servers_ms=median(cost.servers_ms for cost in costs),
        windows_ms=[1000 * each.window_s for each in waits],
        saves_ms=[1000 * each.save_s for each in waits],
        lags_ms=[1000 * lag_s for each in waits for lag_s in each.lags_s],
    )


def print_costs(results: Results, modes: Sequence[Mode]) -> None:
    print_header(COST_COLUMNS)
    for nodes, sides in results.items():
        for mode in modes:
            summaries = {name: summarize(rounds, mode) for name, rounds in sides.items()}
            ours = next(iter(summaries.values()))
            for name, summary in summaries.items():
                _print_row(nodes, mode, name, *_cost_cells(summary, ours))


def print_idle(results: Results) -> None:
    print_header(IDLE_COLUMNS)
    for nodes, sides in results.items():
        idle_ms = {name: median(each.idle_ms or 0 for each in sides[name]) for name in sides}
        ours, *_ = idle_ms
        for name, side_ms in idle_ms.items():
            ratio = "" if name == ours else f"{idle_ms[ours] / side_ms:.2f}"
            _print_row(nodes, name, f"{side_ms:.1f}", ratio)


def print_capacity(at_once: int, turns_per_s: float, summary: Summary) -> None:
    app_cores = summary.app_ms * turns_per_s / 1000
    node_cores = summary.servers_ms * turns_per_s / 1000
    cores = f"{app_cores:.2f} + {node_cores:.2f}"
    _print_row(at_once, cores, _spread(summary.windows_ms), _spread(summary.lags_ms))


def print_header(columns: Sequence[str]) -> None:
    print()
    _print_row(*columns)
    _print_row(*["---"] * len(columns))


def p99(values: Sequence[float]) -> float:
    return quantiles(values, n=100, method="inclusive")[98]


def _cost_cells(side: Summary, ours: Summary) -> list[str]:
    is_ours = side is ours
    return [
        f"{side.app_ms:.1f} + {side.servers_ms:.1f}",
        "" if is_ours else f"{ours.cpu_ms / side.cpu_ms:.2f}",
        f"{1000 / side.cpu_ms:.0f}",
        _spread(side.windows_ms),
        "" if is_ours else f"{median(ours.windows_ms) / median(side.windows_ms):.2f}",
        f"{median(side.saves_ms):.1f}",
        f"{median(side.lags_ms):.0f}" if side.lags_ms else "",
    ]


def _spread(values_ms: Sequence[float]) -> str:
    return f"{median(values_ms):.1f} / {p99(values_ms):,.0f}"


def _print_row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)
