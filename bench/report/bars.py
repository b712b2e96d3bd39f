"""Draws comparisons as bars, as an SVG that fits light and dark pages."""

from collections.abc import Container, Iterator, Sequence

from results import Spread

WIDTH, MARGIN = 830, 24
LABEL_WIDTH, VALUE_WIDTH = 190, 70
BAR, GAP, TITLE = 13, 5, 40

STYLE = """
.card{fill:#fff}text{fill:#1f2933}.soft{fill:#5f6b7a}.ours{fill:#2f6fc4}.other{fill:#a9b4c2}
.range{stroke:#1f2933;stroke-opacity:.65}.one{stroke:#2f6fc4;stroke-opacity:.5;stroke-dasharray:3 3}
@media(prefers-color-scheme:dark){
.card{fill:#0d1117}text{fill:#e3e8ee}.soft{fill:#9aa5b3}.ours{fill:#4a8be0}.other{fill:#5b6675}
.range{stroke:#e3e8ee}.one{stroke:#4a8be0}}
"""


Group = tuple[str, Sequence[tuple[str, Spread]]]
"""A heading, and each bar's name and speed relative to the one that has the length 1."""


def picture(title: str, groups: Sequence[Group], ours: Container[str]) -> str:
    """Groups of bars. Those whose names are in `ours` have our colour."""
    longest = max(part.most for _, bars in groups for _, part in bars)
    scale = (WIDTH - 2 * MARGIN - LABEL_WIDTH - VALUE_WIDTH) / longest
    height = 2 * MARGIN + 30 + sum(TITLE + len(bars) * (BAR + GAP) for _, bars in groups)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img" '
        'aria-labelledby="t" font-family="system-ui, sans-serif" font-size="12.5">',
        f'<title id="t">{title}</title>',
        f"<style>{STYLE}</style>",
        f'<rect class="card" width="{WIDTH}" height="{height}" rx="8"/>',
        f'<text x="{MARGIN}" y="{MARGIN + 14}" font-size="16" font-weight="600">{title}</text>',
    ]
    y = MARGIN + 30
    for name, bars in groups:
        lines.append(f'<text x="{MARGIN}" y="{y + 26}" font-weight="600">{name}</text>')
        lines += drawn(bars, y + TITLE - 4, scale, ours)
        y += TITLE + len(bars) * (BAR + GAP)
    return "\n".join([*lines, "</svg>"]) + "\n"


def drawn(
    bars: Sequence[tuple[str, Spread]], top: int, scale: float, ours: Container[str]
) -> Iterator[str]:
    left = MARGIN + LABEL_WIDTH
    for index, (name, part) in enumerate(bars):
        y = top + index * (BAR + GAP)
        style, middle = "ours" if name in ours else "other", y + BAR / 2
        yield f'<text class="soft" x="{left - 8}" y="{y + 10.5}" text-anchor="end">{name}</text>'
        width = max(1.0, part.median * scale)
        yield f'<rect class="{style}" x="{left}" y="{y}" width="{width:.1f}" height="{BAR}"/>'
        if part.most > part.least:
            ends = f"M{left + part.least * scale:.1f} {middle}H{left + part.most * scale:.1f}"
            yield f'<path class="range" d="{ends}"/>'
        end = left + max(part.median, part.most) * scale + 7
        yield f'<text x="{end:.1f}" y="{y + 10.5}">{part.median:.2f}</text>'
    bottom = top + len(bars) * (BAR + GAP) - GAP
    yield f'<path class="one" d="M{left + scale:.1f} {top - 3}V{bottom + 3}"/>'
