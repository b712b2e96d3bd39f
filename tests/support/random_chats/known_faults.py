"""The rules that the node breaks today.

A chat that meets one of these faults ends, and the run goes on in a new chat. One with a seed is
also a strict expected failure in `tests/turns/test_generated.py`, so its entry has to go when it is
mended.
"""

import re
from collections.abc import Callable
from typing import NamedTuple

from support.random_chats.rules import Broken
from support.random_chats.window_reference import WindowReference


class Fault(NamedTuple):
    seed: int | None
    """One of the first hundred that finds it. A rarer fault has None, and no expected failure."""
    pattern: str
    """Matches the message of the broken rule. Keep it narrow, or it hides other faults."""
    needs: Callable[[WindowReference], object] = lambda _: True


KNOWN_FAULTS = {
    "withdrawing a reply of the staff takes the answer before it": Fault(
        14, r"(UNRELATED|OTHERS|NAMED): .*withdraw of the staff's reply"
    ),
    "a withdrawal takes a tombstone for the end of an answer": Fault(
        None, r"(UNRELATED|OTHERS|NAMED): .*withdraw.* in a chat with tombstones"
    ),
    "a withdrawn answer stays in the owner's forks": Fault(
        67, r"COPY: the withdrawn .* stay in a fork"
    ),
    "what is withdrawn stays in its copies on other branches": Fault(
        67,
        r"RETURNED: .* stay on another branch"
        r"|NAMED: .*withdraw of the question (\d+) has left \[\1\]",
    ),
    "a retry goes on with a withdrawn answer": Fault(14, r"RETURNED: .* goes on with a withdrawn"),
    "the calls of a withdrawn answer are kept twice": Fault(
        None, r"ONCE: .* has \['z[cr].* twice", lambda windows: windows.has_kept
    ),
    "a withdrawn answer that has got a late result cannot be asked again": Fault(
        71, r"STATUS: .* 'idempotency_conflict'.*'withdrawn-"
    ),
    "a withdrawal fails if a step is erased meanwhile": Fault(
        None, r"STATUS: .*'withdraw'.* was erased, and takes no metadata"
    ),
    "a withdrawal brings back the cleared beginning of an answer": Fault(
        None, r"RETURNED: .* has the cleared beginning of an answer"
    ),
    "an answer is not found if a question that it has read is hidden": Fault(
        46, r"ENDING: .* follows the ending .* and a hidden question"
    ),
    "erasing an attempt leaves its text in the next": Fault(
        71, r"ERASED: .* erase of the step \d+ has left .* in \['the step"
    ),
    "a model reads somebody else's later question that was stopped": Fault(
        96, r"SENDER: .* has the stopped .* of somebody else"
    ),
    "a member who is erased in a deleted chat stays a member": Fault(
        12, r"ROLE: after \['erase member'\] in a deleted chat"
    ),
    "erasing a member leaves the answer to a question that was erased before": Fault(
        9, r"(NAMED: .*erase member has left|COPY: an erased member's) .* with tombstones"
    ),
    "erasing a member takes the calls of somebody else's withdrawn answer": Fault(
        91,
        r"(UNRELATED|OTHERS): .*(erase member erased the|erasure of a member took)",
        lambda windows: windows.has_kept,
    ),
    "a late result does not reach the calls of a withdrawn answer": Fault(
        None, r"KEPT: .* lacks zr"
    ),
    "a result that is sent again after a turn was given up is stored twice": Fault(
        None, r"ONCE: zr\d+x is on a branch twice"
    ),
    "a window that is rebuilt after a summary lacks messages": Fault(
        15, r"MISSING: the chat's window lacks", lambda windows: windows.was_rebuilt
    ),
    "a regeneration stops somebody else's waiting question": Fault(
        None, r"OTHERS: \w+'s regenerate dropped"
    ),
    "a writer that was only slow, or whose chat has got a branch, loses its passages": Fault(
        3, r"PASSAGES: .* whose branch has changed, has the passages \[\]"
    ),
    "a question that another answer has passed stands in the wrong place": Fault(
        57, r"WINDOW: .* whose question was left behind, (ends in an answer|has z[ac]\d+x before)"
    ),
    "a step moves before its question, to the calls of a withdrawn answer": Fault(
        77, r"WINDOW: .* has z[acr]\d+x before", lambda windows: windows.has_kept
    ),
}


def name_of(broken: Broken, windows: WindowReference) -> str | None:
    """Return the known fault that explains a broken rule, if there is one."""
    for name, fault in KNOWN_FAULTS.items():
        if re.match(fault.pattern, str(broken)) and fault.needs(windows):
            return name
    return None
