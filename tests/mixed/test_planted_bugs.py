"""The mixed test finds bugs that are planted where two features meet.

    make faults NAME=mixed-mutants

Each bug is planted in an interpreter of its own, which runs this file as a program. It tries the
bug's own seed, and then one seed after the other. So a change of the operations only makes the test
slower. The command prints the seeds that have found the bugs: copy them here.
"""

import contextlib
import os
import re
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import pytest

from support.contexts.planted import Mutant, edited, module_source, module_with, plant

pytestmark = pytest.mark.slow

SEEDS_MAX = 150


class Bug(NamedTuple):
    promise: str
    """The promise whose check must fail."""
    seed: int
    """Is tried first."""
    old: str
    """Code that the node has exactly once."""
    new: str


BUGS = {
    "a fork forgets that the model was changed": Bug(
        "W1", 4, "min(history.recounted_seq, last_seq)", "0"
    ),
    "a fork keeps the counts of an earlier model": Bug(
        "W1",
        1,
        "to_extents(await in_thread_if(len(items) > LONG_ITEMS, recount))",
        "extents",
    ),
    "messages that return after an erasure keep the counts of an earlier model": Bug(
        "W1", 27, "(type(item) is MessageItem and item.seq <= recounted_seq)", "False"
    ),
    "messages that return by a pin or a rebuild keep the counts of an earlier model": Bug(
        "W1", 2, "recount=recounts.get(row.seq)", "recount=None"
    ),
    "a fork forgets the summaries of a provider": Bug(
        "H8", 23, "seq for seq in history.provider_summaries if seq in branch", "()"
    ),
    "a recalled block survives an erasure": Bug(
        "H8",
        10,
        "case _ if not scope.reaches(extent):",
        "case _ if type(extent) is not Summary or not scope.reaches(extent):",
    ),
    "a past window keeps text that was made from an erased message": Bug(
        "H8", 3, "if (extents := redacted_extents(old.extents, lost)) != old.extents:", "if False:"
    ),
    "a window does not grow back": Bug(
        "W12",
        2,
        "        if needs_refill:\n            # If the old",
        "        if False:\n            # If the old",
    ),
    "a fork copies the text of another branch": Bug(
        "H8", 1, "row if row.seq in branch else omitted(row)", "row"
    ),
}


@pytest.mark.parametrize("name", BUGS)
@pytest.mark.full
def test_the_mixed_test_finds_a_planted_bug(name: str) -> None:
    planted = subprocess.run(
        [sys.executable, __file__, name],
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[1])},
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    assert planted.stdout, f"none of {SEEDS_MAX} seeds breaks {BUGS[name].promise}"
    seed = int(planted.stdout)
    assert broken_promise(seed) is None, f"seed {seed} also fails without the bug"
    print(f"found by seed {seed}")


@pytest.mark.parametrize("name", BUGS)
def test_the_source_has_the_code_that_a_planted_bug_replaces(name: str) -> None:
    _, _, old, new = BUGS[name]
    compile(edited(module_source(module_with(old)), [(old, new)]), name, "exec")


def broken_promise(seed: int) -> str | None:
    """The message of the assertion that fails in one run of the mixed test."""
    # A bug must be planted before the node's modules are imported.
    from mixed.test_all_operations import live_and_move, run

    with TemporaryDirectory() as folder, contextlib.redirect_stdout(None):
        try:
            run(live_and_move(Path(folder), seed))
        except AssertionError as error:
            return str(error)
    return None


def main(name: str) -> None:
    """Plant a bug, and print the first seed with which the check of its promise fails."""
    promise, first, old, new = BUGS[name]
    plant(Mutant(name, promise, ((module_with(old), old, new),)))
    for seed in dict.fromkeys((first, *range(SEEDS_MAX))):
        if re.match(rf"{promise}\b", broken_promise(seed) or ""):
            print(seed)
            return


if __name__ == "__main__":
    main(sys.argv[1])
