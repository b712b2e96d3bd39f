"""Formats the result of a replay as JSON, or as text with a table for each budget and a legend."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from typing import Any, NamedTuple

from context_windows.replay import methods
from context_windows.replay.prompt_caches import CACHE_LIFETIME_MS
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
    """The replay scores of one conversation."""

    file: str
    id: str
    tokens: int
    prompt_tokens: int
    """The estimated tokens of the app's system prompt and tool definitions."""
    scores: Mapping[int, Mapping[str, Score]]
    """The scores, keyed by budget and then by method name. The first method is the baseline: the
    conversation as it was recorded."""


class Row(NamedTuple):
    """A row of the report: one trimming method at one budget, summed over all conversations."""

    name: str
    score: Score
    ratio: float
    """The method's bill divided by the bill of the conversations as they were recorded."""
    ratio_min: float
    """The lowest bill ratio of any single conversation."""
    ratio_max: float
    """The highest bill ratio of any single conversation."""

    @property
    def is_ours(self) -> bool:
        return self.name not in (methods.AS_IT_RAN, *methods.RIVALS)

    @property
    def shares(self) -> dict[str, float | None]:
        """The fractions (0 to 1) of edits lost, to-do items lost and user messages kept, keyed by
        column title. A value is None if the conversations contain nothing of that kind."""
        score = self.score
        counts = {
            "edits lost": (score.lost_edits, score.edits),
            "to-dos lost": (score.lost_todos, score.todos),
            "user's messages kept": (score.kept_typed, score.typed),
        }
        return {name: part / whole if whole else None for name, (part, whole) in counts.items()}


Tables = Mapping[int, list[Row]]
"""The rows of the report, keyed by token budget."""


def tables_of(results: Sequence[Result]) -> Tables:
    """Sum the conversations' results into one table per budget. `results` must not be empty."""
    return {
        budget: [_row(name, [each.scores[budget] for each in results]) for name in names]
        for budget, names in results[0].scores.items()
    }


def percent(share: float | None) -> str:
    """Format a fraction as a percentage, or None as "-". A fraction below 1 is never rounded up to
    100 %."""
    if share is None:
        return "-"
    return f"{min(share, 0.999) if share < 1 else share:.1%}".replace("%", " %")


def report(tables: Tables) -> str:
    """Format the tables, their notes and the legend as plain text for a terminal."""
    parts = ["\n".join([*_table(at, rows), *_notes(rows)]) for at, rows in tables.items()]
    return "\n\n".join([*parts, LEGEND])


def as_json(results: Sequence[Result]) -> dict[str, Any]:
    """Return the data that `--json` prints: the report's rows in total and for each
    conversation."""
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
        yield "  ".join([name.ljust(first), *map(str.rjust, line, widths, strict=False)])


def _notes(rows: list[Row]) -> Iterator[str]:
    real = rows[0].score
    yield f"\nThe answers have {real.edits:,} edits and update {real.todos:,} open to-do items."
    for name, score, *_ in rows:
        if score.over_budget:
            yield f'"{name}" is over the budget in {score.over_budget:,} of {score.calls:,} calls.'
        if score.split:
            yield f'"{name}" separates a call from its result in {score.split:,} calls.'
    yield "\nCalls with a reply without its question, and a report without a sign of its calls:"
    for name, score, *_ in rows[1:]:
        yield f"  {name}: {score.bare_replies:,} and {score.bare_reports:,} of {score.calls:,}"
