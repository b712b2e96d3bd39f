"""Orders the turns of a window for the strategy `semantic`: the least related one leaves first.

Applying an append is pure, so the leader ranks the turns before it proposes the append that will
overflow the window, and the command carries the order. It never calls the model: it compares words,
and the vectors that the node already has. Any order keeps the promises of a window, so a stale one
does no harm, and without one the oldest turns leave.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from context_node.contexts.compaction.plan import Plan, share
from context_node.contexts.shard.context import BodyRow, Context
from context_node.contexts.shard.prepared_messages import PreparedMessage
from context_node.contexts.window.items import LIVE, Item
from context_node.contexts.window.units import analyse
from context_node.messages.parts import RESULT
from context_node.messages.texts import message_text
from context_node.search.ranking import shared_words

if TYPE_CHECKING:
    from context_node.embeddings.embeddings import Embeddings

VECTORS_S: Final = 0.25
"""Longest wait for the stored vectors. After it, words decide alone."""

TEXT_CHARS_MAX: Final = 2_000
"""Words count in this much of the beginning of a message."""

TURNS_MAX: Final = 1_000
"""Number of the turns before the recent ones that are ranked. Older ones leave first."""

NEAR_SHARE: Final = 0.02
"""An append may add markers for missing results. So one that comes this close to the trigger gets
an order too."""


class _Turns(NamedTuple):
    """The messages of the turns that may leave, oldest first, and of the recent ones."""

    unranked: list[list[int]]
    ranked: list[list[int]]
    words: list[float]
    """For each of `ranked`, how much of its vocabulary the recent turns have, in [0, 1]."""
    recent: list[int]


def may_overflow(context: Context, plan: Plan, tokens: int, count: int) -> bool:
    """Whether `count` more items with so many tokens may make a compaction due."""
    window = context.window
    body = window.tokens - window.prefix_tokens + tokens
    most = share(plan.room(window), plan.trigger_ratio * (1 - NEAR_SHARE))
    return body > most or window.count + count > plan.items_max


async def eviction_order(
    context: Context,
    plan: Plan,
    messages: Sequence[PreparedMessage],
    embeddings: "Embeddings | None",
) -> tuple[int, ...]:
    """The first seq of each turn before the recent ones, in the order in which they should leave
    when `messages` are appended."""
    items, next_seq = list(context.window.items), context.meta.last_seq + 1
    turns = await asyncio.to_thread(_compare_words, items, plan, messages, next_seq)
    scores = turns.words
    if embeddings is not None and len(turns.ranked) > 1:
        with suppress(TimeoutError):
            async with asyncio.timeout(VECTORS_S):
                cosines = await embeddings.similarities(
                    context.id, context.meta, turns.ranked, turns.recent
                )
            # A turn without vectors, such as one with only an image, counts as an average one.
            if known := [each for each in cosines if each is not None]:
                mean = sum(known) / len(known)
                pairs = zip(scores, cosines, strict=True)
                scores = [words + (mean if cosine is None else cosine) for words, cosine in pairs]
    ranked = sorted(zip(scores, [turn[0] for turn in turns.ranked], strict=True))
    return (*[turn[0] for turn in turns.unranked], *[seq for _, seq in ranked])


def _compare_words(
    items: list[Item], plan: Plan, messages: Sequence[PreparedMessage], next_seq: int
) -> _Turns:
    by_number: dict[int, list[BodyRow]] = {}
    for unit in analyse(items, plan.strategy.keep_first).units:
        live = [(items[at].seq, items[at].body) for at in unit.positions if items[at].kind == LIVE]
        if live and not unit.in_prefix:
            by_number.setdefault(unit.turn, []).extend(live)
    turns = list(by_number.values())
    for seq, message in enumerate(messages, next_seq):
        is_result = any(part.kind == RESULT for part in message.parts)
        if not turns or (message.role == "user" and not is_result):
            turns.append([])
        turns[-1].append((seq, b"{%b}" % message.fields))
    count = max(0, len(turns) - plan.strategy.recent_turns)
    first = max(0, count - TURNS_MAX)
    recent = [row for turn in turns[count:] for row in turn]
    words = shared_words(_text(recent), [_text(turn) for turn in turns[first:count]])
    seqs = [[seq for seq, _ in turn] for turn in turns[:count]]
    return _Turns(seqs[:first], seqs[first:], words, [seq for seq, _ in recent])


def _text(rows: Sequence[BodyRow]) -> str:
    return "\n".join([message_text(body)[:TEXT_CHARS_MAX] for _, body in rows])
