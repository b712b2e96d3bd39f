"""Searches the history for the question of an append, on the leader and before its command.

    command = await recaller.with_candidates(replica, command, request)

The state machine makes the block (`contexts/apply/recalls.py`). Invariant: a search that fails or
is late never fails the append. docs/design/recall.md has the reasons.
"""

import asyncio
import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, get_args

import msgspec
from msgspec.structs import replace

from context_node import tokens
from context_node.admission.scheduler import next_slice
from context_node.contexts.api.errors import ApiError, ArchiveUnavailable
from context_node.contexts.api.requests import Append
from context_node.contexts.api.searches import Recall, RecallResult, Skipped
from context_node.contexts.apply.recalls import is_worth_a_block, question_position
from context_node.contexts.compaction.plan import Plan, free_tokens
from context_node.contexts.shard.branches import Branch, count_in, seqs_in
from context_node.contexts.shard.commands import AppendMessages, Candidates
from context_node.contexts.shard.context import BodyRow, Config, Context
from context_node.contexts.shard.policies import recall_for
from context_node.contexts.window.blocks import CLOSING, OPENING, Quote, quote_line
from context_node.contexts.window.extents import Listed, Recalled, held_ranges
from context_node.contexts.window.items import MESSAGE_OVERHEAD_TOKENS, SYSTEM_ROLES
from context_node.contexts.window.lists import list_tokens
from context_node.contexts.window.ranges import merged
from context_node.messages.texts import plain_text, said_text
from context_node.replication.command_needs import id_rows
from context_node.replication.replica import Replica
from context_node.search.snippets import excerpt
from context_node.service.history import HistoryReader
from context_node.service.preparation import MessagePreparer
from context_node.service.search.searcher import Searcher

logger = logging.getLogger("contextstore.recall")

DEFAULT_SHARES = {"always": 0.75, "asked": 0.75, "auto": 0.15}
"""The default size of a block, as a share of the room and the list. `auto` is there to save
cost."""

DEFAULT_TOKENS_MAX = 6_000
"""Maximum of that default. Further matches are weak, and each block is paid at the full price."""

RATIO, LARGE_RATIO = 1.5, 1.0
LARGE_BUDGET = 8_000
"""The default ratio of `auto`, and that from this budget on. A large window has a fair match for
most questions, and a block adds less to its cost."""

MESSAGES_PER_READ = 32
MESSAGES_MAX = 2_000
READ_BYTES_MAX = 16 << 20
"""The number and the size of messages at which a search reads no more."""

INLINE_BYTES_MAX = 64 << 10
"""Messages of one read that have more bytes are quoted in a thread."""


QUOTE_DIVISOR = 4
"""One quote takes at most this fraction of a block, so that a long message leaves room for
others."""

QUOTE_TOKENS_MIN = 48

QUOTE_TOKENS_MAX = 500
"""The bounds of that fraction."""

CHARS_PER_TOKEN_MAX = 6
"""A longer text is cut before it is counted."""


@dataclass(frozen=True, slots=True)
class _Search:
    """One question, and the window that it will join."""

    question: str
    branch: Branch
    shown: set[int]
    """The messages that the window has, also in blocks."""
    tokens_max: int
    ratio: float
    free_tokens: int
    """What the append leaves for a block before anything is evicted; negative if it evicts
    anyway."""


class RecallCounts:
    """For the metrics: the questions by `recalled` or the reason why they got no block, and the
    `tokens` of all blocks."""

    def __init__(self) -> None:
        self.outcomes = dict.fromkeys(("recalled", *get_args(Skipped)), 0)
        self.tokens = 0

    def add(self, result: RecallResult) -> None:
        self.outcomes[result.skipped or "recalled"] += 1
        self.tokens += result.tokens


class _Quoter:
    """Quotes stored messages for one question, in a block of at most `block_tokens`. A quote is
    plain text, cut to size and counted."""

    def __init__(self, question: str, config: Config, block_tokens: int) -> None:
        self._question = question
        self._config = config
        self._tokens_max = max(
            QUOTE_TOKENS_MIN, min(QUOTE_TOKENS_MAX, block_tokens // QUOTE_DIVISOR)
        )

    def frame_tokens(self) -> int:
        """The cost of a block without quotes."""
        part = {"type": "text", "text": OPENING + CLOSING}
        (count,) = tokens.count_parts(self._config.tokenizer, [part], self._config.model)
        return MESSAGE_OVERHEAD_TOKENS + count

    def quotes(self, rows: Sequence[BodyRow], scores: Mapping[int, float]) -> list[Quote]:
        """The quotes of these messages. System messages have none, and neither have those without
        text."""
        made = (self._quote(msgspec.json.decode(body), scores[seq]) for seq, body in rows)
        return [quote for quote in made if quote is not None]

    def _quote(self, message: dict[str, Any], score: float) -> Quote | None:
        seq, role = message["seq"], message["role"]
        whole = "" if role in SYSTEM_ROLES else plain_text(message)
        if not whole:
            return None
        text, chars = whole, CHARS_PER_TOKEN_MAX * self._tokens_max
        while True:
            text = excerpt(text, self._question, chars)
            line = quote_line(seq, role, text)
            count = self._count(line)
            if count <= self._tokens_max or chars <= QUOTE_TOKENS_MIN // 4:
                break
            chars = min(chars, len(text)) * self._tokens_max * 9 // (10 * count)
        day = message["inserted_at"].partition("T")[0] + "\n"
        return Quote(
            seq, score, line, count, day, day_tokens=self._count(day), is_excerpt=text is not whole
        )

    def _count(self, text: str) -> int:
        return tokens.count_text(self._config.tokenizer, text)


@dataclass(eq=False)
class Recaller:
    """Finds candidates for blocks. `timeout_s` limits each search with its reads."""

    searcher: Searcher
    histories: HistoryReader
    preparer: MessagePreparer
    counts: RecallCounts
    timeout_s: float

    async def with_candidates(
        self, replica: Replica, command: AppendMessages, request: Append
    ) -> AppendMessages:
        """The command with the candidates for its question, if recall is on for it."""
        context = replica.context(command.context_id)
        if context is None or request.recall is False:
            return command
        settings = recall_for(context.meta.config.policy, replica.machine.policies)
        if not request.recall and (settings is None or settings.when == "asked"):
            return command
        position = question_position(command.messages)
        if position is None:
            return command
        question_id = command.messages[position].id
        if question_id and id_rows(context, [question_id], replica.store):
            return command  # a retry
        settings = settings or Recall("asked")
        if request.recall:
            settings = replace(settings, ratio=0)
        question = said_text(request.messages[position].parts)
        try:
            async with asyncio.timeout(self.timeout_s):
                plan = replica.machine.live_plan(context, command.rules.window_items_max)
                search = _describe(context, plan, command, question, settings)
                found = await self._candidates(replica, context, search)
        except TimeoutError:
            found = Candidates("timeout")
        except ArchiveUnavailable:
            found = Candidates("archive_unavailable")
        except ApiError:
            found = Candidates("search_failed")  # If the shard is gone, the proposal says so.
        except Exception:
            logger.exception(
                "the search for a recall failed",
                extra={"event": "recall_failed", "context_id": context.id},
            )
            found = Candidates("search_failed")
        return replace(command, recall=found)

    async def _candidates(self, replica: Replica, context: Context, search: _Search) -> Candidates:
        if not self.searcher.is_on:
            return Candidates("search_off")
        shown = search.shown
        is_complete = len(shown) >= count_in(search.branch.ranges)
        if is_complete and search.free_tokens >= 0:
            return Candidates("not_needed")
        # A late model leaves half of the time for keywords.
        scores, _, coverage = await self.searcher.scores(
            replica, context, search.question, search.branch, self.timeout_s / 2
        )
        # An open message may still change, and a quote never does.
        opened = {each.seq for each in context.meta.opened}
        ranked = sorted(scores.keys() - opened, key=lambda at: (-scores[at], -at))
        outside = [seq for seq in ranked if seq not in shown]
        inside = [seq for seq in ranked if seq in shown]
        best_outside, best_inside = (scores[seqs[0]] if seqs else 0 for seqs in (outside, inside))
        is_wanted = is_worth_a_block(best_outside, best_inside, search.ratio)
        found = Candidates("not_needed" if inside and (search.ratio or not outside) else "no_match")
        found = replace(found, embeddings=coverage)
        if not is_wanted and search.free_tokens >= 0:
            return found
        quoter = _Quoter(search.question, context.meta.config, search.tokens_max)
        read = partial(self._quotes, replica, context, quoter, scores)
        quotes = await read(outside, search.tokens_max)
        if search.free_tokens < search.tokens_max:
            # Some of these stay in the window, so there must be more than a block takes.
            quotes += await read(inside, 2 * search.tokens_max)
        erased = {each.seq for each in context.meta.history.erasures if each.is_whole}
        quotes = [quote for quote in quotes if quote.seq not in erased]
        quoted = {quote.seq for quote in quotes}
        return replace(
            found,
            quotes=tuple(sorted(quotes, key=lambda quote: (-quote.score, -quote.seq))),
            incarnation=context.meta.incarnation,
            tokens_max=search.tokens_max,
            frame_tokens=quoter.frame_tokens() if quotes else 0,
            ratio=search.ratio,
            other_score=next((scores[seq] for seq in inside if seq not in quoted), 0),
        )

    async def _quotes(
        self,
        replica: Replica,
        context: Context,
        quoter: _Quoter,
        scores: Mapping[int, float],
        ranked: Sequence[int],
        tokens_min: int,
    ) -> list[Quote]:
        """The quotes of the first messages, until they have `tokens_min`."""
        quotes: list[Quote] = []
        bytes_left = READ_BYTES_MAX
        for start in range(0, min(len(ranked), MESSAGES_MAX), MESSAGES_PER_READ):
            ranges = merged((seq, seq) for seq in ranked[start : start + MESSAGES_PER_READ])
            rows = await self.histories.read(replica, context, ranges, bytes_max=bytes_left)
            size = sum(len(body) for _, body in rows)
            await tokens.load(context.meta.config.tokenizer)
            if size > INLINE_BYTES_MAX:
                made = await self.preparer.in_thread(partial(quoter.quotes, rows, scores))
            else:
                made = quoter.quotes(rows, scores)
            for quote in sorted(made, key=lambda quote: (-quote.score, -quote.seq)):
                quotes.append(quote)
                if (tokens_min := tokens_min - quote.tokens) <= 0:
                    return quotes
            if (bytes_left := bytes_left - size) <= 0:
                break
            await next_slice()
        return quotes


def _describe(
    context: Context, plan: Plan, command: AppendMessages, question: str, settings: Recall
) -> _Search:
    window, meta, parent = context.window, context.meta, command.parent
    branch, extents = meta.visible(), context.window_extents()
    free = free_tokens(window, plan) - sum(message.tokens for message in command.messages)
    count = window.count + len(command.messages)
    if count >= min(plan.items_max, plan.strategy.limit or plan.items_max):
        free = -1
    if parent is not None and parent.extents is not None:
        branch, extents, free = meta.visible(parent.seq, parent.prompt_seq), parent.extents, -1
    quoted = [each for extent in extents if type(extent) is Recalled for each in extent.quoted]
    share = DEFAULT_SHARES[settings.when or "auto"]
    listed = sum([list_tokens(extent.entries) for extent in extents if type(extent) is Listed])
    default = min(DEFAULT_TOKENS_MAX, int((plan.room(window) + listed) * share))
    ratio = settings.ratio
    if ratio is None:
        ratio = RATIO if meta.config.token_budget < LARGE_BUDGET else LARGE_RATIO
    return _Search(
        question,
        branch,
        set(seqs_in(merged([*held_ranges(extents), *quoted]))),
        settings.tokens or default,
        0 if settings.when == "always" else ratio,
        free,
    )
