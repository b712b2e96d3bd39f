"""Writes the page of `make bench NAME=step`, with its picture."""

import datetime
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from bars import Group, picture
from results import Spread, StepComparison
from stacks import TABLE
from steps import WAYS

INTRODUCTION = """\
# Compared with a table in Postgres

`make bench NAME=step` measures these figures. The systems take turns under the same load, and are
paused while another one is measured. Figures are medians of the turns, with the least and the
greatest turn in brackets. The load runs on the same machine, so compare ratios, not rates. Every
system syncs a write to disk before it responds. The benchmark fails if a window is wrong.

## An agent's step

One app appends a message, and reads the window in the format of its SDK. The messages are recorded
conversations with tool calls, joined.

- **One node, three nodes**: our clients with default settings. They make one request, and get what
  is new in the window.
- **Postgres table**: the first version of many apps. The app inserts each message as a row with its
  token count by tiktoken, queries the newest rows that fit, and decodes them with `json`. It uses
  asyncpg, and converts, repairs and replicates nothing. The TypeScript client is compared with this
  Python app too.
- **A table whose app keeps its rows** queries only the newer rows. Its windows share their
  messages, so neither the app nor its SDK may change one.

All windows have about the same size on average. Ours are compacted in every turn, at 800k tokens 13
times as often as by default.

Each cell has the CPU time of a step in ms, as **app + servers**, and how many times as fast as the
Postgres table that is.
"""
WAITING = "How long the app waits for a step, in ms:"


def write(
    page: Path,
    comparisons: Sequence[StepComparison],
    machine: str,
    turns: int,
    versions: dict[str, str],
) -> None:
    """Write the page, and its picture into the same folder."""
    format = comparisons[0].format
    groups: list[Group] = [
        (each.size, [(name, each.advantage(name, TABLE)) for name in each.turns])
        for each in comparisons
        if each.format == format
    ]
    title = f"Steps for the same CPU time, relative to the table (format={format})"
    date = datetime.datetime.now(datetime.UTC).date().isoformat()
    software = ", ".join(f"{name} {version}" for name, version in versions.items())
    lines = [INTRODUCTION, *step_table(comparisons, cpu_cell), "", f"![{title}](step.svg)", ""]
    lines += [WAITING, "", *step_table(comparisons, waiting_cell), ""]
    lines += [f"Measured on {date}, in {turns} turns. {machine}", "", f"Versions: {software}.", ""]
    drawing = picture(title, groups, [way.name for way in WAYS if way.is_ours])
    page.parent.mkdir(parents=True, exist_ok=True)
    page.with_name("step.svg").write_text(drawing, encoding="utf-8")
    page.write_text("\n".join(lines), encoding="utf-8")


def step_table(
    comparisons: Sequence[StepComparison], cell: Callable[[StepComparison, str], str]
) -> list[str]:
    """Return a table with a row for each format and system, and a column for each window size."""
    sizes = dict.fromkeys(each.size for each in comparisons)
    rows = [
        [f"`{format}`", way, *(cell(each, way) for each in comparisons if each.format == format)]
        for format in dict.fromkeys(each.format for each in comparisons)
        for way in comparisons[0].turns
    ]
    return table(["format", "", *sizes], rows)


def cpu_cell(comparison: StepComparison, way: str) -> str:
    app_ms, servers_ms = (comparison.figure(way, name).median for name in ("app_ms", "servers_ms"))
    ratio = "" if way == TABLE else f", {times(comparison.advantage(way, TABLE))}"
    return f"{short(app_ms)} + {short(servers_ms)}{ratio}"


def waiting_cell(comparison: StepComparison, way: str) -> str:
    return amount(comparison.figure(way, "waited_ms"))


def table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    lines = [columns, ["---"] * len(columns), *rows]
    return [f"| {' | '.join(line)} |" for line in lines]


def times(ratio: Spread) -> str:
    return f"**{short(ratio.median)} ×** [{short(ratio.least)}, {short(ratio.most)}]"


def amount(value: Spread) -> str:
    return f"{short(value.median)} [{short(value.least)}, {short(value.most)}]"


def short(value: float) -> str:
    """Three digits at least."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"
