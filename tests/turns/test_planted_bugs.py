"""The reference of the generated test finds bugs that are planted in the rules of turns.

Each bug is planted in an interpreter of its own, which runs this file as a program. It tries the
bug's own seed, and then one seed after the other. So a change of the workload only makes the test
slower. With `-rP`, pytest prints the seeds that have found the bugs: copy them here.
"""

import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import pytest

from support.contexts.planted import Mutant, edited, module_source, module_with, plant

pytestmark = pytest.mark.slow

SEEDS_MAX, ROUNDS = 400, 150


class Bug(NamedTuple):
    rule: str
    """The rule of the reference that must report it."""
    seed: int
    """Is tried first."""
    old: str
    """Code that the node has exactly once."""
    new: str


BUGS = {
    "a retry ignores the messages after the broken answer": Bug(
        "PAGE",
        7,
        "return seq == meta.head_seq or (writer.regenerate",
        "return seq in meta.branch or (writer.regenerate",
    ),
    "a writer whose turn was stopped may write to the next": Bug(
        "FENCE",
        4,
        'return self.state == "running" and self.turn.token == token',
        'return self.state == "running"',
    ),
    "an answer is placed after a question that its model has not read": Bug(
        "WINDOW",
        0,
        "before_seq = next(iter(unread), 0) if is_placed else 0",
        "before_seq = 0",
    ),
    "a start is not recorded": Bug(
        "CANCELLED",
        1,
        "if id in turn.started or id in start]",
        "if id in turn.started]",
    ),
    "a retry takes its calls for approved": Bug(
        "UNAPPROVED",
        38,
        "approved=tuple(id for id in approved if id in runnable),",
        "approved=runnable,",
    ),
    "a request that only waits retries": Bug(
        "WAITING",
        3,
        "if is_replaceable and not only_waits:",
        "if is_replaceable:",
    ),
    "an unknown outcome keeps no place for the real result": Bug(
        "LATE",
        1,
        'open=outcome == "unknown")',
        "open=False)",
    ),
    "an entry is applied although another write came first": Bug(
        "ENDING",
        7,
        "if (meta.version, meta.turn) != (change.version, change.old) or is_closed:",
        "if is_closed:",
    ),
    "a member stops the owner's answer": Bug(
        "OTHERS",
        7,
        'is_owner_free = stop.user == "" and not waiting',
        "is_owner_free = not waiting",
    ),
    "a withdrawal brings cleared calls back": Bug(
        "RETURNED",
        17,
        "[message for message in answer if message.seq > hiding.cleared_seq]",
        "[*answer]",
    ),
    "rejecting one person's question hides another's": Bug(
        "OTHERS",
        7,
        "[each for each in asked if not senders.is_foreign(each, question)]",
        "asked",
    ),
    "a copy names no origin": Bug(
        "RECORD",
        0,
        'copy_of=stored.fields.get("copy_of", stored.seq),',
        "copy_of=0,",
    ),
    "a withdrawal stays in its own chat": Bug(
        "COPY",
        5,
        "await self._reach_forks(context_id, seqs, how.reason)",
        "pass",
    ),
    "a regeneration copies nothing": Bug(
        "PAGE",
        1,
        "added = await history.added_behind(answer, cut_seq) or []",
        "added = []",
    ),
}


@pytest.mark.full
@pytest.mark.parametrize("name", BUGS)
def test_the_generated_test_finds_a_planted_bug(name: str) -> None:
    path = [str(Path(__file__).parents[1]), *filter(None, [os.environ.get("PYTHONPATH")])]
    planted = subprocess.run(
        [sys.executable, __file__, name],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(path)},
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    assert planted.stdout, f"none of {SEEDS_MAX} seeds breaks {BUGS[name].rule}"
    seed = int(planted.stdout)
    assert broken_rule(seed) is None, f"seed {seed} also fails without the bug"
    print(f"found by seed {seed}")


@pytest.mark.parametrize("name", BUGS)
def test_the_source_has_the_code_that_a_planted_bug_replaces(name: str) -> None:
    _, _, old, new = BUGS[name]
    compile(edited(module_source(module_with(old)), [(old, new)]), name, "exec")


def broken_rule(seed: int) -> str | None:
    # A bug must be planted before the node's modules are imported.
    from support.random_chats.rules import Broken
    from support.random_chats.sites import play_on_one_node

    with TemporaryDirectory() as folder:
        try:
            play_on_one_node(Path(folder), seed, ROUNDS)
        except Broken as broken:
            return str(broken).partition(":")[0]
    return None


def main(name: str) -> None:
    """Plant a bug, and print the first seed with which its rule reports it."""
    rule, first, old, new = BUGS[name]
    plant(Mutant(name, "H10", ((module_with(old), old, new),)))
    for seed in dict.fromkeys((first, *range(SEEDS_MAX))):
        if broken_rule(seed) == rule:
            print(seed)
            return


if __name__ == "__main__":
    main(sys.argv[1])
