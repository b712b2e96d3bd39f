"""Learns from a self-hosted model's responses which budget suits its server.

Ollama refuses no request for its size. It drops the oldest messages instead, even pinned ones, and
no response states its limit. So a context without a chosen budget goes by what the responses show:

- Ollama's fingerprint lowers the budget to fit its default context.
- The count of input tokens is a size that the server takes, and raises the budget.
- A count that has stopped growing with the window shows that messages were dropped, and lowers it.
- Another server's fingerprint lifts the guess for a name that only looks like one of Ollama's.
"""

from collections.abc import Iterator, Sequence
from itertools import dropwhile, islice, takewhile
from typing import NamedTuple

import msgspec

from context_node.state.shard.commands import AppendMessages, Defaults
from context_node.state.shard.context import Config, Context, calibration, extra_tokens
from context_node.state.shard.guessed_budgets import GUESSED_BUDGET_MAX
from context_node.state.shard.learned_limits import budgets_by_kind
from context_windows.formats.reading.usage import OLLAMA_FINGERPRINT
from context_windows.messages.parts import CALL_AND_RESULT, HOSTED
from context_windows.models.budgets import OLLAMA_BUDGET, OLLAMA_CONTEXT_TOKENS, is_on_local_ollama
from context_windows.models.catalog import model_profile
from context_windows.models.names import read_name
from context_windows.preparation.new_messages import NewMessage
from context_windows.preparation.prepared_messages import PreparedMessage
from context_windows.window.items import Item

ROOM_TOKENS_MIN = 1_024
"""The least that a learned budget leaves beside the instructions and tools."""

SHARE_MIN, GROWTH_SHARE_MIN = 0.35, 0.25
"""A server has dropped messages if it counts less than this share of our tokens, or of those that
were added since its previous response. Tokenizers differ by less."""

GROWTH_TOKENS_MIN = 40
EARLIER_ITEMS_MAX = 16


class Counts(NamedTuple):
    """The size of one request."""

    billed: int
    """As its server has counted it."""
    used: int
    """As we count it."""


def served_budget(
    context: Context, given: Sequence[NewMessage], command: AppendMessages, chosen: int | None
) -> int | None:
    """Return the `served_budget` of a command that appends the messages `given`. `chosen` is the
    operator's default budget, if there is one."""
    config, last = context.meta.config, given[-1]
    if not (last.fingerprint or last.billed_tokens) or last.at_ms or not _may_learn(config, last):
        return None
    known = budgets_by_kind(config).get("served", 0)
    has_ollama_name = is_on_local_ollama(config.model, config.alias)
    model = model_profile(config.model)
    if last.fingerprint not in ("", OLLAMA_FINGERPRINT) or command.guessed_budget:
        # Such a server refuses a request that is too large, and that has its own remedy.
        supported = min(model.budget_tokens or Defaults().token_budget, GUESSED_BUDGET_MAX)
        budget = supported if has_ollama_name and chosen is None else 0
        return None if budget == known else budget

    is_ollama = bool(last.fingerprint or known or has_ollama_name)
    if not (is_ollama or _may_be_on_ollama(config)):
        return None
    counts = _counts(context, last, command)
    has_dropped = _has_dropped(context, counts, command)
    if not (is_ollama or has_dropped):
        return None
    if chosen is not None:
        budget = chosen
    else:
        budget = _after_drop(counts) if has_dropped else _after_answer(counts, known)
        budget = max(budget, context.meta.window.preamble.sizes.tokens + ROOM_TOKENS_MIN)
    budget = min(budget, model.budget_tokens or budget)
    assert config.sources is not None
    return None if budget == (known or config.sources.default_budget) else budget


def _may_learn(config: Config, last: NewMessage) -> bool:
    """Whether nobody has chosen the budget, and the context's own model has written `last`."""
    if config.sources is None or config.has_own_budget or last.role != "assistant":
        return False
    if any(read_name(name).is_cloud for name in (config.model, config.alias)):
        return False
    writer = last.usage.model if last.usage else last.metadata.get("model")
    if not (config.model and isinstance(writer, str) and writer):
        return True
    own = [read_name(name).plain for name in (config.model, config.alias) if name]
    # A server may add a tag to the name, or leave one out.
    written = read_name(writer).plain
    return any(name.startswith(written) or written.startswith(name) for name in own)


def _may_be_on_ollama(config: Config) -> bool:
    """Some frameworks do not pass the fingerprint on."""
    model = model_profile(config.model)
    return (model.is_open or not model.is_known) and "/" not in (config.alias or config.model)


def _counts(context: Context, last: NewMessage, command: AppendMessages) -> Counts:
    meta, window = context.meta, context.window
    newest: list[PreparedMessage | Item] = [*reversed(command.messages)]
    newest += islice(window.newest_first(), EARLIER_ITEMS_MAX)
    answer = takewhile(_is_answer, newest)
    used = window.tokens + extra_tokens(meta) - calibration(meta)
    used += sum(message.tokens for message in command.messages)
    used -= sum(message.tokens for message in answer)
    # A message with the results of its own calls may have the sum of several requests.
    kinds = {part.kind for message in command.messages for part in message.parts}
    is_one_request = kinds.isdisjoint((CALL_AND_RESULT, HOSTED)) and command.parent is None
    return Counts(last.billed_tokens if is_one_request else 0, used)


def _has_dropped(context: Context, counts: Counts, command: AppendMessages) -> bool:
    billed, used = counts
    turn = context.meta.turn
    if turn is not None and (turn.trial or turn.waiting):  # The request has lacked messages.
        return False
    # A server drops only as much as it must, so its count is near its limit.
    limit = OLLAMA_CONTEXT_TOKENS // 2
    if billed <= limit * 3 // 4 or used <= max(limit, billed):
        return False
    if billed < used * SHARE_MIN:
        return True
    if (earlier := _earlier_counts(context, counts, command)) is None:
        return False
    added = used - earlier.used
    is_comparable = added >= GROWTH_TOKENS_MIN and earlier.billed <= earlier.used * 1.1
    return is_comparable and billed - earlier.billed < added * GROWTH_SHARE_MIN


class _Usage(msgspec.Struct):
    input_tokens: int = 0


class _Billed(msgspec.Struct):
    usage: _Usage | None = None


def _earlier_counts(context: Context, counts: Counts, command: AppendMessages) -> Counts | None:
    """Return the counts of the previous request, if this one has only added messages to it."""
    window = context.window
    asked = [*dropwhile(_is_answer, reversed(command.messages))]
    items: Iterator[Item] = islice(window.newest_first(), EARLIER_ITEMS_MAX)
    if any(map(_is_answer, asked)):
        return None
    used = counts.used - sum(message.tokens for message in asked)
    for item in items if asked else dropwhile(_is_answer, items):
        used -= item.tokens
        if not _is_answer(item):
            continue
        usage = msgspec.json.decode(item.body, type=_Billed).usage
        is_rewritten = any(rewrite.last_seq >= item.seq - 1 for rewrite in window.rewrites)
        has_steps = any(part.kind in (CALL_AND_RESULT, HOSTED) for part in item.parts)
        if usage is None or is_rewritten or has_steps:
            return None
        return Counts(usage.input_tokens, used)
    return None


def _is_answer(message: PreparedMessage | Item) -> bool:
    return message.role == "assistant"


def _after_answer(counts: Counts, known: int) -> int:
    """Return the budget for a server that has taken a whole request. It never exceeds the largest
    such request, and leaves a quarter of the smallest usual context that has room for it."""
    context_tokens = 1 << (max(1, counts.billed) - 1).bit_length()
    return max(known or OLLAMA_BUDGET, min(counts.billed, context_tokens * 3 // 4))


def _after_drop(counts: Counts) -> int:
    """Return the budget for a server that has cut a request down to `counts.billed`."""
    context_tokens = OLLAMA_CONTEXT_TOKENS
    if counts.used <= context_tokens and counts.billed <= context_tokens // 2:
        context_tokens //= 2
    return max(context_tokens, counts.billed) * 3 // 4
