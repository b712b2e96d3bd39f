"""The ranks in the package are the published ones, and loading them needs no network."""

import hashlib
import socket
import subprocess
import sys
from dataclasses import replace

import pytest

from context_windows.tokens import UnknownTokenizer, is_loaded, tokenizers
from context_windows.tokens.tokenizers import encoding, packed_ranks
from context_windows.tokens.vocabularies import VOCABULARIES
from support.machine.project_tools import tool
from support.machine.tokenizers import preload

make_ranks = tool("make_ranks")

PUBLISHED = make_ranks.PUBLISHED_SHA256
OPENAI = ["o200k_base", "cl100k_base"]


@pytest.mark.slow
@pytest.mark.parametrize("name", PUBLISHED)
def test_the_packed_ranks_unpack_to_the_published_file_byte_for_byte(name: str) -> None:
    published = make_ranks.published(tokenizers.unpack(packed_ranks(name)))
    assert hashlib.sha256(published).hexdigest() == PUBLISHED[name]


@pytest.mark.parametrize("name", OPENAI)
def test_checksums_and_patterns_are_those_of_tiktoken(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    from tiktoken_ext import openai_public

    monkeypatch.setattr(openai_public, "load_tiktoken_bpe", lambda _, expected_hash: expected_hash)
    theirs = getattr(openai_public, name)()
    assert PUBLISHED[name] == theirs["mergeable_ranks"]
    assert VOCABULARIES[name].pattern == theirs["pat_str"]


@pytest.mark.parametrize(
    ("name", "tokens"),
    [("o200k_base", [24912, 2375]), ("cl100k_base", [15339, 1917])],
    ids=["o200k", "cl100k"],
)
def test_known_text_gives_the_published_token_numbers(name: str, tokens: list[int]) -> None:
    assert encoding(name).encode_ordinary("hello world") == tokens


@pytest.mark.slow
def test_loading_and_counting_open_no_socket(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_args: object, **_names: object) -> None:
        raise AssertionError("a socket was opened")

    monkeypatch.setattr(socket, "socket", refuse)
    monkeypatch.setattr(tokenizers, "_counters", {})
    monkeypatch.setattr(tokenizers, "_encodings", {})
    assert not is_loaded("other-estimate")
    preload("cl100k_base")  # tiktoken would download this one.
    assert is_loaded("other-estimate")


def test_an_encoding_is_built_once() -> None:
    assert encoding("o200k_base") is encoding("o200k_base")


def test_an_unknown_tokenizer_is_refused_with_the_known_ones() -> None:
    with pytest.raises(UnknownTokenizer, match=r"'gpt9'; use one of o200k_base, cl100k_base"):
        encoding("gpt9")


def test_altered_ranks_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    altered = replace(VOCABULARIES["cl100k_base"], packed_sha256="0" * 64)
    monkeypatch.setitem(VOCABULARIES, "cl100k_base", altered)
    with pytest.raises(ValueError, match="damaged"):
        packed_ranks("cl100k_base")


def test_packed_ranks_that_are_cut_short_are_refused() -> None:
    packed = make_ranks.pack({b"a": 0, b"bc": 1})
    assert tokenizers.unpack(packed) == {b"a": 0, b"bc": 1}
    with pytest.raises(ValueError, match="cut short"):
        tokenizers.unpack(packed[:-1])


def test_ranks_with_holes_are_not_packed() -> None:
    with pytest.raises(ValueError, match="holes"):
        make_ranks.pack({b"a": 0, b"b": 2})


@pytest.mark.slow
def test_importing_the_package_does_not_load_ranks() -> None:
    check = (
        "from context_windows.tokens import *; raise SystemExit(any(map(is_loaded, TOKENIZERS)))"
    )
    assert subprocess.run([sys.executable, "-c", check], check=False).returncode == 0
