"""`make test` gives the same result each time, because its property tests draw fixed examples."""

import sys
from importlib import import_module
from pathlib import Path

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st


def drawn() -> list[str]:
    examples: list[str] = []

    @seed(0)
    @given(st.text())
    def draw(text: str) -> None:
        examples.append(text)

    draw()
    return examples


def test_only_a_seed_gives_new_examples_and_none_is_saved(pytestconfig: pytest.Config) -> None:
    assert settings().derandomize == (pytestconfig.getoption("hypothesis_seed") is None)
    assert settings().database is None


@pytest.mark.slow
def test_examples_do_not_depend_on_what_earlier_tests_have_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = drawn()
    (tmp_path / "many_literals.py").write_text(repr([f"word {number}" for number in range(5_000)]))
    monkeypatch.syspath_prepend(tmp_path)
    import_module("many_literals")
    assert drawn() == before
    del sys.modules["many_literals"]
