"""How much texts have in common, by their words."""

from collections import Counter
from collections.abc import Sequence
from math import fsum, sqrt

from context_node.search.ranking import word_weight
from context_node.search.words import stems


def shared_words(reference: str, texts: Sequence[str]) -> list[float]:
    """For each text, the cosine of its words with those of `reference`, in [0, 1]. A word counts
    once, and the less the more of the texts have it."""
    wanted, *sets = [set(stems(text)) for text in (reference, *texts)]
    counts = Counter(stem for words in (wanted, *sets) for stem in words)
    squares = {stem: word_weight(len(sets) + 1, count) ** 2 for stem, count in counts.items()}

    def square(words: set[str]) -> float:
        return fsum([squares[stem] for stem in words])

    own = square(wanted)
    return [square(wanted & words) / (sqrt(own * square(words)) or 1) for words in sets]
