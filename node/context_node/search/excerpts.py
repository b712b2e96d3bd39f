"""Cuts a long message to the passage that a model needs for a question.

Unlike a snippet, an excerpt keeps its lines, and has the best match in its middle.
"""

import re
from collections import Counter

from context_node.search.words import query_words, stems

_SEGMENT = re.compile(r".{1,60}(?:\s|$)|.{1,60}", re.DOTALL)
"""The unit in which a text is matched. It ends between two words if there are any."""

_SEGMENT_CHARS = 60


def excerpt(text: str, question: str, chars: int) -> str:
    """At most `chars` characters of a text, and `…` at each end that is cut. A short text is
    returned itself. Words of the question count the more, the rarer they are in the text. Without a
    match it is the beginning."""
    if len(text) <= chars:
        return text
    wanted = set(query_words(question))
    found = [
        (each.start(), wanted.intersection(stems(each[0]))) for each in _SEGMENT.finditer(text)
    ]
    matches = [(start, words) for start, words in found if words]
    counts = Counter(word for _, words in matches for word in words)
    best, middle, end = 0.0, 0, 0
    near: Counter[str] = Counter()
    for position, (start, words) in enumerate(matches):
        while end < len(matches) and matches[end][0] - start <= chars // 2:
            near.update(matches[end][1])
            end += 1
        weight = sum(1 / counts[word] for word in sorted(+near))
        if weight > best:
            rarest = min(matches[position:end], key=lambda at: min(map(counts.__getitem__, at[1])))
            best, middle = weight, rarest[0] + _SEGMENT_CHARS // 2
        near.subtract(words)
    first = max(0, min(middle - chars // 2, len(text) - chars))
    last = first + chars
    return f"{'…' if first else ''}{text[first:last].strip('…')}{'…' if last < len(text) else ''}"
