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
"""The parameters of the BM25 ranking formula. The values are the defaults of the Anserini search
toolkit."""

RARITY_POWER: Final = 1.5
"""The exponent of the inverse document frequency, between BM25's 1 and tf-idf cosine's 2. It
discounts the common words of a question, since no stop word list fits all languages."""

NEIGHBOUR_SHARE: Final = 0.8
NEIGHBOUR_REACH: Final = 4
"""A message that matches a search also raises the scores of this many messages on each side. This
finds answers, which rarely repeat the words of their question."""

SHORT_WORDS: Final = 75
"""The number of words (about 100 tokens) above which a message's search score is reduced when
choosing messages to quote in a window, because long quotes take more room."""

MEANING_WORDS: Final = 3
"""How much embedding similarity counts in a search score: a perfect match is worth about this many
matching words that occur in no other message."""

CHANCE_CLOSENESS: Final = 0.1
"""The embedding similarity that unrelated messages reach by chance; see
`embeddings.model.closeness`."""

LISTED_CLOSENESS: Final = 0.2
"""The embedding similarity from which a message is a search result even without a matching word."""

REAL_CLOSENESS: Final = 0.4
"""The embedding similarity from which a message of another context counts as relevant."""

Key = TypeVar("Key")


def word_weight(messages: int, matching: float) -> float:
    """Return the positive weight of a word that occurs in `matching` out of `messages` messages.
    Rarer words weigh more."""
    rarity = log(1 + (max(0, messages - matching) + 0.5) / (matching + 0.5))
    return float(rarity**RARITY_POWER)


def best(scores: Mapping[int, float], count: int) -> list[tuple[int, float]]:
    """Return (seq, score) of the `count` best messages, best first. Newer messages win ties."""
    ordered = sorted(scores, reverse=True)
    ordered.sort(key=scores.__getitem__, reverse=True)  # Two sorts are faster than one of pairs.
    return [(seq, scores[seq]) for seq in ordered[:count]]


def bm25(weights: Mapping[Key, float], sizes: Mapping[Key, int]) -> dict[Key, float]:
    """Return each message's BM25 score (Robertson and Zaragoza, 2009, section 3.4). `weights` has
    the summed weight of its matching words, and `sizes` its length in words. Messages missing from
    `sizes` are left out."""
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
    """Add embedding similarity to the keyword scores. `messages` is the number of messages
    searched. A message without a keyword match needs a similarity of at least `closeness_min`."""
    weight, joined = MEANING_WORDS * word_weight(messages, 1), dict(scores)
    for key, close in closeness.items():
        if close > CHANCE_CLOSENESS and (key in scores or close >= closeness_min):
            joined[key] = scores.get(key, 0) + weight * (close - CHANCE_CLOSENESS)
    return joined


def neighbour_scores(own: Mapping[int, float], branch: Branch) -> dict[int, float]:
    """Return a search bonus, by seq, for the messages near a match: a share of the match's score
    that falls with distance. `own` has the scores of the matches, which must all be on `branch`."""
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
    """Return the scores that decide which older messages are quoted in a window. Each is the
    message's `own` search score plus its bonus for being `near` a match, reduced for a long
    message."""
    return {
        seq: by_length(own.get(seq, 0) + near.get(seq, 0), size)
        for seq in {**own, **near}
        if (size := sizes.get(seq))
    }


def by_length(score: float, size: int) -> float:
    """Reduce the score of a long message, because it takes more room in a window. `size` is in
    words."""
    return score / sqrt(max(1, size / SHORT_WORDS))


def for_results(own: Mapping[int, float], branch: Branch) -> dict[int, float]:
    """Return the final scores for a list of search results: each message's `own` score, plus a
    bonus if a nearby message matches too. The bonus is at most half of the own score, so weak
    matches stay low."""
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
    """Return how many messages come before each seq range of a branch, and then the total. The
    ranges [(1, 2), (5, 7)] give [0, 2, 5]."""
    return [*accumulate([last - first + 1 for first, last in branch.ranges], initial=0)]


def _positions(seqs: Iterable[int], branch: Branch) -> list[int]:
    """Return the zero-based position of each message on the branch."""
    firsts, starts = [first for first, _ in branch.ranges], _starts(branch)
    return [starts[run := bisect_right(firsts, seq) - 1] + seq - firsts[run] for seq in seqs]
