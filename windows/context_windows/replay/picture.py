"""Draws the result of a replay as an SVG that fits light and dark pages."""

from collections.abc import Iterator
from html import escape

from context_windows.replay.report import Row, Tables, percent

WIDTH, MARGIN, LINE = 830, 24, 22
BARS_LEFT, BARS_WIDTH = 200, 290
COLUMNS = {"faulty windows": 650, "task kept": 725, "identifiers": WIDTH - MARGIN}
"""With the position of their right edges."""

STYLE = """
.card{fill:#fff}text{fill:#1f2933}.soft{fill:#5f6b7a}.ours{fill:#2f6fc4}.other{fill:#a9b4c2}
.end{text-anchor:end}.bold{font-weight:600}
@media(prefers-color-scheme:dark){
.card{fill:#0d1117}text{fill:#e3e8ee}.soft{fill:#9aa5b3}.ours{fill:#4a8be0}.other{fill:#5b6675}}
"""


def picture(title: str, tables: Tables) -> str:
    """A bar for the bill of each method, with what its windows have kept."""
    scale = BARS_WIDTH / max(row.ratio for rows in tables.values() for row in rows)
    y, shapes = MARGIN + 14, [_text(MARGIN, MARGIN + 14, title, "bold", 15)]
    for budget, rows in tables.items():
        y += 2 * LINE - 6
        shapes.append(_text(MARGIN, y, f"Budget: {budget:,} tokens", "bold"))
        shapes.append(_text(BARS_LEFT, y, "input bill; the full history is 1", "soft"))
        shapes += [_text(x, y, name, "soft end") for name, x in COLUMNS.items()]
        for row in rows:
            y += LINE
            shapes += _bar(row, y, scale, is_ours=row is rows[-1])
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {y + MARGIN}" role="img"'
        ' font-family="system-ui, sans-serif">',
        f"<title>{escape(title)}</title><style>{STYLE}</style>",
        f'<rect class="card" width="{WIDTH}" height="{y + MARGIN}" rx="8"/>',
    ]
    return "\n".join([*lines, *shapes, "</svg>\n"])


def _bar(row: Row, y: int, scale: float, *, is_ours: bool) -> Iterator[str]:
    width, weight = max(1.0, row.ratio * scale), "bold" if is_ours else ""
    yield _text(BARS_LEFT - 8, y, row.name, f"end {weight}")
    colour = "ours" if is_ours else "other"
    yield f'<rect class="{colour}" x="{BARS_LEFT}" y="{y - 12}" width="{width:.1f}" height="15"/>'
    yield _text(round(BARS_LEFT + width + 7), y, f"{row.ratio:.2f}", weight)
    cells = f"{row.score.faulty:,}", percent(row.task), percent(row.identifiers)
    for x, cell in zip(COLUMNS.values(), cells, strict=True):
        yield _text(x, y, cell, f"end {weight}")


def _text(x: int, y: int, text: str, style: str, size: float = 12.5) -> str:
    return f'<text class="{style}" x="{x}" y="{y}" font-size="{size}">{escape(text)}</text>'
