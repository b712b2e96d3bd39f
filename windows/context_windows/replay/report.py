"""The result of a replay as text or JSON: a table for each budget, and how to read it."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from typing import Any, NamedTuple

from context_windows.compaction.pauses import CACHE_LIFETIME_MS
from context_windows.replay import methods
from context_windows.replay.scores import READ_TOKENS_MAX, SUMMARY_TOKENS_MAX, Score

LEGEND = f"""\
Bill: the input, relative to the log as it ran with its own compactions. The range is over the
  conversations. A cache expires after {CACHE_LIFETIME_MS // 60_000} minutes. The app's own prompt \
is billed as cached.
Edits lost: a line that the edit quotes had left the window. For such a line, a file name or a hash,
  the model is billed one more call and a read of up to {READ_TOKENS_MAX:,} tokens ("reads").
To-dos lost: an open to-do item had left the window when the answer updated it.
User's messages kept: of those that the user typed, the share that a window has word for word.
Faulty: requests that are over the budget, or have a call without its result or the reverse.

When the window is full, the other methods do this:
  {methods.NEWEST_HALF}: keep the system prompt, the last question and the newest whole steps.
  {methods.CLEARING}: replace all but {methods.RESULTS_KEPT} tool results by a note, as \
Anthropic's API does.
  {methods.SUMMARIES}: bill a summary of up to {SUMMARY_TOKENS_MAX:,} tokens, and keep the newest \
quarter. This summary
    is scripted and has only file names; a real one may keep more.

Only what the real agent had counts as lost. No model runs, so the quality of answers is unknown."""


class Result(NamedTuple):
    """Of one conversation."""

    file: str
    id: str
    tokens: int
    prompt_tokens: int
    """As in `Recording`."""
    scores: Mapping[int, Mapping[str, Score]]
    """By budget and method. The log as it ran is the first."""


class Row(NamedTuple):
    """One method at one budget, over all conversations."""

    name: str
    score: Score
    ratio: float
    """Its bill relative to the log as it ran."""
    ratio_min: float
    ratio_max: float
    """Both are of single conversations."""

    @property
    def is_ours(self) -> bool:
        return self.name not in (methods.AS_IT_RAN, *methods.RIVALS)

    @property
    def shares(self) -> dict[str, float | None]:
        """From 0 to 1, by the title of their column. None if there was nothing to lose."""
        score = self.score
        counts = {
            "edits lost": (score.lost_edits, score.edits),
            "to-dos lost": (score.lost_todos, score.todos),
            "user's messages kept": (score.kept_typed, score.typed),
        }
        return {name: part / whole if whole else None for name, (part, whole) in counts.items()}


Tables = Mapping[int, list[Row]]
"""By budget."""


def tables_of(results: Sequence[Result]) -> Tables:
    """The sums over at least one result."""
    return {
        budget: [_row(name, [each.scores[budget] for each in results]) for name in names]
        for budget, names in results[0].scores.items()
    }


def percent(share: float | None) -> str:
    """Only all is 100 %."""
    if share is None:
        return "-"
    return f"{min(share, 0.999) if share < 1 else share:.1%}".replace("%", " %")


def report(tables: Tables) -> str:
    """For a terminal."""
    parts = ["\n".join([*_table(at, rows), *_notes(rows)]) for at, rows in tables.items()]
    return "\n\n".join([*parts, LEGEND])


def as_json(results: Sequence[Result]) -> dict[str, Any]:
    """The totals, and the same rows for each conversation."""
    conversations = [each._asdict() | {"scores": _json_rows([each])} for each in results]
    return {"totals": _json_rows(results), "conversations": conversations}


def _json_rows(results: Sequence[Result]) -> list[dict[str, Any]]:
    return [
        {"budget": budget, "method": row.name, "ratio": row.ratio}
        | {"ratio_min": row.ratio_min, "ratio_max": row.ratio_max, **asdict(row.score)}
        for budget, rows in tables_of(results).items()
        for row in rows
    ]


def _row(name: str, scores: Sequence[Mapping[str, Score]]) -> Row:
    total, real = (
        sum((each[key] for each in scores), Score()) for key in (name, methods.AS_IT_RAN)
    )
    ratios = [_ratio(each[name], each[methods.AS_IT_RAN]) for each in scores]
    return Row(name, total, _ratio(total, real), min(ratios), max(ratios))


def _ratio(score: Score, real: Score) -> float:
    return score.bill / real.bill if real.bill else 1.0


def _table(budget: int, rows: list[Row]) -> Iterator[str]:
    cells = [[f"Budget {budget:,}", "", "bill", "range", *rows[0].shares, "reads", "faulty"]]
    for row in rows:
        score, spread = row.score, f"{row.ratio_min:.2f}-{row.ratio_max:.2f}"
        bill = f"${score.bill:,.2f}", f"{row.ratio:.2f}", "" if row is rows[0] else spread
        counts = f"{score.reads:,}", f"{score.faulty:,}"
        cells.append([row.name, *bill, *map(percent, row.shares.values()), *counts])
    first, *widths = (max(map(len, column)) for column in zip(*cells, strict=True))
    for name, *line in cells:
        yield "  ".join([name.ljust(first), *map(str.rjust, line, widths)])


def _notes(rows: list[Row]) -> Iterator[str]:
    real = rows[0].score
    yield f"\nThe answers have {real.edits:,} edits and update {real.todos:,} open to-do items."
    for name, score, *_ in rows:
        if score.over_budget:
            yield f'"{name}" is over the budget in {score.over_budget:,} of {score.calls:,} calls.'
        if score.split:
            yield f'"{name}" separates a call from its result in {score.split:,} calls.'
