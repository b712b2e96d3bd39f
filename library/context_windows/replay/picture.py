"""Draws the result of a replay as an SVG chart that adapts to light and dark themes."""

from collections.abc import Iterator
from html import escape

from context_windows.replay.report import Row, Tables, percent

WIDTH, MARGIN, LINE = 870, 24, 22
BILL_LEFT, BILL_WIDTH = 180, 150
LOSS_LEFT, LOSS_WIDTH = 440, 100
COLUMNS = {"to-dos lost": 690, "user's messages kept": WIDTH - MARGIN}
"""The titles of the chart's text columns, each with the x coordinate of its right edge."""

STYLE = """
.card{fill:#fff}text{fill:#1f2933}.soft{fill:#5f6b7a}.ours{fill:#2f6fc4}.other{fill:#a9b4c2}
.end{text-anchor:end}.bold{font-weight:600}
@media(prefers-color-scheme:dark){
.card{fill:#0d1117}text{fill:#e3e8ee}.soft{fill:#9aa5b3}.ours{fill:#4a8be0}.other{fill:#5b6675}}
"""


def picture(title: str, tables: Tables) -> str:
    """Return the chart as SVG. Each trimming method has a row for each budget, with bars for its
    bill and its lost edits, and percentages for lost to-do items and kept user messages."""
    every = [row for rows in tables.values() for row in rows]
    bill_scale = BILL_WIDTH / max(row.ratio for row in every)
    loss_scale = LOSS_WIDTH / (max(row.shares["edits lost"] or 0 for row in every) or 1)
    y, shapes = MARGIN + 14, [_text(MARGIN, MARGIN + 14, title, "bold", 15)]
    for budget, rows in tables.items():
        y += 2 * LINE - 6
        shapes.append(_text(MARGIN, y, f"Budget: {budget:,}", "bold"))
        shapes.append(_text(BILL_LEFT, y, "input bill (range over conversations)", "soft"))
        shapes.append(_text(LOSS_LEFT, y, "edits whose text had left", "soft"))
        shapes += [_text(x, y, name, "soft end") for name, x in COLUMNS.items()]
        for row in rows:
            y += LINE
            shapes += _row(row, y, bill_scale, loss_scale)
    if any(row.score.over_budget for row in every):
        y += LINE + 6
        shapes.append(_text(MARGIN, y, "* Some of its requests are over the budget.", "soft"))
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {y + MARGIN}" role="img"'
        ' font-family="system-ui, sans-serif">',
        f"<title>{escape(title)}</title><style>{STYLE}</style>",
        f'<rect class="card" width="{WIDTH}" height="{y + MARGIN}" rx="8"/>',
    ]
    return "\n".join([*lines, *shapes, "</svg>\n"])


def _row(row: Row, y: int, bill_scale: float, loss_scale: float) -> Iterator[str]:
    weight, colour = ("bold", "ours") if row.is_ours else ("", "other")
    method = f"{row.name} *" if row.score.over_budget else row.name
    yield _text(BILL_LEFT - 8, y, method, f"end {weight}")
    spread = f" ({row.ratio_min:.2f}-{row.ratio_max:.2f})" if row.ratio_min < row.ratio_max else ""
    lost = row.shares["edits lost"]
    for x, width, label in (
        (BILL_LEFT, row.ratio * bill_scale, f"{row.ratio:.2f}{spread}"),
        (LOSS_LEFT, (lost or 0) * loss_scale, percent(lost)),
    ):
        yield f'<rect class="{colour}" x="{x}" y="{y - 12}" width="{width:.1f}" height="15"/>'
        yield _text(round(x + width + 7), y, label, weight)
    for name, x in COLUMNS.items():
        yield _text(x, y, percent(row.shares[name]), f"end {weight}")


def _text(x: int, y: int, text: str, style: str, size: float = 12.5) -> str:
    return f'<text class="{style}" x="{x}" y="{y}" font-size="{size}">{escape(text)}</text>'
