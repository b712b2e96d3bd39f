"""Finds the messages of users that a turn's writer has to check, and what its passes amount to.

Invariant: a writer with a guard gets no window that has or quotes a message which lacks it. Recall,
notes and summaries can quote any visible message of the branch, so all of those count.
"""

from collections.abc import AsyncGenerator, Collection, Sequence
from contextlib import aclosing

from context_node.service.answers.content.messages import Stored
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.stored_answers import StoredAnswers
from context_node.state.api.turns import Checked, Unchecked
from context_node.state.messages.texts import said_text
from context_node.state.shard.branches import Branch
from context_node.state.shard.screening import FLAGS, Check, Pending
from context_windows.messages.parts import RESULT, part_kind
from context_windows.window.extents import Listed, held_ranges
from context_windows.window.ranges import Range, merged, without

LISTED_MAX, LISTED_BYTES_MAX = 32, 1 << 20
"""How much one response lists for one check, besides the turn's own question."""


def flags_of(checks: Collection[Check]) -> int:
    """Return `Append.checks` for a turn's question. A later turn may have a guard, so each question
    needs that."""
    return FLAGS["guard"] | (FLAGS["passages"] if "passages" in checks else 0)


def lacks_guard(ref: ContextRef, seq: int) -> bool:
    """Whether the running turn's guard has yet to pass this question."""
    pending = ref.meta.history.screening.pending.of("guard")
    return "guard" in ref.turn.checks and seq in pending


def due(ref: ContextRef, unread: Collection[int]) -> Pending:
    """Return the ranges whose questions the running turn's writer has to check before it gets a
    window without the messages `unread`."""
    turn, found = ref.turn, Pending()
    if not turn.checks:
        return found
    left_out = _only_in_window(ref, unread)
    for check in turn.checks:
        # The writer searches for the turn's own question anyway.
        own = [turn.last.seq] if check == "passages" else []
        skipped = merged((seq, seq) for seq in (*left_out, *own))
        found = found.with_ranges(check, without(_on_branch(ref, check).ranges, skipped))
    return found


async def listed(history: StoredAnswers, pending: Pending) -> list[Unchecked]:
    """Return the oldest of the messages that `due` has found, those for the guard first."""
    found, own_seq = list[Unchecked](), history.ref.turn.last.seq
    for check in FLAGS:
        ranges, messages, size = pending.of(check), list[Stored](), 0
        async with aclosing(_questions(history, ranges)) as questions:
            async for question in questions:
                messages.append(question)
                size += len(question.body)
                if len(messages) == LISTED_MAX or size > LISTED_BYTES_MAX:
                    break
        # The guard gets that question before the function for passages does.
        if messages and messages[-1].seq < own_seq and own_seq in ranges:
            messages.append(await history.message(own_seq))
        found += [
            Unchecked(_name(check, message), said_text(message.parts), message.body)
            for message in messages
        ]
    return found


async def passed_by(history: StoredAnswers, passed: Sequence[Checked]) -> Pending | None:
    """Return what these passes take out of the record, or None if they change nothing. A pass
    counts only for the revision that was checked, and also for the copies of its message."""
    ref, found = history.ref, Pending()
    origins = ref.meta.history.origins
    for check in {each.check for each in passed}:
        pending, seqs = _on_branch(ref, check), set[int]()
        for named in passed:
            is_due = named.check == check and named.seq in pending
            if is_due and named == _name(check, await history.message(named.seq)):
                seqs.add(named.seq)
        if not seqs:
            continue
        ranges = [(seq, seq) for seq in (origins.family(seqs) if origins else seqs)]
        # The answers between questions leave too, up to the first question that has not passed.
        rest, end_seq = Branch(without(pending.ranges, merged(ranges))), pending.head
        async with aclosing(_questions(history, rest)) as questions:
            if (question := await anext(questions, None)) is not None:
                end_seq = question.seq - 1
        found = found.with_ranges(check, merged([*ranges, *pending.between(1, end_seq)]))
    return None if found == Pending() else found


def _on_branch(ref: ContextRef, check: Check) -> Branch:
    """Return the visible messages of the running turn's branch that are in a check's record."""
    meta, tip_seq = ref.meta, ref.turn.tip_seq
    pending = meta.history.screening.pending.of(check).ranges
    if not pending:
        return Branch([])
    head = None if tip_seq in meta.branch else meta.tree.newest_leaf(tip_seq, meta.last_seq)
    others: list[Range] = without(pending, meta.visible(head).ranges)
    return Branch(without(pending, others))


def _only_in_window(ref: ContextRef, seqs: Collection[int]) -> list[int]:
    """Return those of these messages that a read can leave out, because nothing quotes them."""
    if not seqs or ref.turn.tip_seq not in ref.meta.branch:
        return []
    extents = ref.context.window_extents()
    held = Branch(held_ranges(extents))
    noted = {entry.seq for extent in extents if type(extent) is Listed for entry in extent.entries}
    return [seq for seq in seqs if seq in held and seq not in noted]


async def _questions(history: StoredAnswers, ranges: Branch) -> AsyncGenerator[Stored]:
    async with aclosing(history.each_in(ranges)) as messages:
        async for message in messages:
            # Some formats send tool results with the role "user".
            is_said = bool(message.parts) and part_kind(message.parts[0]) != RESULT
            if message.role == "user" and is_said and not message.is_erased:
                yield message


def _name(check: Check, message: Stored) -> Checked:
    return Checked(check, message.seq, message.fields.get("revision", 0))
