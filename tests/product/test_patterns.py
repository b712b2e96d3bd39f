"""Every regular expression in the product takes linear time, so no text can stall a process.

The work is counted in steps of a backtracking matcher, and never timed. If a pattern fails, the
usual remedies are a lookbehind that lets it start only at the beginning of a run, a possessive
repeat, and a limit such as `{1,200}`.
"""

import re
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from context_windows.tokens.vocabularies import VOCABULARIES
from support.patterns.sources import Unreadable, Use, modules_in, uses_in
from support.patterns.steps import Matcher, compiled_tree, parse
from support.patterns.texts import costly_text, texts

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = (
    "node/context_node",
    "library/context_windows",
    "gateway/context_gateway",
    "operator/context_operator",
    "clients/python/contextstore",
)

QUICK, THOROUGH = 6, 100
"""The number of texts for each repeat in a pattern."""

SAMPLES: dict[str, list[dict[str, Any]]] = {
    # The patterns of the settings are found where they are declared.
    "context_node.base.config.sources.checked": [{"row": SimpleNamespace(pattern=None)}],
    "context_windows.api.history_tools._read": [{"find": "a.a.b"}],
    "context_windows.api.text_search.best_snippets": [
        {"query": "aab aabaab", "texts": ["a"], "each": "(?<![a-z0-9])aab(?![a-z0-9])"}
    ],
    "context_windows.formats.writing.labels.lookalike": [
        {"bracket": "[<{]", "letters": [f"[{each}{each.upper()}]" for each in "saidby"]}
    ],
    "context_windows.refusals.names": [{"link": "a.a.b"}],
    "context_node.http.openapi.document": [{"name": "ContextView"}],
    "context_node.state.search.snippets._matches": [{"term": "a.a.b"}],
    "context_node.state.messages.inline_files._line_patterns": [
        {"chars": 76, "has_returns": True},
        {"chars": 64, "has_returns": False},
    ],
    "contextstore.core.history_tools._read": [{"find": "a.a.b"}],
}
"""Values for the variables of patterns that are built at run time."""

EXEMPT = {
    "context_gateway.server.process.gateway": "It reads only aiohttp's line with its address.",
    "context_node.http.handlers.health.security_policy": "It reads only the console's own page.",
}
"""Patterns that are not linear and never meet a user's text."""

_UNICODE_CLASSES = {
    "L": "a-zA-Zʰǅ中", "Lu": "A-Z", "Ll": "a-z", "Lt": "ǅ", "Lm": "ʰ", "Lo": "中",
    "M": "\u0301", "N": "0-9", "P": ".,'/", "S": "+$",
}  # fmt: skip
"""Some members of each class that tiktoken knows and `re` does not."""


@cache
def product_uses() -> list[Use]:
    uses = uses_in(modules_in([ROOT / package for package in PACKAGES]), SAMPLES)
    return uses + [
        Use(
            f"context_windows.tokens.vocabularies {name}",
            for_python(vocabulary.pattern),
            0,
            "search",
        )
        for name, vocabulary in VOCABULARIES.items()
    ]


def for_python(pattern: str) -> str:
    def members(text: str) -> str:
        return re.sub(r"\\p\{(\w+)\}", lambda name: _UNICODE_CLASSES[name[1]], text)

    def character_class(found: re.Match[str]) -> str:
        return members(found[0] if found[0].startswith("[") else f"[{found[0]}]")

    without_intersections = re.sub(r"&&\[[^]]*\]", "", pattern)
    return re.sub(r"\[(?:\\.|[^]\\])*\]|\\p\{\w+\}", character_class, without_intersections)


def costly(uses: list[Use], effort: int) -> dict[str, str]:
    """The patterns for which four times the input costs more than eight times the work."""
    return {
        use.name: f"{use.method} of {use.pattern!r} in {text}"
        for use in uses
        if (text := costly_text(parse(use.pattern, use.flags), use.method, effort))
    }


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("effort", [QUICK, pytest.param(THOROUGH, marks=pytest.mark.slow)])
@pytest.mark.parametrize("package", [Path(each).name for each in PACKAGES])
def test_four_times_the_input_costs_at_most_eight_times_the_work(package: str, effort: int) -> None:
    uses = [use for use in product_uses() if use.name.startswith(package)]
    assert uses
    assert costly([use for use in uses if use.name not in EXEMPT], effort) == {}


@pytest.mark.slow
@pytest.mark.full
def test_each_exemption_and_each_sample_is_needed() -> None:
    exempt = [use for use in product_uses() if use.name in EXEMPT]
    assert costly(exempt, THOROUGH).keys() == EXEMPT.keys()
    modules = modules_in([ROOT / package for package in PACKAGES])
    for name in SAMPLES:
        module = name.rpartition(".")[0]
        with pytest.raises(Unreadable, match=name):
            uses_in({module: modules[module]}, {})


@pytest.mark.slow
def test_the_matcher_finds_what_re_finds() -> None:
    for use in product_uses():
        tree = parse(use.pattern, use.flags)
        matcher, real = Matcher(tree, use.method), compiled_tree(tree)
        for text in (each.of(count) for each in texts(tree, 20) for count in (1, 3)):
            is_search = use.method == "search"
            found = real.finditer(text) if is_search else [getattr(real, use.method)(text)]
            assert matcher.run(text).spans == [each.span() for each in found if each], (use, text)


@pytest.mark.slow
@pytest.mark.parametrize(
    "source",
    [
        r'KEY = re.compile(r"token[:=](?=\S*\d)\w{4,200}")',
        r'def trim(text): return re.sub(r"\s+$", "", text)',
        r'class Tags: BY_NAME = {"think": [re.compile(rb"<think>.*?</think>", re.DOTALL)]}',
        r'ALL = [re.compile(each).fullmatch for each in ("a", r"\d+\.?\d*")]',
        r'Name = Annotated[str, Meta(pattern="^(?:[a-z]+-?)+$")]',
        'WORD = re.compile("[a-z]+:")\ndef at(text, start): return WORD.match(text, start)',
        'def find(text):\n    tail = "b"\n    return re.findall("a*" + tail, text)',
    ],
)
def test_a_planted_pattern_that_is_not_linear_fails(source: str) -> None:
    assert costly(uses_in({"planted": f"import re\n{source}"}, {}), QUICK)


@pytest.mark.parametrize(
    "source",
    [
        "from re import compile",
        "import re as patterns",
        "import regex",
        "import re\nALL = map(re.compile, ['a*b'])",
        "import re\ndef find(pattern, text): return re.search(pattern, text)",
    ],
)
def test_a_pattern_that_cannot_be_read_fails(source: str) -> None:
    with pytest.raises(Unreadable):
        uses_in({"planted": source}, {})
