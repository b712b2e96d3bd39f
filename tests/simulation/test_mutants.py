"""Checks that every planted bug still fits the source. `make faults NAME=sim-mutants` plants and
finds them."""

import pytest

from simulation.mutants import MUTANTS, Mutant
from support.contexts.planted import edited, module_source

pytestmark = pytest.mark.slow

MUTANTS_MIN = 40


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_the_source_has_the_code_that_a_planted_bug_replaces(mutant: Mutant) -> None:
    for module in {module for module, _, _ in mutant.edits}:
        source = module_source(module)
        changed = edited(source, [(old, new) for name, old, new in mutant.edits if name == module])
        compile(changed, module, "exec")
        assert changed != source


def test_there_are_enough_planted_bugs_and_each_names_its_rule() -> None:
    assert len(MUTANTS) >= MUTANTS_MIN
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS)
    assert all(mutant.cites for mutant in MUTANTS)


def test_code_that_is_not_in_the_source_exactly_once_is_an_error() -> None:
    with pytest.raises(ValueError, match="0 times"):
        edited("a = 1\n", [("b = 2", "b = 3")])
    with pytest.raises(ValueError, match="2 times"):
        edited("a = 1\na = 1\n", [("a = 1", "a = 2")])
