"""Scores messages for a query. The same input gives the same scores on every replica.

    weight = word_weight(messages=600, matching=3)
    own = bm25({seq: sum of the weights of its words}, sizes)
    scores = for_window(own, neighbour_scores(own, branch), sizes)

A size is a number of words. A word counts once in a message, however often it is there.
"""

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from itertools import accumulate
from math import log, sqrt
from typing import Final, TypeVar

from context_node.state.shard.branches import Branch

K1, B = 0.9, 0.4
"""The parameters of BM25, as Anserini has them."""

RARITY_POWER: Final = 1.5
"""BM25 takes the inverse document frequency once, and the cosine of tf-idf twice. A question has
many common words, and no list of stop words fits all languages."""

NEIGHBOUR_SHARE: Final = 0.8
NEIGHBOUR_REACH: Final = 4
"""An answer seldom repeats the words of its question. So a message gets a share of the best score
within this distance, and less with each step."""

SHORT_WORDS: Final = 75
"""About 100 tokens. A longer message must score more to be worth its room in a window."""

MEANING_WORDS: Final = 3
"""A message that means the same as the query counts as about so many words that only it has."""

CHANCE_CLOSENESS: Final = 0.1
"""Unrelated messages come this close to a query; see `embeddings.model.closeness`."""

LISTED_CLOSENESS: Final = 0.2
"""A list of results shows a message without any word of the query from this closeness on."""

REAL_CLOSENESS: Final = 0.4
"""From this closeness on, a message of another context is about the question."""

Key = TypeVar("Key")


def word_weight(messages: int, matching: float) -> float:
    """The weight of a word that `matching` of the `messages` have; above 0."""
    rarity = log(1 + (max(0, messages - matching) + 0.5) / (matching + 0.5))
    return float(rarity**RARITY_POWER)


def best(scores: Mapping[int, float], count: int) -> list[tuple[int, float]]:
    """(seq, score) of the best messages, the best first. Of equal ones the newer is better."""
    ordered = sorted(scores, reverse=True)
    ordered.sort(key=scores.__getitem__, reverse=True)  # Two sorts are faster than one of pairs.
    return [(seq, scores[seq]) for seq in ordered[:count]]


def bm25(weights: Mapping[Key, float], sizes: Mapping[Key, int]) -> dict[Key, float]:
    """The scores of messages, from the summed weights of their words (Robertson and Zaragoza, 2009,
    section 3.4). A message without a size gets none."""
    known = [(key, size) for key in weights if (size := sizes.get(key))]
    if not known:
        return {}
    per_word = K1 * B * len(known) / sum([size for _, size in known])
    base = 1 + K1 * (1 - B)
    return {key: weights[key] * (K1 + 1) / (base + per_word * size) for key, size in known}


def with_meanings(
    scores: Mapping[Key, float],
    closeness: Mapping[Key, float],
    messages: int,
    closeness_min: float = 0,
) -> dict[Key, float]:
    """The scores by words, plus what the closeness of vectors adds in a search of so many
    `messages`. One without a score joins from `closeness_min` on."""
    weight, joined = MEANING_WORDS * word_weight(messages, 1), dict(scores)
    for key, close in closeness.items():
        if close > CHANCE_CLOSENESS and (key in scores or close >= closeness_min):
            joined[key] = scores.get(key, 0) + weight * (close - CHANCE_CLOSENESS)
    return joined


def neighbour_scores(own: Mapping[int, float], branch: Branch) -> dict[int, float]:
    """What messages get from their best neighbour on the branch, which has all seqs of `own`."""
    *starts, count = _starts(branch)
    shares = [
        (side * distance, NEIGHBOUR_SHARE**distance)
        for distance in range(1, NEIGHBOUR_REACH + 1)
        for side in (-1, 1)
    ]
    by_position: dict[int, float] = {}
    for position, score in zip(_positions(own, branch), own.values(), strict=True):
        for step, share in shares:
            if score * share > by_position.get(position + step, 0):
                by_position[position + step] = score * share
    found = {}
    for position, score in by_position.items():
        if 0 <= position < count:
            run = bisect_right(starts, position) - 1
            found[branch.ranges[run][0] + position - starts[run]] = score
    return found


def for_window(
    own: Mapping[int, float], near: Mapping[int, float], sizes: Mapping[int, int]
) -> dict[int, float]:
    """How much each message is worth in a window, also one that only has good neighbours."""
    return {
        seq: by_length(own.get(seq, 0) + near.get(seq, 0), size)
        for seq in {**own, **near}
        if (size := sizes.get(seq))
    }


def by_length(score: float, size: int) -> float:
    """The worth of a message with this score in a window; see `SHORT_WORDS`."""
    return score / sqrt(max(1, size / SHORT_WORDS))


def for_results(own: Mapping[int, float], branch: Branch) -> dict[int, float]:
    """The scores in a list of results. A neighbour adds at most half of a message's own score, so
    that a common word next to a good match stays behind other good matches."""
    seqs = sorted(own)
    positions = _positions(seqs, branch)
    near = dict.fromkeys(seqs, 0.0)
    for at, seq in enumerate(seqs):
        for later in range(at + 1, bisect_right(positions, positions[at] + NEIGHBOUR_REACH)):
            share, other = NEIGHBOUR_SHARE ** (positions[later] - positions[at]), seqs[later]
            near[seq] = max(near[seq], own[other] * share)
            near[other] = max(near[other], own[seq] * share)
    return {seq: score + min(score / 2, near[seq]) for seq, score in own.items()}


def _starts(branch: Branch) -> list[int]:
    """The number of messages before each range of the branch, and that of all."""
    return [*accumulate([last - first + 1 for first, last in branch.ranges], initial=0)]


def _positions(seqs: Iterable[int], branch: Branch) -> list[int]:
    """For each of these messages, how many the branch has before it."""
    firsts, starts = [first for first, _ in branch.ranges], _starts(branch)
    return [starts[run := bisect_right(firsts, seq) - 1] + seq - firsts[run] for seq in seqs]
