"""Judges the run of a recipe, and writes it as a row of a table."""

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from support.ways_in.coding_run import Size
from support.ways_in.scripted_model import TASK, Measured

BILL_RATIO_MAX = 1.1

_ROW = "| {:<38} | {:>15} | {:>22} | {:>6} | {:>13} | {} |"
HEADER = "\n".join(
    _ROW.format(*cells)
    for cells in (
        (
            "recipe",
            "largest request",
            "calls without the task",
            "cached",
            "bill; fit = 1",
            "faults",
        ),
        ["---"] * 6,
    )
)


class Outcome(NamedTuple):
    name: str
    size: Size
    measured: Measured
    tool_runs: Sequence[str]
    """The `call_key` of each run of a tool."""
    error: str
    """The traceback, if the recipe has raised an exception."""
    fit_bill: float = 0.0
    """The bill of the library's own loop with the same API; 0 if the run has no request."""

    @property
    def bill_ratio(self) -> float:
        return self.measured.bill / self.fit_bill if self.fit_bill else 0.0

    @property
    def faults(self) -> list[str]:
        """Empty if the recipe passes."""
        measured, calls = self.measured, sum(self.size.calls)
        faults = []
        if self.error:
            faults.append(f"raised {self.error.strip().splitlines()[-1][:200]}")
        if measured.calls != calls:
            faults.append(f"{measured.calls} calls instead of {calls}")
        if measured.largest_tokens > self.size.budget:
            faults.append(f"a request of {measured.largest_tokens:,} tokens")
        faults += [f"{count} calls without {name}" for name, count in measured.lacking.items()]
        if measured.refusals:
            faults.append(f"{len(measured.refusals)} refused ({measured.refusals[0][:200]})")
        if repeated := sum(count > 1 for count in Counter(self.tool_runs).values()):
            faults.append(f"{repeated} tool calls ran twice")
        if self.bill_ratio > BILL_RATIO_MAX:
            faults.append(f"{self.bill_ratio:.2f} times the bill")
        return faults

    @property
    def row(self) -> str:
        """In Markdown, for the columns of `HEADER`."""
        measured = self.measured
        return _ROW.format(
            self.name,
            f"{measured.largest_tokens:,}",
            measured.lacking[TASK],
            f"{measured.cache_read_tokens / max(1, measured.input_tokens):.0%}",
            f"{self.bill_ratio:.2f}",
            "; ".join(self.faults) or "none",
        )
