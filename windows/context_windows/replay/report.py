"""The result of a replay as text: a table for each budget, and what it does and does not show."""

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from context_windows.replay.methods import FULL
from context_windows.replay.scores import Score

BAR_CHARS = 20

LEGEND = """\
Each method gets the same cache marks and token counts. The bill is for the input alone.
Careful: keep the system prompt, drop whole turns, then old tool calls, then cut the last result.
Task: the window has the user's last request, and the longer one that a short one follows up.
Identifiers: the paths, ids and names in code that the next tool call takes from earlier messages.

A replay cannot show what a model would do with a smaller window: it may read a file again, which
costs tokens, or answer worse. The cache begins empty in each conversation and never expires here;
real pauses make large windows dearer. Nothing is sent to a model."""


class Row(NamedTuple):
    """One method at one budget. Shares are from 0 to 1."""

    name: str
    score: Score
    ratio: float
    """Its bill as a share of that for the full history."""

    @property
    def task(self) -> float:
        return self.score.with_task / self.score.calls

    @property
    def identifiers(self) -> float:
        score = self.score
        return score.kept_identifiers / score.identifiers if score.identifiers else 1.0


Tables = Mapping[int, list[Row]]
"""By budget. The full history is the first row, and our policy the last."""


def rows(scores: Mapping[str, Score]) -> list[Row]:
    """In the order of the scores."""
    full = scores[FULL].bill
    return [Row(name, score, score.bill / full if full else 1.0) for name, score in scores.items()]


def percent(share: float) -> str:
    """Only all is 100 %."""
    return f"{min(share, 0.999) if share < 1 else share:.1%}".replace("%", " %")


def report(tables: Tables) -> str:
    """For a terminal."""
    parts = ["\n".join([*_table(at, found), *_notes(found)]) for at, found in tables.items()]
    return "\n\n".join([*parts, LEGEND])


def _table(budget: int, found: list[Row]) -> Iterator[str]:
    longest = max(row.ratio for row in found)
    cells = [[f"Budget {budget:,}", "bill", "", "", "cached", "faulty", "task", "identifiers"]]
    for row in found:
        score, bar = row.score, "█" * max(1, round(BAR_CHARS * row.ratio / longest))
        cached = percent(score.cached_tokens / max(1, score.tokens))
        kept = percent(row.task), percent(row.identifiers) if score.identifiers else "none used"
        bill = f"${score.bill:,.2f}", f"{row.ratio:.2f}"
        cells.append([row.name, *bill, bar, cached, f"{score.faulty:,}", *kept])
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    for line in cells:
        padded = zip(line, "<>><>>>>", widths, strict=True)
        yield "  ".join(f"{cell:{side}{width}}" for cell, side, width in padded)


def _notes(found: list[Row]) -> Iterator[str]:
    *baselines, ours = found[1:]
    score = ours.score
    yield ""
    if score.perfect_bill:
        yield (
            f"{ours.name} costs {score.bill / score.perfect_bill:.2f} times what a perfect cache"
            f" would, and {score.bill / score.uncached_bill:.2f} times what it would without one."
        )
    columns: dict[str, Callable[[Row], float]] = {
        "As cheap or cheaper": lambda row: -row.ratio,
        "As few faulty windows": lambda row: -row.score.faulty,
        "Keeps the task as often": lambda row: row.task,
    }
    if score.identifiers:
        columns["Keeps as many identifiers"] = lambda row: row.identifiers
    for title, merit in columns.items():
        if equal := [row.name for row in baselines if merit(row) >= merit(ours)]:
            yield f"{title}: {'; '.join(equal)}."
    for row in found:
        if faults := row.score.faults.most_common():
            yield f"Faults of {row.name}: {'; '.join(f'{n:,} × {what}' for what, n in faults)}."
