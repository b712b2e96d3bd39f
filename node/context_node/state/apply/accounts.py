"""Books answers and their tokens for whoever pays, and erases those sums."""

import msgspec
from msgspec.structs import replace

from context_node.state.api.accounts import Bill
from context_node.state.api.marks import ESTIMATED
from context_node.state.api.usage import Payer
from context_node.state.shard.accounts import (
    ERASE_USAGE,
    QUARTER_MS,
    Booked,
    Booking,
    Counts,
    EraseUsage,
    Tab,
)
from context_node.state.shard.audit import AuditEvent
from context_node.state.shard.context import ContextMeta
from context_node.state.shard.ledger import Charge, difference
from context_node.state.shard.open_messages import OpenMessage
from context_node.state.shard.shard_state import ShardState
from context_node.state.shard.turns import TurnChange
from context_windows.formats.reading.usage import UNKNOWN_MODEL, TokenUsage
from context_windows.preparation.prepared_messages import PreparedMessage

_ESTIMATED = ESTIMATED.encode()


def book_turn(state: ShardState, meta: ContextMeta, change: TurnChange) -> None:
    """Count the answer that an entry has asked for, and note who pays for the turn's draft."""
    turn, answer = change.new, None
    if change.counted is not None:
        model = meta.config.alias or meta.config.model or UNKNOWN_MODEL
        answer = Booked(state.clock_ms // QUARTER_MS, TokenUsage(model))
        state.changes.book(Booking(change.counted, answer.quarter, model, Counts(answers=1)))
    draft = meta.open_message(turn.draft_seq)
    if turn.bill is not None and draft is not None:
        draft.tab = draft.tab or Tab(turn.bill)
        has_begun = change.old is None or change.old.draft_seq != turn.draft_seq
        if answer is not None and has_begun:
            draft.tab = replace(draft.tab, answer=answer)


def book_message(
    state: ShardState,
    change: TurnChange | None,
    message: PreparedMessage,
    former: OpenMessage | None,
) -> Tab | None:
    """Book the tokens that a message has beyond its `former` revision. Returns what to remember
    while it stays open, or None if nobody pays for it."""
    tab = None if former is None else former.tab
    bill = _bill_of(change, former) or (None if tab is None else tab.bill)
    if bill is None or message.role == "user":
        return None
    if tab is None or tab.bill != bill:
        tab = Tab(bill)
    if (usage := message.usage) is None:
        return tab
    if change is not None and change.booked_ms:
        booked = Booked(change.booked_ms // QUARTER_MS, usage)
        return Tab(bill, booked if _is_estimated(message) else None)

    if tab.answer is not None and tab.answer.usage.model != usage.model:
        for model, count in (tab.answer.usage.model, -1), (usage.model, 1):
            state.changes.book(Booking(bill, tab.answer.quarter, model, Counts(answers=count)))
    reported = (former and former.usage) or TokenUsage(usage.model)
    if tab.estimate is not None:
        reported = difference(tab.estimate.usage, reported)
        _book_estimate(state, bill, tab.estimate, sign=-1)
    added = difference(reported, usage)
    if not _is_estimated(message):
        book_tokens(state, bill, added)
        return Tab(bill)
    added = TokenUsage(usage.model, *[max(0, count) for count in added.counts])
    estimate = Booked(state.clock_ms // QUARTER_MS, added)
    _book_estimate(state, bill, estimate, sign=1)
    answer = tab.answer and replace(tab.answer, usage=TokenUsage(usage.model))
    return Tab(bill, estimate, answer)


def book_dropped(state: ShardState, change: TurnChange, payer: Payer) -> None:
    """Book the estimate for the calls whose output a takeover has dropped."""
    if (usage := change.dropped_usage) is None:
        return
    state.changes.add_charge(Charge(state.clock_ms, payer, usage))
    if change.new.bill is not None:
        _book_estimate(state, change.new.bill, Booked(state.clock_ms // QUARTER_MS, usage), sign=1)


def book_tokens(state: ShardState, bill: Bill, usage: TokenUsage) -> None:
    """Book tokens that a provider has reported."""
    if any(usage.counts):
        quarter = state.clock_ms // QUARTER_MS
        state.changes.book(Booking(bill, quarter, usage.model, Counts(0, *usage.counts)))


def erase_usage(state: ShardState, command: EraseUsage) -> None:
    state.changes.book(command.erased)
    event = AuditEvent(
        state.clock_ms,
        ERASE_USAGE,
        command.actor,
        command.erased.subject,
        command.erased.prefix,
        reached_ms=state.reached_ms,
    )
    state.changes.audit.append((event, ""))


def _bill_of(change: TurnChange | None, former: OpenMessage | None) -> Bill | None:
    """Return the bill of the newest turn, unless the message belongs to an earlier one."""
    if change is None:
        return None
    turns = [turn for turn in (change.old, change.new) if turn is not None]
    is_own = former is None or any(former.seq in (turn.draft_seq, turn.last_seq) for turn in turns)
    return change.new.bill if is_own else None


def _is_estimated(message: PreparedMessage) -> bool:
    if _ESTIMATED not in message.fields:
        return False
    metadata = msgspec.json.decode(b"{%b}" % message.fields).get("metadata", {})
    return metadata.get(ESTIMATED) is True


def _book_estimate(state: ShardState, bill: Bill, estimate: Booked, sign: int) -> None:
    usage = estimate.usage
    counts = Counts(
        estimated_input_tokens=sign * usage.input_tokens,
        estimated_output_tokens=sign * usage.output_tokens,
    )
    state.changes.book(Booking(bill, estimate.quarter, usage.model, counts))
