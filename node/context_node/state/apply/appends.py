"""Appends messages to a chat's history and its window, and compacts the window if necessary.

Appending a message with the id of an unfinished one updates that message instead. This is how a
streaming answer is saved as it grows.
"""

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

import msgspec

from context_node.state.api.errors import Stale, Unprocessable
from context_node.state.api.results import Appended
from context_node.state.api.searches import RecallResult
from context_node.state.api.sent import decode_sent
from context_node.state.api.usage import Payer, add_usage
from context_node.state.apply.accounts import book_message
from context_node.state.apply.archive_positions import bring_back
from context_node.state.apply.chat_previews import may_be_preview, note_question
from context_node.state.apply.checks import (
    check_active,
    check_guards,
    check_messages_to_append,
    check_unevictable,
    conflict,
    model_basis,
)
from context_node.state.apply.files import add_files, check_files, drop_files
from context_node.state.apply.late_answers import aside_position, later_question, open_question
from context_node.state.apply.late_summaries import has_late_summary
from context_node.state.apply.origins import with_origin
from context_node.state.apply.passages import drop_stale_passages
from context_node.state.apply.pins import with_unit
from context_node.state.apply.quote_cleanups import check_may_quote
from context_node.state.apply.ratings import note_complaints
from context_node.state.apply.readers import note_messages
from context_node.state.apply.recalls import compact_with_recall, question_position
from context_node.state.apply.screening import note_user_message
from context_node.state.apply.switches import carry_out_switch, check_may_branch, prepare_switch
from context_node.state.apply.unread_questions import is_followed_only_by, unread_questions
from context_node.state.shard.branches import count_in
from context_node.state.shard.changes import Found
from context_node.state.shard.commands import AppendMessages, FoundCall, PutConfig, StoredMessage
from context_node.state.shard.context import (
    HISTORY_TOKENS_MAX,
    Context,
    ContextMeta,
    IdRow,
    extra_tokens,
    rowid,
)
from context_node.state.shard.derived import DerivedMessages, may_be_derived
from context_node.state.shard.erasures import without_summaries
from context_node.state.shard.guessed_budgets import raise_guess, set_served
from context_node.state.shard.hiding import Hiding
from context_node.state.shard.ledger import Charge, difference
from context_node.state.shard.message_ids import (
    DIGEST_BYTES,
    find_revision,
    first_result,
    known_rows,
    with_former,
)
from context_node.state.shard.open_messages import OpenMessage
from context_node.state.shard.policies import first_config
from context_node.state.shard.shard_state import CommandOutcome, Event, ShardState, not_found
from context_node.state.shard.sharing import continues_withheld_turn
from context_node.state.window.stored_items import encode_info, info_decoder, passages_extent
from context_node.state.window.tombstones import with_revision, without_entries
from context_windows.compaction import previous_rules
from context_windows.compaction.compacting import compact
from context_windows.compaction.pauses import arrival
from context_windows.compaction.plan import Outcome, Plan
from context_windows.compaction.shortening import with_earlier_edits
from context_windows.compaction.speaker_changes import note_speaker
from context_windows.formats.reading.usage import COUNT_MAX
from context_windows.messages.parts import PROVIDER_SUMMARY, RESULT
from context_windows.messages.rewrites import is_overtaken
from context_windows.preparation.prepared_messages import PreparedMessage
from context_windows.window.items import (
    GREETED_PROMPT_MAX,
    SYSTEM_ROLES,
    Info,
    Item,
    MessageItem,
    as_message,
    live_item,
    may_precede_prompt,
    message_items,
    timestamp,
)
from context_windows.window.returns import missing_calls
from context_windows.window.speakers import as_spoken
from context_windows.window.synthetic_items import MarkerItem, list_entries
from context_windows.window.units import link
from context_windows.window.window import Window

# Replicas must agree on this value, which is part of revision 1 of the state machine.
QUESTIONS_MAX = 8
"""How many recent user messages a context tracks in order to match answers to questions. This
matters when a user asks again before the previous answer has arrived."""


class Growth(NamedTuple):
    """Describes which messages of an append request are already stored.

    Such overlap is normal, because a client saves a streaming answer by sending it again as it
    grows.
    """

    rows: list[IdRow]
    """The stored seq, content hash and other details of each message that the client has sent again
    in this append."""
    position: int | None
    """The index of the message in this append request that updates an answer that is still
    streaming, or None if no message does."""


class Thinking(NamedTuple):
    """Tracks which reasoning blocks of a streaming answer can no longer be sent back to the model.

    An agent's answer can span several model calls. If the window is compacted between two calls,
    Claude rejects the reasoning from before the compaction.
    """

    window_version: int
    """The version number of the window that was sent in the latest model call. An agent may make
    several calls for one answer."""
    overtaken_call: str | None = ""
    """Marks how much of an answer's reasoning predates the last change to the window, such as a
    compaction. Claude rejects such reasoning.

    - "": none of it.
    - A tool call's id: everything up to that call.
    - None: all of it is assumed to, because no call id marks the boundary.
    """

    def overtaken_in(self, message: PreparedMessage) -> int:
        """Return how many content blocks at the start of a streaming answer were written before the
        window was last compacted or edited.

        Any reasoning in those blocks must not be sent again, because Claude rejects reasoning once
        earlier messages have changed.
        """
        if self.overtaken_call == "":
            return 0
        # Find the boundary by tool call id, not by position, because an app may omit reasoning
        # parts from one save and include them in the next.
        ids = [part.call_id for part in message.parts]
        return next(
            (
                position
                for position in range(len(ids), 0, -1)
                if ids[position - 1] == self.overtaken_call
            ),
            len(ids),
        )


def append(state: ShardState, index: int, command: AppendMessages, found: Found) -> CommandOutcome:
    """Apply a command that appends messages to a context, or updates a streaming message.

    `index` is the command's Raft log index, and `found` holds the database rows needed to recognise
    a retry. If the command is refused, this raises `ApiError` and changes nothing.
    """
    context = state.contexts.get(command.context_id)
    check_messages_to_append(command.messages)
    for message in command.messages:
        if message.files:
            check_files(state, command.context_id, message.files)
        if message.hidden and context is not None and context.meta.history.hiding is not None:
            context.meta.history.hiding.check_room()
    if context is None:
        return _carry_out_append(state, _create_context(state, index, command), command, [])
    known = None
    if command.recall is not None and command.recall.shared is not None:
        check_may_quote(state, context, command.recall.shared)
    if command.key is not None:
        known = state.known_key(context, command.key, command.rules, found)
    if command.turn is not None and command.turn.replaces_seq:
        return _revise(state, context, command, _replacing(context, command.turn.replaces_seq))
    if known is None and (found.ids or context.fresh_ids):
        rows = known_rows(context, command.messages, found)
        if rows:
            growth = find_growth(context.meta, command.messages, rows, state.clock_ms)
            if growth is not None:
                return _revise(state, context, command, growth)
            known = first_result(context.meta.tree, command.messages, rows)
    # A retry gets its original result, even if the checks below would fail by now.
    if known is not None:
        return known, None
    check_active(context)
    check_guards(command, context.meta.version, context.meta.last_seq)
    if command.parent is not None or context.meta.tree.head is not None:
        return _branch_off(state, context, command)
    is_beginning = context.meta.history.prompt_seq == context.meta.last_seq
    check_unevictable(context.window, command, is_beginning=is_beginning)
    missing = missing_calls(context.window, command.messages)
    if missing and context.meta.last_seq:
        _check_found(command, missing)
        return _carry_out_append(state, context, command, _return_calls(context, command, missing))
    return _carry_out_append(state, context, command, [])


def append_draft(
    state: ShardState, context: Context, command: AppendMessages, draft: PreparedMessage
) -> CommandOutcome:
    """Append the empty answer that keeps a place for a turn's model. This cannot fail."""
    alone = AppendMessages(command.context_id, command.at_ms, command.rules, (draft,))
    return _carry_out_append(state, context, alone, [], is_draft=True)


def _replacing(context: Context, seq: int) -> Growth:
    """Describe an append whose first message replaces the open message `seq`, whatever its id."""
    info = info_decoder.decode(context.recent_row(seq)[2])
    return Growth([IdRow(seq, info.version, info.tokens, bytes(DIGEST_BYTES))], 0)


def _create_context(state: ShardState, index: int, command: AppendMessages) -> Context:
    """Create a missing context for an append with `create=true`.

    Raises `ApiError`, and creates nothing, if the append lacks that option or is invalid.
    """
    if command.create is None or (command.parent is not None and command.parent.seq):
        raise not_found(command.context_id)
    check_guards(command, 0, 0)
    check_unevictable(Window(), command, is_beginning=True)
    config = first_config(
        PutConfig(command.context_id, command.at_ms, command.rules, command.create),
        state.policies,
    )
    if command.basis is not None and command.basis != model_basis(config):
        raise Stale("The messages were counted for another model.")
    state.checked_preamble(config)
    return state.create(index, command.context_id, config)


def _branch_off(state: ShardState, context: Context, command: AppendMessages) -> CommandOutcome:
    """Append messages after an earlier message, as when a user edits a question or regenerates an
    answer."""
    meta, switch = context.meta, None
    if command.parent is not None:
        switch = prepare_switch(state, context, command.parent, command.rules)
    window, parent, prompt_seq = context.window, meta.head_seq, meta.history.prompt_seq
    if switch is not None:
        window, parent, prompt_seq = switch.window, switch.head.seq, switch.head.prompt_seq
    check_may_branch(meta, parent)
    check_unevictable(window, command, is_beginning=prompt_seq == parent)
    missing = missing_calls(window, command.messages) if parent else []
    _check_found(command, missing)
    # All checks have passed. Nothing below may raise, because the state changes from here on.
    # The switch increments the context's version, and the append then does so again.
    if switch is not None:
        carry_out_switch(state, context, switch, command.rules)
    result, event = _carry_out_append(
        state, context, command, _return_calls(context, command, missing)
    )
    if switch is not None and event is not None:
        event = msgspec.structs.replace(event, compacted=True)
    return result, event


def _revise(
    state: ShardState, context: Context, command: AppendMessages, growth: Growth
) -> CommandOutcome:
    """Apply an append that updates an unfinished message, such as an answer that is still
    streaming. Any new messages in the command are appended after it."""
    check_active(context)
    meta, window, (rows, position) = context.meta, context.window, growth
    check_guards(command, meta.version, meta.last_seq)
    known, new = list(command.messages[: len(rows)]), command.messages[len(rows) :]
    if new and rows[-1].seq not in meta.branch:
        raise conflict(
            context,
            f"Message {rows[-1].seq} is not on the active branch. Save it alone, and append the"
            " other messages with `parent`.",
        )
    if new:
        check_may_branch(meta, meta.head_seq)
    former, head, joining = None, meta.head_seq, new
    if position is not None:
        seq, revised = rows[position].seq, known.pop(position)
        if revised.hidden and meta.is_visible(seq):
            raise Unprocessable(
                f"A revision cannot hide message {seq}; use PUT /messages/{seq}/hidden.",
                field="hidden",
            )
        former, window = _prepare_revision(context, rows[position])
        head = meta.tree.parent(seq) if former.is_at_end else head
        joining = (revised, *new) if former.is_in_window else new
        # A tool call that the leader found in this message's old content must not be brought back,
        # because that content is being replaced.
        found = [
            FoundCall(each.call_id) if any(row.seq == seq for row in each.unit) else each
            for each in command.found
        ]
        command, new = msgspec.structs.replace(command, found=tuple(found)), (revised, *new)
    command = msgspec.structs.replace(command, messages=new)
    check_unevictable(window, command, is_beginning=meta.history.prompt_seq >= head)
    missing = missing_calls(window, joining)
    _check_found(command, missing)
    # All checks have passed. Nothing below may raise, because the state changes from here on.
    context.window = window
    late = _return_calls(context, command, missing)
    resent = Resent(rows[0].seq, rows[-1].seq, sum([message.tokens for message in known]))
    return _carry_out_append(state, context, command, late, former, resent)


def _prepare_revision(context: Context, row: IdRow) -> tuple[FormerRevision, Window]:
    """Prepare to update a streaming message, which `row` identifies.

    Returns `(the message's state before the update, the window to put the update into)`. If the
    message is last in the context's window, the returned window lacks it, so that the caller can
    append its new version.
    """
    meta, window, seq = context.meta, context.window, row.seq
    opened, (_, body, encoded) = meta.open_message(seq), context.recent_row(seq)
    assert opened is not None
    info, is_visible = info_decoder.decode(encoded), meta.is_visible(seq)
    is_at_end = is_visible and seq == meta.open_seq
    if is_at_end:
        window.unload_closed(seq)  # the message and its unit remain as `recent`
    items = window.recent if is_at_end else window.items if is_visible else ()
    own = [item for item in message_items(items) if item.seq == seq]
    # A message that compaction has removed does not return. But one that is missing although the
    # window was never rewritten had nothing to show so far (only tool results without a call), so
    # its update may join the window.
    is_blank = is_visible and (
        info.first_version > window.rewritten_version
        or all(part.is_unseen() for part in info.parts)
    )
    is_listed = any(entry.seq == seq for entry in list_entries(items))
    # A message at the window's end is taken out, so that its update can simply be appended.
    rest, is_rewritten = without_message(window, seq) if is_at_end else (window, False)
    former = FormerRevision(
        row=row,
        opened=opened,
        info=info,
        size_bytes=len(body),
        thinking=read_thinking(window, own, row),
        is_pinned=any(item.pinned for item in own),
        is_at_end=is_at_end,
        is_in_window=is_at_end or is_blank or bool(own),
        is_rewritten=is_rewritten if is_at_end else is_blank or bool(own) or is_listed,
        items=window.count - rest.count,
        shortened=own[0] if len(own) == 1 and (own[0].skipped or own[0].cuts) else None,
    )
    return former, rest


def _check_found(command: AppendMessages, missing: list[str]) -> None:
    """Raise `Stale` if an append has tool results whose calls must first be fetched from the
    history. The leader then fetches the calls into `command.found`, and retries.

    `missing` lists the ids of the required calls that are not in the window.
    """
    if not {found.call_id for found in command.found}.issuperset(missing):
        raise Stale("A tool call has left the window.", calls=missing)


def _return_calls(context: Context, command: AppendMessages, missing: list[str]) -> list[int]:
    """Put tool calls back into the window if they left it before their results arrived. A model
    needs to see each result with its call.

    `missing` lists the ids of those calls. Returns the seqs of the messages that contain the
    restored calls.
    """
    if not missing:
        return []
    units = {found.call_id: found.unit for found in command.found}
    items = context.window.items
    seqs = []
    for call_id in missing:
        if units[call_id] and not any(call_id in item.call_ids() for item in items):
            new = with_unit(items, units[call_id])
            if new is not None:
                items = new
                seqs.append(next(item.seq for item in items if call_id in item.call_ids()))
    if seqs:
        context.window.replace_items(items)
    return seqs


class FormerRevision(NamedTuple):
    """The previous state of a message that is being updated, such as a streaming answer that is
    saved again with more text."""

    row: IdRow
    opened: OpenMessage
    info: Info
    size_bytes: int
    thinking: Thinking
    is_pinned: bool
    is_at_end: bool
    """Whether the streaming message being updated is the last one in the window. If so, it can
    simply be removed and appended again with its new content."""
    is_in_window: bool
    """Whether a streaming message belongs in the window after an update to its content. False if,
    for example, it was already dropped to make room."""
    is_rewritten: bool
    """Whether updating this streaming message changes earlier content of the window, instead of
    only extending its end. That happens, for example, if newer messages already follow it."""
    items: int
    """The number of window entries that were removed when a streaming message's old content was
    taken out, to be replaced by its new content."""
    shortened: MessageItem | None
    """If compaction had shortened the message that is being updated, this is the shortened form.
    The updated message is then shortened in the same way."""


class Resent(NamedTuple):
    """The messages in an append request that were already stored, such as a streaming answer that
    is being updated.

    `tokens` is the total token count of those whose content has not changed.
    """

    first_seq: int
    last_seq: int
    tokens: int


def _carry_out_append(
    state: ShardState,
    context: Context,
    command: AppendMessages,
    late: list[int],
    former: FormerRevision | None = None,
    resent: Resent | None = None,
    *,
    is_draft: bool = False,
) -> CommandOutcome:
    """Store the messages of a validated append, and compact the window if necessary.

    Args:
        late: The seqs of old tool calls that this append has brought back into the
            window by supplying their results.
        former: The previous state of the streaming message being updated, if any.
        resent: Any messages in the request that were already stored.
        is_draft: Whether the message is a turn's new draft, which comes without the turn.
    """
    meta, window = context.meta, context.window
    has_left_scope = meta.sharing.received_in is not None and state.leave_scope(context)
    items_before, earlier_ms = window.count, meta.last_message_at_ms if meta.last_seq else 0
    had_labels = window.has_labels
    passages = passages_extent(context.window_extents()) if meta.had_passages else None
    meta.version += 1
    items = _add_messages(state, context, command, former, late, is_draft=is_draft)
    note_messages(meta, command)
    turn = meta.turn if command.turn is None else command.turn.new
    has_lost_passages = passages is not None and drop_stale_passages(window, passages.seq, turn)
    _mark_changes(state, context, former, late)
    if command.extra_tokens is not None:
        context.calibrate(command.extra_tokens)
    if command.served_budget is not None:
        set_served(context, command.served_budget, command.at_ms, state.policies)
    if command.guessed_budget is not None:
        raise_guess(context, command.guessed_budget, command.rules)
    plan = state.plan(context, command.rules)
    outcome, recalled = _compact_after_append(context, command, plan, items, former, earlier_ms)
    for found in command.found:
        bring_back(state, context, found.unit)
    is_rewritten = outcome.changed or bool(late) or (former is not None and former.is_rewritten)
    # The context's policy may have changed its instructions, its tools or its scope.
    is_rewritten |= meta.window.preamble.version is None or has_left_scope
    is_rewritten |= has_lost_passages
    # Claude takes its thinking back only after the same messages as it has read.
    returning_seq = None if command.turn is None else command.turn.returning_seq
    is_rewritten |= returning_seq is not None
    has_new_labels = window.has_labels != had_labels
    is_rewritten |= has_new_labels
    is_inside = former is not None and not former.is_at_end
    if is_rewritten:
        changed_seq = items[0].seq + 1 if is_inside and former and former.is_in_window else None
        first_unread = 0 if command.turn is None else command.turn.before_seq
        unread = unread_questions(meta, plan.revision, first_unread)
        if changed_seq and is_followed_only_by(context, items[0].seq, unread):
            changed_seq = None
        changed_seq = returning_seq or changed_seq
        state.note_rewrite(
            context,
            outcome,
            "append",
            changed_seq=0 if has_new_labels else changed_seq,
            unread=unread,
        )
    elif len(items) > is_inside:
        has_quotes = recalled is not None and bool(recalled.seqs)
        has_hidden = meta.history.hiding is not None and any(m.hidden for m in command.messages)
        needs_record = has_quotes or has_hidden
        at_end = None if is_inside else former
        added = items[is_inside:]
        _note_extension(state, context, added, items_before, at_end, needs_record, plan.revision)
    first_seq, last_seq = items[0].seq, items[-1].seq
    estimate = sum([message.tokens for message in command.messages])
    if resent is not None:
        first_seq, last_seq = resent.first_seq, max(last_seq, resent.last_seq)
        estimate += resent.tokens
    result = Appended(first_seq, last_seq, meta.version, estimate, outcome.forced, None, recalled)
    state.touch(context)
    state.remember(context, command.key, command.rules, result)
    return result, Event(
        "message",
        context.id,
        items[0].seq,
        [item.original for item in items],
        # Streams report the revision of an earlier message itself.
        compacted=(outcome.changed or has_new_labels) if is_inside else is_rewritten,
        forced=outcome.forced,
        over_budget=window.tokens > plan.budget,
        grown=former is not None,
    )


def _compact_after_append(
    context: Context,
    command: AppendMessages,
    plan: Plan,
    items: list[MessageItem],
    former: FormerRevision | None,
    earlier_ms: int,
) -> tuple[Outcome, RecallResult | None]:
    """Fit the window to its budget after `items` were appended, and apply recall if the command
    asks for it. Returns `(compaction outcome, recall result or None)`.

    Args:
        former: If the command updates a streaming message, that message's previous state.
        earlier_ms: The time of the previous message, or 0. After a long pause, the
            provider's prompt cache has expired, and a policy may compact early.
    """
    position = None if command.recall is None else question_position(command.messages)
    # The last revision of an open message has its place in the window already.
    is_revised_question = former is not None and position == 0
    # An app may append a question only with its answer, whose call has renewed the cache.
    is_answered = len(items) > 1 and any(item.role == "assistant" for item in items)
    came = arrival(items[-1], 0 if is_answered else context.meta.last_message_at_ms, earlier_ms)
    if command.recall is None or position is None or is_revised_question:
        return compact(context.window, plan, came), None
    is_previous = previous_rules.apply_to(plan.revision, up_to=5)  # Recall ignored pauses.
    outcome, recalled = compact_with_recall(
        context, plan, command.recall, items[position].seq, None if is_previous else came
    )
    if command.recall.embeddings != "off":
        recalled = msgspec.structs.replace(recalled, embeddings=command.recall.embeddings)
    return outcome, recalled


def _add_messages(
    state: ShardState,
    context: Context,
    command: AppendMessages,
    former: FormerRevision | None,
    late: list[int],
    *,
    is_draft: bool,
) -> list[MessageItem]:
    """Add the command's messages to the chat's history and window, and return them as window items.

    Args:
        former: If the command updates a streaming message, that message's previous state.
        late: An output list. If a message is inserted in the middle of the window, such as
            a delayed tool result next to its call, the seq at that place is added.
        is_draft: Whether the message is a turn's new draft, and so no aside.
    """
    meta, window, items = context.meta, context.window, []
    first_seq, replaced = meta.last_seq + 1, former
    revision = command.rules.compaction_revision
    has_asides = not previous_rules.apply_to(revision, up_to=4)
    # An imported chat is dated by its first message, not by the import.
    if first_seq == 1 and 0 < command.messages[0].at_ms < meta.created_at_ms:
        meta.history.began_at_ms = command.messages[0].at_ms
    for message in command.messages:
        precedes = 0
        if command.turn is not None:
            precedes = _unseen_question(context, command.turn.before_seq, message, replaced)
            if replaced is None and precedes == command.turn.new.last.seq:  # a copy of an aside
                precedes = aside_position(context, precedes, revision)
        elif replaced is not None:
            precedes = replaced.info.precedes
        elif message.window_version is not None and message.window_version < meta.version - 1:
            precedes = later_question(context, message.window_version, first_seq)
        elif has_asides and not is_draft:
            precedes = aside_position(context, open_question(context, message), revision)
        if message.usage is not None and not (command.turn and command.turn.booked_ms):
            _charge(state, context, command.payer or Payer(), message, replaced)
        if replaced is None and _follows_greeting(context, message, revision):
            meta.history.prompt_seq = meta.head_seq
        sent = (
            b"" if replaced is None else (command.turn and command.turn.sent) or replaced.info.sent
        )
        tab = book_message(state, command.turn, message, replaced and replaced.opened)
        item = _record_message(state, context, message, replaced, precedes, revision, sent)
        if tab is not None and (opened := meta.open_message(item.seq)) is not None:
            opened.tab = tab
        if replaced is not None and replaced.shortened is not None:
            item = with_earlier_edits(item, replaced.shortened, replaced.info.parts)
        is_shown = not message.hidden if replaced is None else replaced.is_in_window
        if is_shown and item.role == "user":
            note_speaker(window, item, command.rules.compaction_revision)
            item = as_message(as_spoken(item, window.speakers))
        items.append(item)
        if replaced is not None and not replaced.is_at_end:
            if replaced.is_rewritten:
                window.replace_items(without_entries(window.items, (item.seq, item.seq)))
            if replaced.is_in_window:
                window.replace_items(with_revision(window.items, item, has_asides=has_asides))
                window.is_discount_due = True
        elif message.hidden and replaced is None:
            hiding = meta.history.hiding or Hiding()
            meta.history.hiding = hiding.with_hidden([(item.seq, item.seq)], meta.version)
            if item.pinned and revision > 6:  # The tree keeps the pin until the message is shown.
                meta.tree = msgspec.structs.replace(meta.tree, pins=(*meta.tree.pins, item.seq))
        elif item.is_plain and not precedes:
            window.join_plain(item)
        else:
            late.extend(window.join(item))
        if not item.is_plain:
            _note_provider_summary(context, item)
        sources = _sources(message, command.rules.compaction_revision)
        if sources or (sources is None and may_be_derived(item.body)):
            derived = meta.history.derived or DerivedMessages()
            meta.history.derived = derived.with_message(item.seq, item.body, sources)
        # Only the command's first message can be a revision.
        replaced = None
    return items


def _sources(message: PreparedMessage, revision: int) -> tuple[tuple[str, int], ...] | None:
    """Return the record of a message's sources. A replica of 0.6 would not store it."""
    return message.sources if revision > 6 else None


def _follows_greeting(context: Context, message: PreparedMessage, revision: int) -> bool:
    """Whether this is a system message before which only the assistant has spoken."""
    meta = context.meta
    if message.role not in SYSTEM_ROLES or meta.last_seq >= GREETED_PROMPT_MAX:
        return False
    if context.window.count != count_in(meta.branch.ranges):  # A missing one may be the user's.
        return False
    if previous_rules.apply_to(revision, up_to=5):
        return False
    return all(
        type(item) is MessageItem and may_precede_prompt(item.role, item.parts)
        for item in context.window.items
    )


def _unseen_question(
    context: Context, seq: int, message: PreparedMessage, former: FormerRevision | None
) -> int:
    """Return the question before which the window shows a turn's message, or 0. `seq` is the first
    that the turn's model has not seen."""
    if former is not None:
        return former.info.precedes or (seq if seq < former.row.seq else 0)
    # A result finds its place by its call.
    is_result = any(part.kind == RESULT for part in message.parts)
    return seq if seq in context.meta.branch and not is_result else 0


def _charge(
    state: ShardState,
    context: Context,
    payer: Payer,
    message: PreparedMessage,
    former: FormerRevision | None,
) -> None:
    """Add an answer's billed tokens to the usage statistics.

    A streaming answer is saved repeatedly, so only the increase since its previous save (`former`)
    counts.

    Call this before adding the answer to the window. The statistics include the tokens that
    compaction saved, which depends on the window that the model saw.
    """
    usage = message.usage
    assert usage is not None
    at_ms = min(message.at_ms or state.clock_ms, state.clock_ms)
    # A streamed answer is one model call, so later saves add only the difference.
    if former is None or former.opened.usage is None:
        left_out = _saved_tokens(context, usage.input_tokens, former.row.estimate if former else 0)
        state.changes.add_charge(Charge(at_ms, payer, usage, left_out))
    elif any((added := difference(former.opened.usage, usage)).counts):
        state.changes.add_charge(Charge(at_ms, payer, added, calls=0))


def _saved_tokens(context: Context, billed: int, own: int) -> int:
    """Estimate the input tokens that one model call saved by using the window instead of the whole
    chat.

    Args:
        billed: The call's input tokens, as reported by the provider.
        own: How many of the chat's tokens are this call's output, and so were not input.
    """
    meta, preamble = context.meta, extra_tokens(context.meta)
    window = whole = context.window.tokens - own
    if meta.window.trimmed_for:
        # Only the total is known, so hidden messages and other branches count at the average size.
        visible = count_in(meta.visible().ranges)
        whole = max(window, (meta.history.tokens - own) * visible // max(1, meta.last_seq))
    # The app may have sent its whole history, or have read the window for a smaller budget.
    is_window = not billed or window <= 2 * (billed - preamble) <= 2 * window
    return min(max(0, whole - (window if is_window else billed - preamble)), COUNT_MAX, whole)


def _note_provider_summary(context: Context, item: Item) -> None:
    history = context.meta.history
    if PROVIDER_SUMMARY in [part.kind for part in item.parts]:
        history.provider_summaries = tuple(sorted({*history.provider_summaries, item.seq}))


def _mark_changes(
    state: ShardState, context: Context, former: FormerRevision | None, late: list[int]
) -> None:
    """Record which existing messages an append has changed, so that a summary of their old content
    is rejected. Also close any streaming messages that have timed out.

    Args:
        former: If the append updated a streaming message, its previous state.
        late: The seqs of other affected messages, such as an old tool call whose
            result has just arrived.
    """
    meta = context.meta
    if meta.opened and meta.opened[0].seq < meta.last_seq:
        context.seal_overdue(state.clock_ms)
    # A summary must not overwrite changes that its writer has not seen (W6).
    for call_seq in late:
        context.mark_rewritten(meta.version, call_seq, call_seq)
    if former is not None:
        history, seq = meta.history, former.row.seq
        history.grown_seq = max(history.grown_seq, seq)
        if not former.is_at_end:
            history.overlapped_seq = max(history.overlapped_seq, seq)
        context.mark_grown(meta.version, seq)


def _note_extension(
    state: ShardState,
    context: Context,
    added: list[MessageItem],
    items_before: int,
    former: FormerRevision | None,
    needs_record: bool,
    revision: int,
) -> None:
    """Update a window's bookkeeping after an append that only added messages at its end. If
    necessary, save a snapshot so that this window can be looked up later.

    Args:
        added: The appended messages.
        items_before: The window's length before the append.
        former: If the append updated the window's last message, its old state.
        needs_record: Save a snapshot in any case.
    """
    meta, window, first_seq = context.meta, context.window, added[0].seq
    context.note_joined(items_before, 0 if former is None else former.items)
    if first_seq == 1 and (former is None or window.stable_seq):
        window.mark_stable(meta.last_seq)
    elif window.stable_seq >= first_seq:
        # A message of the first append has grown.
        window.mark_stable(first_seq - 1, first_seq)
    # Past windows are normally reconstructed from the history. That does not show whether a message
    # was pinned, truncated, hidden or given quotes, so these cases need a snapshot.
    if needs_record or any(item.is_edited() for item in added):
        state.record_window(context)
    elif former is not None and former.opened.is_recorded:
        # A step may come with the empty draft of the next. If the snapshot had that draft, each
        # later save of the turn would need another.
        has_draft = len(added) > 1 and added[-1].seq == meta.open_seq and added[-1].is_blank()
        is_without_last = has_draft and not previous_rules.apply_to(revision, up_to=5)
        state.record_window(context, is_without_last=is_without_last)


def _record_message(
    state: ShardState,
    context: Context,
    message: PreparedMessage,
    former: FormerRevision | None,
    precedes: int,
    revision_of_rules: int,
    sent: bytes,
) -> MessageItem:
    """Store a message in the chat's history, and return its entry for the window.

    Args:
        former: The message's previous state, if this is an update.
        precedes: See `MessageItem.precedes`.
    """
    meta, history = context.meta, context.meta.history
    digest, pinned = message.digest, message.pinned
    seq, parent, is_prompt = _place_in_history(meta, message, former)
    fields = with_origin(meta, seq, message, revision_of_rules, is_new=former is None)
    if message.role == "user":
        note_user_message(meta, seq, message, is_new=former is None)
    if message.id is not None or message.window_version is not None or former is not None:
        fields += _window_version_fields(meta.version, message, former, sent)
    if parent != seq - 1:
        fields = b'"parent":%d,%b' % (parent, fields)
    revision, usage, opened_version = 0, message.usage, 0
    if former is not None:
        revision, opened_version = former.opened.revision + 1, former.info.first_version
        fields = b'"revision":%d,%b' % (revision, fields)
        digest, pinned = with_former(digest, former.row), pinned or former.is_pinned
        usage = usage or former.opened.usage
        _undo_former_revision(state, context, former, message)
    if message.files:
        add_files(state, context, seq, message.files)
    if usage is not None:
        history.usage = add_usage(history.usage, usage)
        fields += b',"usage":%b' % usage.as_json()
    at_ms, time = state.clock_ms, state.timestamp()
    # A client may backdate a message, but cannot date it in the future.
    if 0 < message.at_ms < at_ms:
        at_ms, time = message.at_ms, timestamp(message.at_ms).encode()
    is_new = former is None
    fields = note_complaints(state, context, seq, fields, at_ms, revision_of_rules, is_new=is_new)
    body = b'{"seq":%d,%b,"inserted_at":"%b"}' % (seq, fields, time)
    info = Info(
        message.role,
        message.tokens,
        message.parts,
        meta.version,
        is_prompt,
        message.files,
        opened_version,
        precedes,
        sent,
        _sources(message, revision_of_rules),
        state.clock_ms if at_ms < state.clock_ms and revision_of_rules > 6 else 0,
    )
    has_losses = bool(history.erasures or history.hiding)
    if has_losses and has_late_summary(meta, seq, message, opened_version, revision_of_rules):
        blanked = without_summaries(StoredMessage(seq, body, encode_info(info)))
        body, info = blanked.body, info_decoder.decode(blanked.info)
    withheld_seq = meta.sharing.withheld_seq
    if withheld_seq and continues_withheld_turn(withheld_seq, meta.tree, seq, info):
        meta.sharing = msgspec.structs.replace(meta.sharing, withheld_seq=seq)
    if seq == 1 or not message.at_ms or at_ms > meta.last_message_at_ms:
        meta.last_message_at_ms = at_ms
    if message.role == "user" and may_be_preview(message, body, revision_of_rules):
        note_question(meta, seq, body)
    history.size_bytes += len(body)
    history.tokens = min(history.tokens + message.tokens, HISTORY_TOKENS_MAX)
    store = state.changes.add_message if former is None else state.changes.replace_message
    store(context, (rowid(context.ordinal, seq), body, encode_info(info)))
    if message.id is not None:
        state.changes.put_id(context, message.id, IdRow(seq, meta.version, message.tokens, digest))
    if message.stays_open():  # Only a turn's message can be open without an id.
        opened = OpenMessage(seq, message.id or "", state.clock_ms, revision, usage, bool(precedes))
        meta.opened = sorted([*meta.opened, opened], key=lambda each: each.seq)
    return live_item(seq, body, info, pinned)


def _place_in_history(
    meta: ContextMeta, message: PreparedMessage, former: FormerRevision | None
) -> tuple[int, int, bool]:
    """Assign a seq to a message that is being appended. Returns `(seq, the preceding message's seq,
    whether it belongs to the system prompt)`.

    If the append updates an existing message (`former`), that message's seq is reused.
    """
    history = meta.history
    if former is None:
        parent, seq = meta.head_seq, meta.last_seq + 1
        meta.last_seq, meta.tree = (
            seq,
            meta.tree if parent == seq - 1 else meta.tree.with_message(seq),
        )
        is_leading = history.prompt_seq == parent
        # Some formats send tool results with the role "user". Those are not questions.
        if message.role == "user" and not (message.parts and message.parts[0].kind == RESULT):
            history.questions = (*history.questions[1 - QUESTIONS_MAX :], (seq, meta.version))
    else:
        seq = former.row.seq
        parent = meta.tree.parent(seq)
        is_leading = history.prompt_seq >= parent and seq in meta.branch
    is_prompt = message.role in SYSTEM_ROLES and (
        is_leading or bool(former and former.info.is_prompt)
    )
    if is_leading:
        stays = is_prompt or all(part.is_unseen() for part in message.parts)
        history.prompt_seq = max(history.prompt_seq, seq) if stays else parent
    return seq, parent, is_prompt


def _undo_former_revision(
    state: ShardState, context: Context, former: FormerRevision, new: PreparedMessage
) -> None:
    """Subtract a streaming message's old content from the context's size and token totals, before
    `new` replaces it. Also detach any files that `new` does not have."""
    meta, history = context.meta, context.meta.history
    meta.opened.remove(former.opened)
    history.size_bytes -= former.size_bytes
    history.tokens -= former.row.estimate
    if former.opened.usage is not None:
        history.usage = add_usage(history.usage, former.opened.usage, -1)
    drop_files(state, context, {former.row.seq}, kept=new.files)


def _window_version_fields(
    version: int, message: PreparedMessage, former: FormerRevision | None, sent: bytes
) -> bytes:
    """Return JSON fields to store with an answer, for detecting when its reasoning is outdated.

    Claude rejects its own earlier reasoning if the messages before it have changed. The fields
    record which version of the window the model saw, and how much of the answer is already
    outdated.

    Args:
        version: The context's version after this append.
        former: The answer's previous state, if it is being streamed.
        sent: The encoded request that a turn has made for the answer, if any.
    """
    thinking = None if former is None else former.thinking
    answered, fields = message.window_version, b""
    if answered is None:
        if message.role != "assistant" or (thinking is None and not message.stays_open()):
            return b""
        # A revision keeps the earlier version: it may only add a person's input, such as an
        # approval, for which no model read a window.
        answered = version - 1 if thinking is None else thinking.window_version
        fields = b',"window_version":%d' % answered
    elif thinking is None or thinking.window_version != answered:
        if former is not None and sent and _was_blank_at(answered, former.row.seq, sent):
            return b""  # Passages or a lower budget came before the model was called.
        saves = 1 if former is None else former.opened.revision + 2
        if not 1 <= version - answered <= saves:  # Other messages came in between.
            return b',"overtaken":%d' % len(message.parts)
    overtaken = 0 if thinking is None else thinking.overtaken_in(message)
    return fields + (b',"overtaken":%d' % overtaken if overtaken else b"")


def _was_blank_at(version: int, seq: int, sent: bytes) -> bool:
    """Whether a request had this version of the window, in which the draft `seq` was empty."""
    request = decode_sent(sent)
    return request.version == version and seq in request.without


def find_growth(
    meta: ContextMeta, messages: Sequence[PreparedMessage], rows: Mapping[str, IdRow], now_ms: int
) -> Growth | None:
    """Detect whether an append continues an answer that is still streaming. Returns None if it does
    not, or if it is only a retry.

    A client continues an answer by sending it again under the same message id. `rows` has the
    database row for each id in `messages` that is already stored.
    """
    known = [rows[each.id] for each in messages[: len(rows)] if each.id in rows and each.id]
    # The known messages must come first in the append, and be consecutive on their branch.
    if len(known) < len(rows) or any(meta.tree.parent(b.seq) != a.seq for a, b in pairwise(known)):
        return None
    changed = [at for at, row in enumerate(known) if not find_revision(row, messages[at].digest)]
    # An append may revise only one message. If nothing is changed or new, it is a retry.
    if len(changed) > 1 or not (changed or len(known) < len(messages)):
        return None
    position = changed[0] if changed else None
    is_open = meta.open_message(known[-1 if position is None else position].seq, now_ms)
    return Growth(known, position) if is_open else None


class _Revision(msgspec.Struct):
    """The fields of a stored answer that tell whether its reasoning can still be sent back to the
    model. Claude rejects reasoning if earlier messages have changed."""

    window_version: int = 0
    overtaken: int = 0


_revisions = msgspec.json.Decoder(_Revision)


def read_thinking(window: Window, own: Sequence[MessageItem], row: IdRow) -> Thinking:
    """Find out how much of a streaming answer's reasoning is outdated. Claude rejects its own
    reasoning once earlier messages have changed, for example through compaction.

    `row` is the answer's database record. `own` holds the answer's entries in `window`, if any.
    """
    if (item := next(iter(own), None)) is None:  # It is blank, or has left the window.
        return Thinking(row.version - 1, None if row.version <= window.rewritten_version else "")
    revision = _revisions.decode(item.original)
    is_outdated = is_overtaken(window.rewrites, row.seq, revision.window_version)
    parts = item.parts if is_outdated else item.parts[: revision.overtaken]
    last = next((part for part in reversed(parts) if not part.is_unseen()), None)
    return Thinking(revision.window_version, "" if last is None else last.call_id or None)


def without_message(window: Window, seq: int) -> tuple[Window, bool]:
    """Copy a window without the streaming message `seq`, so that the message's next version can be
    appended.

    Returns the copy, and whether the removal changed anything else in the window. Must be called
    right after `window.unload_closed(seq)`.
    """
    items, unloaded = window.recent, window.unloaded.totals.count
    before = window.count_before(seq) - unloaded
    mine = {position for position, item in enumerate(items) if item.is_message(seq)}
    if any(result in mine and caller not in mine for caller, result in link(items).pairs):
        new = window.with_recent(())
        for position, item in enumerate(items):
            if position not in mine:
                new.join(item)
        new.settle()
    else:
        later = [
            item
            for item in items[before:]
            if type(item) is not MarkerItem and not item.is_message(seq)
        ]
        new = window.with_recent([*items[:before], *later])
    # Markers that a rewrite left at the end of the stable prefix leave with the message too.
    has_lost_stable = window.stable_seq < seq and new.count < window.stable_count
    return new, has_lost_stable or new.items_from(unloaded) != items[:before]
