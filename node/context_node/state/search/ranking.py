"""Ranks messages by their relevance to a search query, using BM25 and optionally embeddings.

Rare words count more than common ones, but repeating a word in a message does not raise its score.
Messages next to a match can get a bonus. The same input gives the same scores on every replica.
"""

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from itertools import accumulate
from math import log, sqrt
from typing import Final

from context_node.state.shard.branches import Branch

K1, B = 0.9, 0.4
"""The parameters of the BM25 ranking formula. The values are the defaults of the Anserini search
toolkit."""

RARITY_POWER: Final = 1.5
"""How strongly search favours rare words: a word's inverse document frequency is raised to this
power. Plain BM25 uses 1, and tf-idf cosine uses 2. Discounting common words takes the place of a
stop word list, which could not cover all languages."""

NEIGHBOUR_SHARE: Final = 0.8
NEIGHBOUR_REACH: Final = 4
"""A message that matches a search also raises the scores of this many messages on each side. This
finds answers, which rarely repeat the words of their question."""

SHORT_WORDS: Final = 75
"""The length, in words, above which recall lowers a message's search score (about 100 tokens).
Short messages are preferred because they use less of the window's budget."""

MEANING_WORDS: Final = 3
"""The weight of semantic similarity in a search score, relative to keyword matches. A perfect
semantic match scores about as much as matching this many very rare words."""

CHANCE_CLOSENESS: Final = 0.1
"""Embedding similarity up to this value adds nothing to a search score, because even unrelated
messages reach it."""

LISTED_CLOSENESS: Final = 0.2
"""The minimum embedding similarity for a message to appear in search results without containing any
word of the query."""

REAL_CLOSENESS: Final = 0.4
"""A message from one of the user's other chats counts as relevant to a question, even without
matching words, if its embedding similarity is at least this high."""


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


def bm25[Key](weights: Mapping[Key, float], sizes: Mapping[Key, int]) -> dict[Key, float]:
    """Return the BM25 search score of each message (Robertson and Zaragoza, 2009, section 3.4).

    For each message, `weights` gives the total weight of the query words that it contains, and
    `sizes` gives its length in words. Messages missing from `sizes` are left out.
    """
    known = [(key, size) for key in weights if (size := sizes.get(key))]
    if not known:
        return {}
    per_word = K1 * B * len(known) / sum([size for _, size in known])
    base = 1 + K1 * (1 - B)
    return {key: weights[key] * (K1 + 1) / (base + per_word * size) for key, size in known}


def with_meanings[Key](
    scores: Mapping[Key, float],
    closeness: Mapping[Key, float],
    messages: int,
    closeness_min: float = 0,
) -> dict[Key, float]:
    """Combine keyword search and semantic search into one score per message.

    Args:
        scores: Each message's keyword score.
        closeness: Each message's embedding similarity to the query.
        messages: How many messages were searched. Keyword scores grow with this
            number, so similarities are scaled to match.
        closeness_min: The similarity that a message needs if it matches no keyword.
    """
    weight, joined = MEANING_WORDS * word_weight(messages, 1), dict(scores)
    for key, close in closeness.items():
        if close > CHANCE_CLOSENESS and (key in scores or close >= closeness_min):
            joined[key] = scores.get(key, 0) + weight * (close - CHANCE_CLOSENESS)
    return joined


def neighbour_scores(own: Mapping[int, float], branch: Branch) -> dict[int, float]:
    """Give a share of each search match's score to the messages around it. Closer messages get
    more.

    `own` has the matches' scores and the result has their neighbours', both by seq. `branch` lists
    the conversation's seqs, and must include every match.
    """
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
    """Score the messages that recall could add to a window. The arguments and the result are keyed
    by seq.

    Args:
        own: Each message's search score.
        near: Its bonus for being close to other matching messages.
        sizes: Its word count. Long messages are penalized.
    """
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
    """Boost the search scores of messages that are close to other matches in the chat.

    `own` maps seqs to their original scores, and the result maps them to the boosted ones. `branch`
    lists the conversation's seqs in order.
    """
    seqs = sorted(own)
    positions = _positions(seqs, branch)
    near = dict.fromkeys(seqs, 0.0)
    for at, seq in enumerate(seqs):
        for later in range(at + 1, bisect_right(positions, positions[at] + NEIGHBOUR_REACH)):
            share, other = NEIGHBOUR_SHARE ** (positions[later] - positions[at]), seqs[later]
            near[seq] = max(near[seq], own[other] * share)
            near[other] = max(near[other], own[seq] * share)
    # The bonus is capped, so that a weak match next to a strong one still ranks low.
    return {seq: score + min(score / 2, near[seq]) for seq, score in own.items()}


def _starts(branch: Branch) -> list[int]:
    """Return the running total of messages over the seq ranges in `branch`, starting at 0.

    For example, the ranges [(1, 2), (5, 7)] hold 2 and 3 messages, which gives [0, 2, 5].
    """
    return [*accumulate([last - first + 1 for first, last in branch.ranges], initial=0)]


def _positions(seqs: Iterable[int], branch: Branch) -> list[int]:
    """Convert seqs to zero-based positions within one branch of a chat. If the branch consists of
    the seqs 1, 2 and 5, then seq 5 has position 2."""
    firsts, starts = [first for first, _ in branch.ranges], _starts(branch)
    return [starts[run := bisect_right(firsts, seq) - 1] + seq - firsts[run] for seq in seqs]
