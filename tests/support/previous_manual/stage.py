"""The checks of a manual against a later product. Each returns its problems, as sentences."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from support.previous_manual.blocks import Block, Manual
from support.previous_manual.breaks import Break, mismatches
from support.previous_manual.names import KINDS, describe
from support.previous_manual.old_tests import OldTests
from support.previous_manual.removals import removals
from support.previous_manual.resources import refusals

RUN, CHECKED, UNACCOUNTED = "run", "checked statically", "unaccounted"


def static_failures(manual: Manual, source: Path, product: Path) -> dict[str, str]:
    """The details of each failure. `source` is that of the manual's own release."""
    old, new = describe(source, manual), describe(product, manual)
    return removals(manual, old, new) | refusals(manual, product)


def problems_of_tests(old: OldTests, tests: Sequence[str], breaks: Sequence[Break]) -> list[str]:
    """A listed test would hide any further failure. So it runs again with the edits of its breaks,
    which also shows that their steps work."""
    failed = old.run(tests)
    problems = mismatches(dict.fromkeys(sorted(failed), "see above"), breaks, of_tests=True)
    old.edit({text: new for each in breaks for text, new in each.edits.items()})
    mended = [test for test in sorted(failed) if _has_edits(test, breaks)]
    failed_again = old.run(mended) if mended else set()
    return problems + [f'"{test}" fails in spite of its edits' for test in sorted(failed_again)]


def account(
    manual: Manual, run: set[Block], reasons: Mapping[str, list[str]]
) -> dict[str, list[Block]]:
    """The blocks by their check, or else by the reason why they have none."""
    groups: dict[str, list[Block]] = {name: [] for name in (RUN, CHECKED, *reasons, UNACCOUNTED)}
    for block in manual.blocks:
        listed = [reason for reason, where in reasons.items() if any(map(block.matches, where))]
        if block in run:
            group = RUN
        elif listed:
            group = listed[0]
        elif any(map(block.matches, KINDS.values())):
            group = CHECKED
        else:
            group = UNACCOUNTED
        groups[group].append(block)
    return groups


def _has_edits(test: str, breaks: Sequence[Break]) -> bool:
    causes = [each for each in breaks if each.covers(test)]
    return bool(causes) and all(each.edits for each in causes)
