"""The tree of a history: which message follows which, and which branch is active.

    branch = meta.tree.branch(9)     # the messages from the first one to message 9
    branch.ranges                    # [(1, 2), (5, 6), (9, 9)]
    4 in branch                      # False
    meta.tree.siblings([5])          # {5: [3, 5]}

A message follows its parent, which is the message before it unless the tree names another one. 0 is
the parent of a first message. Invariant: a parent has a lower seq, so seqs ascend along a branch.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from operator import itemgetter

import msgspec
from msgspec.structs import replace

from context_windows.window.ranges import Range

BRANCHES_MAX = 10_000
"""The maximum number of times that a context's history may branch. Each branch takes about 7 bytes
of the context's record."""
LEFT_MAX = 1_000
"""For how many of its previously active branches a chat remembers the version at which the user
switched away. That version locates the branch's window if the user switches back."""

_first = itemgetter(0)


@dataclass(frozen=True, slots=True)
class Branch:
    """One path through a context's tree of messages, from a first message to `head`."""

    ranges: list[Range]
    """The seqs on the branch, as ascending ranges that are not adjacent."""

    @property
    def head(self) -> int:
        """The last message; 0 if there is none."""
        return self.ranges[-1][1] if self.ranges else 0

    def __contains__(self, seq: int) -> bool:
        position = bisect_right(self.ranges, seq, key=_first)
        return position > 0 and seq <= self.ranges[position - 1][1]

    def between(self, first: int, last: int) -> list[Range]:
        """Return which of the messages numbered `first` to `last` are on this path through the
        chat, as inclusive ranges."""
        cut = [(max(low, first), min(high, last)) for low, high in self.ranges]
        return [(low, high) for low, high in cut if low <= high]

    def after(self, seq: int, count: int) -> list[Range]:
        """Return the next `count` seqs on the branch after `seq`."""
        found = []
        for low, high in self.between(seq + 1, self.head):
            if count <= 0:
                break
            found.append((low, min(high, low + count - 1)))
            count -= high - low + 1
        return found

    def before(self, seq: int, count: int) -> list[Range]:
        """Return the last `count` seqs on the branch before `seq`, in ascending order."""
        found = []
        for low, high in reversed(self.between(1, seq - 1)):
            if count <= 0:
                break
            found.append((max(low, high - count + 1), high))
            count -= high - low + 1
        return found[::-1]

    def around(self, seq: int, count: int) -> list[Range]:
        """Return `seq` and up to `count` of the branch's seqs on each side of it."""
        return self.before(seq, count) + self.after(seq - 1, count + 1)

    def shared_seq(self, other: "Branch") -> int:
        """The last message that both branches have; 0 if they have none."""
        shared = 0
        for mine, theirs in zip(self.ranges, other.ranges, strict=False):
            if mine[0] != theirs[0]:
                break
            shared = min(mine[1], theirs[1])
            if mine != theirs:
                break
        return shared


class Tree(msgspec.Struct, frozen=True, array_like=True):
    """The parent of each message in a chat, and which branch is active. A chat branches when a
    message is edited or regenerated; until then, all fields have their defaults."""

    parents: tuple[tuple[int, int], ...] = ()
    """(seq, parent) for each message whose parent is not `seq - 1`, in ascending order."""
    head: int | None = None
    """The last message of the active branch; None if that is the newest message."""
    switched_version: int = 0
    """The context's version after the last switch of the branch; 0 if there was none."""
    left: tuple[tuple[int, int], ...] = ()
    """For each formerly active branch, its last seq and the last version at which it was active."""
    pins: tuple[int, ...] = ()
    """The pinned messages that are hidden or on an inactive branch. Other pins are stored in the
    window."""
    omitted: tuple[Range, ...] = ()
    """If this context is a fork (a copy of one branch of another chat), the seq ranges of the other
    branches, which were not copied. Empty placeholders fill them, so that the copied messages keep
    their seqs."""

    def omits(self, seq: int) -> bool:
        """Return whether message `seq` is only a placeholder, because this context was copied from
        one branch of another chat and the message was on a different branch."""
        return bool(self.omitted) and seq in Branch(list(self.omitted))

    def parent(self, seq: int) -> int:
        """Return the seq of a message's parent, or 0 if it has none."""
        position = bisect_right(self.parents, seq, key=_first)
        if position and self.parents[position - 1][0] == seq:
            return self.parents[position - 1][1]
        return seq - 1

    def branch(self, head: int) -> Branch:
        """The branch that ends at message `head`; an empty one for 0."""
        ranges = []
        position = len(self.parents)
        while head > 0:
            position = bisect_right(self.parents, head, hi=position, key=_first)
            first, parent = self.parents[position - 1] if position else (1, 0)
            ranges.append((first, head))
            head = parent
        return Branch(ranges[::-1])

    def children(self, seq: int, last_seq: int) -> list[int]:
        """The messages that follow message `seq`, ascending. `last_seq` is the newest message."""
        named = [child for child, parent in self.parents if parent == seq]
        return [seq + 1, *named] if seq < last_seq and self.parent(seq + 1) == seq else named

    def siblings(self, seqs: Iterable[int]) -> dict[int, list[int]]:
        """For each message in `seqs` that was edited or regenerated, return the ascending seqs of
        all its variants, such as {5: [3, 5]}."""
        if not self.parents:
            return {}
        families: dict[int, list[int]] = {}
        for seq, parent in self.parents:
            if parent not in families:
                families[parent] = [parent + 1] if self.parent(parent + 1) == parent else []
            families[parent].append(seq)
        # A fork has only placeholders for its source's other branches, so they are no variants.
        parents = {seq: self.parent(seq) for seq in seqs if not self.omits(seq)}
        shown = {
            parent: [each for each in families.get(parent, ()) if not self.omits(each)]
            for parent in set(parents.values())
        }
        found = {seq: shown[parent] for seq, parent in parents.items()}
        return {seq: family for seq, family in found.items() if len(family) > 1}

    def newest_leaf(self, seq: int, last_seq: int) -> int:
        """Return the newest descendant of message `seq`, or `seq` itself if it has none."""
        # A run of consecutive messages is under `seq` if its parent is.
        ends = [first - 1 for first, _ in self.parents] + [last_seq]
        position = bisect_right(self.parents, seq, key=_first)
        under = Branch([(seq, ends[position])])
        for (first, parent), last in zip(
            self.parents[position:], ends[position + 1 :], strict=True
        ):
            if parent in under:
                under.ranges.append((first, last))
        return under.head

    def with_message(self, seq: int) -> "Tree":
        """The tree after the new message `seq` has joined the active branch."""
        if self.head is None:
            return self
        return replace(self, parents=(*self.parents, (seq, self.head)), head=None)

    def switched(self, head: int, last_seq: int, version: int) -> "Tree":
        """Return a copy in which the branch ending at `head` is active from `version` on."""
        old = last_seq if self.head is None else self.head
        left = [*(each for each in self.left if each[0] != head), (old, version - 1)]
        new_head = None if head == last_seq else head
        return Tree(
            self.parents, new_head, version, tuple(left[-LEFT_MAX:]), self.pins, self.omitted
        )

    def up_to(self, last_seq: int, head: int, version: int) -> "Tree":
        """Return a copy without the messages after `last_seq` and the branch switches after
        `version`. Its active branch ends at `head`."""
        left = [(seq, at) for seq, at in self.left if seq <= last_seq and at <= version]
        return Tree(
            self.parents[: bisect_right(self.parents, last_seq, key=_first)],
            None if head == last_seq else head,
            left=tuple(each for each in left if each[0] != head),
            pins=tuple(at for at in self.pins if at <= last_seq),
            omitted=tuple(Branch(list(self.omitted)).between(1, last_seq)),
        )

    def is_valid(self, last_seq: int, version: int) -> bool:
        """Return whether the tree is well-formed for a context with this newest seq and version."""
        seqs = [seq for seq, _ in self.parents]
        named = [*seqs, *self.pins, *[seq for seq, _ in self.left]]
        named += [seq for each in self.omitted for seq in each]
        return (
            len(seqs) <= BRANCHES_MAX
            and len(self.left) <= LEFT_MAX
            and seqs == sorted(set(seqs))
            and all(0 <= parent < seq - 1 for seq, parent in self.parents)
            and all(0 <= seq <= last_seq for seq in named)
            and all(0 <= at <= version for _, at in (*self.left, (0, self.switched_version)))
            and (self.head is None or 0 <= self.head < last_seq)
            and 0 not in self.pins
        )


def seqs_in(ranges: Iterable[Range]) -> Iterator[int]:
    """The seqs of these ranges, in their order."""
    for first, last in ranges:
        yield from range(first, last + 1)


def count_in(ranges: Iterable[Range]) -> int:
    """The number of messages in these ranges."""
    return sum([last - first + 1 for first, last in ranges])
