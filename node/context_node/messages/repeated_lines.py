"""Finds the runs of lines that a text repeats from earlier ones, and leaves them out. Revision 1.

    spans, seqs = EarlierLines({7: old}).find(new)
    without_spans(new, spans)

The first and the last line of a run stay, so a model finds the rest between them in the earlier
text. The first moves down until the two name only one passage. Only a line feed ends a line.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence

RUN_LINES_MIN, LEFT_OUT_CHARS_MIN = 5, 160
"""A shorter run stays: its marker would take much of the gain."""

SPANS_MAX, MOVES_MAX, PLACES_MAX = 32, 8, 64
"""A first line that has more places in the earlier texts names no passage."""

Span = tuple[int, int]
"""The lines [start, stop) of a text."""


class EarlierLines:
    """The lines of earlier texts, which are by the seq of their message."""

    def __init__(self, texts: Mapping[int, str]) -> None:
        self._lines = {seq: text.split("\n") for seq, text in texts.items()}
        self._places = {
            tuple(lines[at : at + RUN_LINES_MIN]): (seq, at)
            for seq, lines in sorted(self._lines.items())
            for at in range(len(lines) - RUN_LINES_MIN + 1)
        }
        self._by_line: defaultdict[str, list[tuple[int, int]]] = defaultdict(list)
        for seq, lines in self._lines.items():
            for at, line in enumerate(lines):
                self._by_line[line].append((seq, at))

    def find(self, text: str) -> tuple[tuple[Span, ...], tuple[int, ...]]:
        """The lines that a text can leave out, and the seqs of the messages that have them."""
        lines, start = text.split("\n"), 0
        spans: dict[Span, int] = {}
        while start < len(lines) and len(spans) < SPANS_MAX:
            place = self._places.get(tuple(lines[start : start + RUN_LINES_MIN]))
            stop = start + 1
            if place is not None and lines[start].strip():
                earlier, shift = self._lines[place[0]], place[1] - start
                end = min(len(lines), len(earlier) - shift)
                while stop < end and lines[stop] == earlier[stop + shift]:
                    stop += 1
                while not lines[stop - 1].strip():
                    stop -= 1
                firsts = range(start, min(start + MOVES_MAX, stop - RUN_LINES_MIN + 1))
                first = next((at for at in firsts if self._is_named(lines[at:stop])), stop)
                if sum(map(len, lines[first + 1 : stop - 1])) >= LEFT_OUT_CHARS_MIN:
                    spans[first + 1, stop - 1] = place[0]
            start = stop
        return tuple(spans), tuple(sorted(set(spans.values())))

    def _is_named(self, run: list[str]) -> bool:
        """Whether no other passage has the length, the first and the last line of this one."""
        places = self._by_line[run[0]]
        if len(places) > PLACES_MAX or not run[0].strip():
            return False
        others = (self._lines[seq][at : at + len(run)] for seq, at in places)
        return all(each == run or len(each) < len(run) or each[-1] != run[-1] for each in others)


def without_spans(text: str, spans: Sequence[Span]) -> str:
    """The text with a marker in place of each of the ascending spans."""
    lines = text.split("\n")
    for start, stop in reversed(spans):
        lines[start:stop] = [f"[... the same {stop - start} lines as between these two above ...]"]
    return "\n".join(lines)
