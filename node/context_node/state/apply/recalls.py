"""Gives the question of an append its block of recalled messages.

The leader has searched, and the command has its candidates in the order of their scores. Which of
them the window lacks is known only here, because the same append may evict messages and earlier
blocks. Invariant: the block never makes a compaction due that it does not survive.
"""

from collections.abc import Sequence, Set

from msgspec.structs import replace

from context_node.state.api.searches import RecallResult, skipped
from context_node.state.shard.commands import Candidates, Shared
from context_node.state.shard.context import Context, ContextMeta
from context_node.state.window.recalled_blocks import Place, Quote, block_item, quoted_seqs
from context_windows.compaction.plan import (
    Outcome,
    Plan,
    compact,
    free_tokens,
    room_for_block,
    share,
)
from context_windows.messages.parts import CALL, CALL_AND_RESULT, RESULT, TEXT
from context_windows.preparation.prepared_messages import PreparedMessage
from context_windows.window.blocks import profile_block, with_block
from context_windows.window.items import SYSTEM_ROLES, Item, MessageItem
from context_windows.window.synthetic_items import RecalledItem
from context_windows.window.window import Window

BLOCK_SHARE_MAX = 0.75
"""Maximum share of a new block in the room that the floor leaves. The rest is for the latest turns,
and lets a read with a somewhat smaller budget keep the block."""

PROFILE_DIVISOR = 3
"""A profile may take this fraction of the room."""

SURE_DIVISOR = 4
"""A block may always take this fraction of the room. It takes more only if the turn before its
question stays. Where the client or a compactor compacts, all messages must stay for that, because
an eviction loses what no summary has."""


def question_position(messages: Sequence[PreparedMessage]) -> int | None:
    """The position of the question among the messages of an append: a user's finished text without
    tool results, which only system messages follow. None if there is none."""
    for position in reversed(range(len(messages))):
        message = messages[position]
        if message.role not in SYSTEM_ROLES:
            parts = message.parts
            is_question = (
                message.role == "user"
                and not message.stays_open()
                and any(part.kind == TEXT and not part.is_unseen() for part in parts)
                and not any(part.kind in (CALL, RESULT, CALL_AND_RESULT) for part in parts)
            )
            return position if is_question else None
    return None


def is_worth_a_block(best_outside: float, best_inside: float, ratio: float) -> bool:
    """The rule of `auto`, on the best scores outside and inside the window."""
    return best_outside > ratio * best_inside


def compact_with_recall(
    context: Context, plan: Plan, candidates: Candidates, question_seq: int
) -> tuple[Outcome, RecallResult]:
    """As `compact`, for a window that the question has just joined. Adds its block, and the
    profile."""
    window, meta, shared = context.window, context.meta, candidates.shared
    window.settle()
    if candidates.incarnation != meta.incarnation:
        return compact(window, plan), skipped(candidates.skipped or "no_match")
    is_offered = False
    if shared is not None and shared.profile is not None and profile_block(window.items) is None:
        _add_profile(context, plan, shared, question_seq)
        is_offered = bool(shared.profile)
    outcome, result = _compact_with_block(context, plan, candidates, question_seq)
    result = replace(result, partial=candidates.is_partial)
    if shared is None:
        return outcome, result
    blocks = [item for item in window.recent if type(item) is RecalledItem and item.sources]
    if new := [item for item in blocks if item.origin[0] == meta.version]:
        first_seq = meta.sharing.received_seq or question_seq
        meta.sharing = replace(meta.sharing, received_in=shared.scope, received_seq=first_seq)
    if is_offered:
        is_added = any(item.is_profile() for item in new)
        result = replace(result, profile="added" if is_added else "no_room")
    sources = {source for item in new if not item.is_profile() for source, _ in item.sources}
    return outcome, replace(result, other_contexts=tuple(sorted(sources)))


def _add_profile(context: Context, plan: Plan, shared: Shared, question_seq: int) -> None:
    """If it does not fit, the next question tries again: that may have a larger budget."""
    window, meta = context.window, context.meta
    if not shared.profile:
        meta.sharing = replace(meta.sharing, received_in=shared.scope, has_no_profile=True)
        return
    block = block_item(0, shared.profile, shared.profile_frame_tokens, meta.version)
    if block.tokens <= min(_tokens_max(window, plan), plan.room(window) // PROFILE_DIVISOR):
        window.insert_recent(with_block(window.items, block, question_seq))


def _compact_with_block(
    context: Context, plan: Plan, candidates: Candidates, question_seq: int
) -> tuple[Outcome, RecallResult]:
    window, meta = context.window, context.meta
    if not candidates.quotes:
        return compact(window, plan), skipped(candidates.skipped or "no_match")
    choice = _Choice(meta, candidates, question_seq)
    block = choice.block(window.items, _tokens_max(window, plan))
    if block is not None:
        window.insert_recent(with_block(window.items, block))
    outcome = compact(window, plan)
    if outcome.changed:
        # What has just left may be better. It gets only free room, so nothing more leaves.
        window.replace_items([item for item in window.items if item is not block])
        block = choice.block(
            window.items, min(_tokens_max(window, plan), free_tokens(window, plan))
        )
        if block is not None:
            window.replace_items(with_block(window.items, block))
    if block is None:
        return outcome, choice.failure
    return outcome, RecallResult(tuple(quoted_seqs(block)), block.tokens)


def _tokens_max(window: Window, plan: Plan) -> int:
    """The maximum size of a new block."""
    bare = Window()
    bare.replace_items(
        [at for at in window.items if type(at) is not RecalledItem or at.is_profile()]
    )
    room, spare = plan.room(bare), free_tokens(bare, plan)
    if not plan.strategy.manual:
        analysis = plan.analyse(bare)
        latest = sum(
            unit.tokens
            for unit in analysis.units
            if not unit.in_prefix and (unit.floor or unit.turn >= analysis.last_turn - 1)
        )
        # With this size, the target of a compaction still has room for the turn before.
        spare = max(spare, int(plan.trigger_ratio * (room - latest / plan.target_ratio)))
    return min(share(room_for_block(bare, plan), BLOCK_SHARE_MAX), max(spare, room // SURE_DIVISOR))


class _Choice:
    """Chooses among the candidates for one question. `failure` says why the last choice gave no
    block."""

    def __init__(self, meta: ContextMeta, candidates: Candidates, question_seq: int) -> None:
        # The leader may have searched before an erasure, a switch of the branch or a hiding.
        erased, branch = (
            {each.seq for each in meta.history.erasures if each.is_whole},
            meta.visible(),
        )
        self._quotes = [
            quote
            for quote in candidates.quotes
            if quote.source or (quote.seq in branch and quote.seq not in erased)
        ]
        self._candidates = candidates
        self._question_seq, self._version = question_seq, meta.version
        self._is_wanted = False
        self.failure = skipped("no_match")

    def block(self, items: Sequence[Item], tokens_max: int) -> RecalledItem | None:
        """The block for a window with these items."""
        candidates, shown = self._candidates, _shown_places(items)
        outside = [quote for quote in self._quotes if quote.place not in shown]
        if not outside:
            self.failure = skipped(candidates.skipped or "no_match")
            return None
        inside = [quote.score for quote in self._quotes if quote.place in shown]
        best_inside = max([candidates.other_score, *inside])
        self._is_wanted |= is_worth_a_block(outside[0].score, best_inside, candidates.ratio)
        if not self._is_wanted:
            self.failure = skipped("not_needed")
            return None
        tokens_max = min(tokens_max, candidates.tokens_max)
        taken = _fitting(outside, tokens_max - candidates.frame_tokens)
        self.failure = skipped("no_room")
        if not taken:
            return None
        block = block_item(self._question_seq, taken, candidates.frame_tokens, self._version)
        return block if block.tokens <= tokens_max else None


def _shown_places(items: Sequence[Item]) -> Set[Place]:
    """The messages that a window has, also in blocks."""
    shown = {("", item.seq) for item in items if type(item) is MessageItem}
    for block in [item for item in items if type(item) is RecalledItem and item.seq]:
        shown.update([("", seq) for seq in quoted_seqs(block)])
        shown.update([(source, seq) for source, seqs in block.sources for seq in seqs])
    return shown


def _fitting(quotes: Sequence[Quote], room: int) -> list[Quote]:
    """The best quotes that cost at most `room` tokens with their dates."""
    taken, days = [], set()
    for quote in quotes:
        cost = quote.tokens + (0 if quote.day in days else quote.day_tokens)
        if cost <= room:
            room -= cost
            taken.append(quote)
            days.add(quote.day)
    return taken
