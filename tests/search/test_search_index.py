"""The search index of a state database, compared with a dictionary of its messages."""

import json
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from context_node._native import WordMatches
from context_node.state.search.words import stems
from context_node.state.shard.context import SEQ_BITS, rowid
from context_node.storage.databases.rows import StateChanges
from context_node.storage.databases.search_index import (
    BLOCK_ROWS,
    BLOCK_WORDS_MAX,
    ROWS_PER_STEP,
)
from context_node.storage.databases.state_store import StateStore

WORDS = [f"w{number}" for number in range(2 * BLOCK_WORDS_MAX)]


def body(words: list[str]) -> bytes:
    return json.dumps({"parts": [{"type": "text", "text": " ".join(words)}]}).encode()


def found(store: StateStore, words: list[str], first: int, last: int) -> dict[str, list[int]]:
    if len(words) > 255:
        return found(store, words[:255], first, last) | found(store, words[255:], first, last)
    matches = WordMatches(words, ROWS_PER_STEP)
    list(store.search.search(matches, [(first, last)]))
    best = matches.best([1] * len(words), [], ROWS_PER_STEP, ROWS_PER_STEP)
    return {
        word: sorted(at for at, _, own, _ in best if position in own)
        for position, word in enumerate(words)
    }


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_the_index_follows_appends_replacements_erasures_and_purges(
    tmp_path: Path, seed: int
) -> None:
    rng, last_seqs = Random(seed), {1: 0, 2: 0, 3: 0}
    model: dict[int, list[str]] = {}

    def put(flush: StateChanges, at: int) -> None:
        long = rng.sample(WORDS, BLOCK_WORDS_MAX + rng.randint(0, 1))
        model[at] = long if rng.random() < 0.03 else rng.choices(WORDS[:30], k=rng.randrange(9))
        flush.changes.messages.append((at, body(model[at]), b""))

    with closing(StateStore(str(tmp_path / "state.db"), 0)) as store:
        for step in range(30):
            flush, ordinal = StateChanges(store.applied()), rng.choice(list(last_seqs))
            for _ in range(rng.choice((1, 60, 200))):
                last_seqs[ordinal] += 1
                put(flush, rowid(ordinal, last_seqs[ordinal]))
            put(flush, rng.choice(list(model)))
            flush.changes.erased_messages = [rng.choice(list(model))]
            del model[flush.changes.erased_messages[0]]
            store.flush(flush)
            if step == 20:
                flush = StateChanges(store.applied())
                flush.changes.purged = [2]
                store.flush(flush)
                assert store.vacuum()
                del last_seqs[2]
                model = {at: words for at, words in model.items() if at >> SEQ_BITS != 2}

            for ordinal in (1, 2, 3):
                first = rowid(ordinal, rng.randrange(BLOCK_ROWS))
                span = range(first, first + rng.randrange(1, ROWS_PER_STEP))
                words = [*rng.sample(WORDS[:30], 3), rng.choice(WORDS[30:]), "unknown"]
                assert found(store, words, span[0], span[-1]) == {
                    word: [at for at in span if word in model.get(at, ())] for word in words
                }
                assert store.search.sizes(span) == {
                    at: len(model[at]) for at in span if at in model
                }
        assert store.query("SELECT count(*) FROM search_blocks")[0][0] > 1


def test_a_block_takes_the_most_words_that_its_messages_can_have(tmp_path: Path) -> None:
    words, first = WORDS[:BLOCK_WORDS_MAX], rowid(1, BLOCK_ROWS)
    with closing(StateStore(str(tmp_path / "state.db"), 0)) as store:
        flush = StateChanges(store.applied())
        flush.changes.messages = [(first + n, body(words), b"") for n in range(BLOCK_ROWS + 2)]
        store.flush(flush)

        assert store.query("SELECT count(*) FROM search_words") == [(2,)]
        block = [*range(first, first + BLOCK_ROWS)]
        assert found(store, words, block[0], block[-1]) == dict.fromkeys(words, block)


def test_no_word_of_a_long_text_is_cut() -> None:
    assert stems("running 東京\n" * 20_000) == stems("running 東京") * 20_000
