"""Finds the places where a text can be cut without cutting a sentence.

    whole_sentences("Hi. Never do this:\\n1. Pay. 2. Sign.")    # ["Hi. ", "Never do this:\\n1. …"]

`sentences.split_sentences` also cuts long sentences and lists, so that ranking stays cheap. But a
part may mean the opposite of the whole, so a quote begins and ends only at the places found here. A
list is one sentence with its introduction, and so is a block of code or the text after a heading.

Invariant: no result depends on the version of Unicode.
"""

import re
from itertools import pairwise

HEADING_CHARS_MAX = 60
"""A line this short without a full stop may be the heading of what follows."""

_SPACES = " \t\r\n\xa0\u3000"
_WIDE_STOPS = "\u3002\uff01\uff1f\uff61"
"""The full stops of Chinese and Japanese, which no space follows."""
_STOPS = ".!?\u037e\u0589\u061f\u06d4\u0964\u0965\u0f0d\u104b\u1362\u1367\u17d4" + _WIDE_STOPS
"""Also those of Greek, Armenian, Arabic, Urdu, India, Tibetan, Burmese, Ethiopic and Khmer."""
_CLOSERS = "\"')]*_\xbb\u2019\u201d\u300d\u300f\uff09"
_FENCE = "```"
_LOWER_CASE = "a-z\xdf-\xf6\xf8-\xff\u03ac-\u03ce\u0430-\u045f\u0561-\u0586"

_GAP = re.compile(
    f"[{_STOPS}\\n](?:(?<=[{_WIDE_STOPS}\\n])|(?=[{re.escape(_CLOSERS)}]*+[{_SPACES}]))"
    f"(?:(?<=\\n)|[{_STOPS}{re.escape(_CLOSERS)}]*+)(?:[{_SPACES}]*\\n|(?<!\\n)[{_SPACES}]*+|)"
)
"""Matches from the possible end of a sentence to the beginning of the next one, or of its line."""
_LIST_LINE = re.compile(
    r"[ \t]{2}|\t|[ *]{0,4}(?:[-+*\u2022] |\||(?:\d\d?|[A-Za-z])[.)][ *]|\d\d?[\u3001\uff0e])",
    re.ASCII,
)
_GOES_ON = re.compile(
    f"[ ]{{0,200}}+(?:[{_LOWER_CASE},;\u3001\uff0c\u201d\u300d\u300f\uff09]|\u3068|\u3063\u3066)"
)
"""Matches what cannot begin a sentence, such as a lower-case letter or Japanese "to"."""
_ABBREVIATION = re.compile(
    r"(?:(?<![\w\xc0-\u052f])(?:[\w\xc0-\u052f]|[A-Z][a-z]{1,3}|[\u0400-\u04ff]{2,3}"
    r"|approx|bzw|ca|etc|excl|ggf|incl|inkl|vs)|\.)\.$",
    re.ASCII,
)


def whole_sentences(text: str, start: int = 0) -> list[str]:
    """Return the sentences that begin at `start` or later, each with the white space after it."""
    gaps = _GAP.finditer(text, max(0, start - 1))
    starts = [gap.end() for gap in gaps if begins_sentence(text, gap.end())]
    cuts = dict.fromkeys([*([] if start else [0]), *starts, len(text)])
    return [text[first:end] for first, end in pairwise(cuts)]


def begins_sentence(text: str, position: int) -> bool:
    """Whether a sentence certainly ends before `position`, and another begins there."""
    near = text[max(0, position - 2 * HEADING_CHARS_MAX) : position]
    before = near.rstrip(_SPACES)
    gap, last = near[len(before) :], before.rstrip(_CLOSERS)[-1:]
    if not last or position >= len(text) or last in ":,;\u3001\uff0c\uff1a":
        return False
    if is_list_line(text, text.rfind("\n", 0, position) + 1) or text.count(_FENCE, position) % 2:
        return False
    is_continued = bool(_GOES_ON.match(text, position))
    if last in _STOPS and "\n" in gap:
        return True
    if last in _WIDE_STOPS:
        return not is_continued
    if last in _STOPS:
        if last != "." and before.endswith(last):
            return bool(gap)
        is_number = "0" <= text[position] <= "9"
        return bool(gap) and not (is_continued or is_number or _ABBREVIATION.search(before[-9:]))
    end = position - len(gap)
    line_start = text.rfind("\n", 0, end) + 1
    if "\n" not in gap or is_continued:
        return False
    if is_list_line(text, line_start) or before.endswith(_FENCE):
        return True
    return gap.count("\n") > 1 and end - line_start > HEADING_CHARS_MAX


def goes_on(before: str, text: str) -> bool:
    """Whether `text` reads as the rest of an unfinished sentence."""
    return before.rstrip(_CLOSERS)[-1:] not in _STOPS and bool(_GOES_ON.match(text))


def is_list_line(text: str, line_start: int = 0) -> bool:
    """Whether a line is an item of a list or a row of a table, or is indented below one."""
    return bool(_LIST_LINE.match(text, line_start))
