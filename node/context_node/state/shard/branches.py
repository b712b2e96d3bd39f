"""Tracks the branches of a chat, which arise when a user edits a question or regenerates an answer.

The messages form a tree, and a branch is the path from the start to one message. A parent always
has a lower seq than its children. The first message has the parent 0.

For example, a chat has four messages, and the user edits message 3. The edit is stored as message
5, and its answer as 6:

    tree.branch(6).ranges    # [(1, 2), (5, 6)]
    tree.siblings([5])       # {5: [3, 5]}
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from operator import itemgetter

import msgspec
from msgspec.structs import replace

from context_windows.window.ranges import Range

BRANCHES_MAX = 10_000
"""The maximum number of branches that edits and regenerated answers may add to one chat. Each takes
about 7 bytes to store."""
LEFT_MAX = 1_000
"""How many earlier branches of a chat can get their old window back when the user returns to them.
A branch is a variant of the conversation, created by editing or regenerating a message."""

_first = itemgetter(0)


@dataclass(frozen=True, slots=True)
class Branch:
    """One version of a conversation, as the seqs of its messages.

    Editing a message or regenerating an answer starts a new branch. If message 3 is a regenerated
    version of message 2, the chat has the branches 1, 2 and 1, 3.
    """

    ranges: list[Range]
    """The seqs of the messages in this variant of the chat, as sorted inclusive ranges that are
    never adjacent. For example, `[(1, 2), (5, 6)]` if the user edited question 3, so that 5 and 6
    replaced 3 and 4."""

    @property
    def head(self) -> int:
        """The seq of the branch's last message, or 0 if the branch is empty."""
        return self.ranges[-1][1] if self.ranges else 0

    def __contains__(self, seq: int) -> bool:
        position = bisect_right(self.ranges, seq, key=_first)
        return position > 0 and seq <= self.ranges[position - 1][1]

    def between(self, first: int, last: int) -> list[Range]:
        """Return this branch's seqs from `first` to `last`, as inclusive ranges. For a branch with
        messages 1, 2, 5 and 6, `between(2, 6)` is `[(2, 2), (5, 6)]`."""
        cut = [(max(low, first), min(high, last)) for low, high in self.ranges]
        return [(low, high) for low, high in cut if low <= high]

    def after(self, seq: int, count: int) -> list[Range]:
        """Return the seqs of up to `count` messages that follow `seq` on this branch of the chat,
        as inclusive `(first, last)` ranges."""
        found = []
        for low, high in self.between(seq + 1, self.head):
            if count <= 0:
                break
            found.append((low, min(high, low + count - 1)))
            count -= high - low + 1
        return found

    def before(self, seq: int, count: int) -> list[Range]:
        """Return the `count` messages that lead up to `seq` in this version of the conversation, as
        ascending (first seq, last seq) ranges."""
        found = []
        for low, high in reversed(self.between(1, seq - 1)):
            if count <= 0:
                break
            found.append((max(low, high - count + 1), high))
            count -= high - low + 1
        return found[::-1]

    def around(self, seq: int, count: int) -> list[Range]:
        """Return the seq ranges that cover message `seq` and up to `count` messages on each side of
        it in this branch."""
        return self.before(seq, count) + self.after(seq - 1, count + 1)

    def shared_seq(self, other: Branch) -> int:
        """Return the seq of the last message before two branches of a chat diverge, or 0 if they
        share none. A chat branches when a message is edited or an answer is regenerated."""
        shared = 0
        for mine, theirs in zip(self.ranges, other.ranges, strict=False):
            if mine[0] != theirs[0]:
                break
            shared = min(mine[1], theirs[1])
            if mine != theirs:
                break
        return shared


class Tree(msgspec.Struct, frozen=True, array_like=True):
    """The branches of a chat, and which one is active. Editing a message or regenerating an answer
    starts a new branch. A chat that has never branched is just `Tree()`."""

    parents: tuple[tuple[int, int], ...] = ()
    """The points at which an edit or a regenerated answer made the chat branch, sorted by seq. For
    example, `(7, 2)` means that message 7 follows message 2. Any message that is not listed follows
    `seq - 1`."""
    head: int | None = None
    """The seq of the last message of the branch that has the window. Usually None, which means the
    newest message. It is set, for example, when the user switches back from a regenerated answer to
    the original."""
    switched_version: int = 0
    """The context's version just after the chat last switched to an alternative history, as when a
    user edits a message or regenerates an answer. 0 if it never has."""
    left: tuple[tuple[int, int], ...] = ()
    """The branches that the chat has switched away from, for example by regenerating an answer.

    Each is a pair: the seq of the branch's last message, and the context's version just before the
    switch.
    """
    pins: tuple[int, ...] = ()
    """The seqs of pinned messages that are out of the conversation for now, for example after an
    edit. If they return, they are pinned again, which protects them from compaction."""
    omitted: tuple[Range, ...] = ()
    """The seq ranges that hold only empty placeholders.

    Forking a chat copies one branch and leaves out the others, such as other variants of a
    regenerated answer. Placeholders fill the gaps, so that the copied messages keep their seqs.
    """
    chosen: int | None = None
    """The head that the user has chosen, while a turn has taken the window on a detour to its own
    branch. Otherwise None, and the user's head is the window's."""

    def omits(self, seq: int) -> bool:
        """Return whether message `seq` is only an empty placeholder.

        Forking a chat copies one branch. Placeholders stand in for the messages of the others, such
        as other variants of a regenerated answer.
        """
        return bool(self.omitted) and seq in Branch(list(self.omitted))

    def may_omit(self, ranges: Iterable[Range], last_seq: int) -> bool:
        """Return whether these ascending ranges are off the active branch, and no other message
        follows one of them. `last_seq` is the seq of the chat's newest message."""
        gaps = Branch(list(ranges))
        links = [*self.parents, *[(last + 1, self.parent(last + 1)) for _, last in gaps.ranges]]
        is_followed = any(parent in gaps and seq not in gaps for seq, parent in links)
        return gaps.head < last_seq and (self.head or 0) not in gaps and not is_followed

    def parent(self, seq: int) -> int:
        """Return the seq of the message that `seq` follows in the conversation, or 0 if there is
        none.

        This is usually `seq - 1`, but an edited question or a regenerated answer continues from an
        earlier message.
        """
        position = bisect_right(self.parents, seq, key=_first)
        if position and self.parents[position - 1][0] == seq:
            return self.parents[position - 1][1]
        return seq - 1

    def branch(self, head: int) -> Branch:
        """Return the path from the start of the chat to the message with seq `head`. It is empty if
        `head` is 0."""
        ranges = []
        # Walk towards the root one run of consecutive seqs at a time, so that the cost depends on
        # the number of branches and not of messages.
        position = len(self.parents)
        while head > 0:
            position = bisect_right(self.parents, head, hi=position, key=_first)
            first, parent = self.parents[position - 1] if position else (1, 0)
            ranges.append((first, head))
            head = parent
        return Branch(ranges[::-1])

    def children(self, seq: int, last_seq: int) -> list[int]:
        """Return the sorted seqs of the messages that directly follow message `seq`.

        There can be several: a question has two if its answer was regenerated once. `last_seq` is
        the seq of the chat's newest message.
        """
        named = [child for child, parent in self.parents if parent == seq]
        return [seq + 1, *named] if seq < last_seq and self.parent(seq + 1) == seq else named

    def siblings(self, seqs: Iterable[int]) -> dict[int, list[int]]:
        """Map each edited or regenerated message in `seqs` to the sorted seqs of all its variants.
        For example, if message 5 is an edit of message 3, `siblings([5])` is `{5: [3, 5]}`."""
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
        """Return the seq of the newest descendant of message `seq`, or `seq` itself if it has none.

        A chat's messages form a tree, which branches at each edit or regenerated answer. `last_seq`
        is the highest seq in the whole tree.
        """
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

    def with_message(self, seq: int) -> Tree:
        """Return this tree with message `seq` added to the end of the active branch. A chat's
        messages form a tree because editing or regenerating one starts a new branch."""
        if self.head is None:
            return self
        return replace(self, parents=(*self.parents, (seq, self.head)), head=None)

    def switched(self, head: int, last_seq: int, version: int) -> Tree:
        """Return a copy of this tree, switched to the branch that ends at message `head`.

        A chat's messages form a tree because editing or regenerating one starts a new branch.
        `last_seq` is the newest seq on any branch. `version` is the context's version number after
        the switch.
        """
        old = last_seq if self.head is None else self.head
        left = [*(each for each in self.left if each[0] != head), (old, version - 1)]
        new_head = None if head == last_seq else head
        return replace(self, head=new_head, switched_version=version, left=tuple(left[-LEFT_MAX:]))

    def up_to(self, last_seq: int, head: int, version: int) -> Tree:
        """Return the chat's tree of messages as it was at an earlier `version` of the chat. The
        tree branches wherever a message was edited or regenerated.

        `last_seq` is the newest message to keep. `head` is the last message of the branch to make
        active.
        """
        left = [(seq, at) for seq, at in self.left if seq <= last_seq and at <= version]
        return Tree(
            self.parents[: bisect_right(self.parents, last_seq, key=_first)],
            None if head == last_seq else head,
            left=tuple(each for each in left if each[0] != head),
            pins=tuple(at for at in self.pins if at <= last_seq),
            omitted=tuple(Branch(list(self.omitted)).between(1, last_seq)),
        )

    def is_valid(self, last_seq: int, version: int) -> bool:
        """Check this record of a chat's branches (its edits and regenerated answers) for impossible
        values.

        `last_seq` and `version` are the chat's latest seq and version number. The record must not
        refer to anything newer.
        """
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
            and (self.chosen is None or 0 <= self.chosen <= last_seq)
            and self.chosen != (last_seq if self.head is None else self.head)
            and 0 not in self.pins
        )


def seqs_in(ranges: Iterable[Range]) -> Iterator[int]:
    """Yield every seq in these inclusive ranges. For example, `[(1, 2), (5, 5)]` yields 1, 2 and
    5."""
    for first, last in ranges:
        yield from range(first, last + 1)


def count_in(ranges: Iterable[Range]) -> int:
    """Return the total number of seqs in these inclusive ranges."""
    return sum([last - first + 1 for first, last in ranges])
