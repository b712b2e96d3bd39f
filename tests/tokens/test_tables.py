"""The node's tables count exactly as tiktoken does."""

import asyncio
import string
import subprocess
import sys
import threading
import tomllib
from functools import cache
from pathlib import Path
from random import Random

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from context_node import vocabularies
from context_node._native import TokenTable
from context_windows.tokens import Counters, count_text, tokenizers
from context_windows.tokens.vocabularies import VOCABULARIES
from support.machine.effort import examples

TEXTS = tomllib.loads((Path(__file__).parent / "texts.toml").read_text("utf-8"))
NAMES = [*reversed(VOCABULARIES)]
each_table = pytest.mark.parametrize("name", NAMES)
table = cache(vocabularies.token_table)

# What the patterns tell apart: kinds of white space, cases, contractions, digits, marks, scripts.
FRAGMENTS = [
    *" \t\n\r\u00a0\u3000\x1c\x85\0/.'_aZǅʰ7²の漢・\u0301😀\ud83d\ude00",
    *("  ", "\r\n", "'s", "'LL", "'\u017f", "the", "Word", "1234", "aaaa", "====", "<|endoftext|>"),
]


def check(name: str, text: str) -> None:
    assert table(name).count(text) == len(tokenizers.encoding(name).encode_ordinary(text))


@pytest.mark.slow
@pytest.mark.full
@each_table
def test_a_table_counts_languages_code_and_odd_characters_as_tiktoken(name: str) -> None:
    random = Random(0)
    odd = ["".join(random.choices(FRAGMENTS, k=6)) for _ in range(2000)]
    for text in ("", *TEXTS.values(), *odd):
        check(name, text)


@pytest.mark.slow
@pytest.mark.generated
@each_table
@settings(max_examples=examples(1000))
@given(pieces=st.lists(st.sampled_from(FRAGMENTS) | st.text(max_size=5), max_size=30))
@example(pieces=["a", " " * 300, "7", " " * 300])
def test_a_table_counts_generated_text_as_tiktoken(name: str, pieces: list[str]) -> None:
    check(name, "".join(pieces))


@pytest.mark.slow
@pytest.mark.full
@each_table
@pytest.mark.parametrize("alphabet", ["a", string.ascii_lowercase])
def test_a_table_counts_a_megabyte_without_a_blank_as_tiktoken(name: str, alphabet: str) -> None:
    check(name, "".join(Random(0).choices(alphabet, k=2**20)))


@pytest.mark.slow
@pytest.mark.full
@each_table
def test_a_table_splits_at_the_same_characters_as_tiktoken(name: str) -> None:
    """Each has its own copy of Unicode's tables, and an update may bring new letters to one."""
    for start in (*range(0, 0x34000, 256), 0xE0000, 0xE0100):
        check(name, "".join(f"{chr(code)}'s.a " for code in range(start, start + 256)))


def test_a_table_refuses_damaged_ranks_and_patterns() -> None:
    packed = b"\2\0\0\0\1\2abc"
    with pytest.raises(ValueError, match="cut short"):
        TokenTable(packed[:-1], [(".", False)])
    with pytest.raises(ValueError, match="invalid pattern"):
        TokenTable(packed, [("a(?!b)", False)])
    with pytest.raises(ValueError, match="leave out"):
        TokenTable(packed, [("a", False)]).count("ab")


def test_requests_share_one_load_which_leaves_the_event_loop_free(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    builders = []

    def build(_name: str) -> Counters:
        builders.append(threading.current_thread())
        return Counters(len, len)

    async def load_all() -> None:
        await asyncio.gather(*map(vocabularies.load, ["claude-3-estimate", "claude-4.7-estimate"]))

    monkeypatch.setattr(tokenizers, "_counters", {})
    monkeypatch.setattr(tokenizers, "_build", build)
    asyncio.run(load_all())

    assert count_text("claude2", "Hello") == 5
    assert len(builders) == 1 and builders[0] is not threading.current_thread()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "encodings"), [("context_windows.tokens", 1), ("context_node.server.node", 0)]
)
def test_only_a_node_counts_without_tiktoken(module: str, encodings: int) -> None:
    script = (
        f"import {module}; from context_windows.tokens import count_text, tokenizers;"
        "print(count_text('qwen', 'Hello, world'), len(tokenizers._encodings))"
    )
    assert subprocess.check_output([sys.executable, "-c", script], text=True) == f"3 {encodings}\n"
