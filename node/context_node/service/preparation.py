"""Prepares messages for the Raft log by counting their tokens and encoding them. Also counts the
tokens of instructions and tool definitions, which together are called the preamble.

Every loaded tokenizer takes memory, so a shard counts a policy's preamble only with the tokenizers
that its contexts use.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from context_node import vocabularies
from context_node.admission.scheduler import in_thread, next_slice, thread_job
from context_node.cluster.replication.replica import Replica
from context_node.state.api.errors import InvalidRequest, accepted
from context_node.state.shard.commands import (
    CopyPolicy,
    Defaults,
    PolicyRecord,
    Recount,
)
from context_node.state.shard.context import Config
from context_node.state.shard.preamble_changes import PreambleChange
from context_node.vocabularies import needs_thread
from context_windows import tokens
from context_windows.compaction.excerpts import extra_sign_tokens
from context_windows.compaction.plan import Strategy
from context_windows.compaction.strategies import DEFAULT_STRATEGY
from context_windows.formats.writing.preamble import (
    referenced_tools,
)
from context_windows.messages.parts import (
    shown_part,
    with_compressed,
)
from context_windows.models.budgets import default_budget
from context_windows.models.catalog import model_profile
from context_windows.preparation.costs import (
    NO_COSTS,
    add_loaded_tools,
    add_sent_beside,
    count_bare,
    count_cuts,
    deferred_costs,
    defers,
    preamble_sizes,
    prepare_all,
)
from context_windows.preparation.new_messages import NewMessage
from context_windows.preparation.prepared_messages import PreparedMessage
from context_windows.window.items import Item, MessageItem, recounted
from context_windows.window.list_entries import count_pair
from context_windows.window.preambles import Preamble, Sizes
from context_windows.window.synthetic_items import ListItem

STEP_MESSAGES_MAX, STEP_CHARS_MAX = 32, 4096
"""The most messages and characters to tokenize before letting other requests run. That much takes
about 1 ms."""


class MessagePreparer:
    """Counts the tokens of messages, and encodes the messages for the Raft log, without blocking
    the event loop for long. Long messages are counted in threads, at most `counting_threads` at a
    time."""

    def __init__(self, counting_threads: int) -> None:
        self._free = asyncio.Semaphore(counting_threads)

    async def make(
        self,
        messages: Sequence[NewMessage],
        tokenizer: str,
        has_key: bool = True,
        model: str = "",
        strategy: Strategy = DEFAULT_STRATEGY,
        tools: bytes = b"",
    ) -> tuple[PreparedMessage, ...]:
        """Count the tokens of new messages, and encode them for the Raft log.

        Args:
            has_key: Whether the request has an idempotency key. If so, the messages are
                hashed so that a retry can be recognized.
            strategy: The policy's rules, which may ask to compress tool results.
            tools: The context's tool definitions, as JSON, which can affect the counts.
        """
        deferred = NO_COSTS
        if defers(tools) and any(referenced_tools(list(each.parts)) for each in messages):
            deferred = await _count_deferred(tools, tokenizer)
        return await self._make(messages, tokenizer, has_key, model, strategy, deferred)

    async def _make(
        self,
        messages: Sequence[NewMessage],
        tokenizer: str,
        has_key: bool,
        model: str,
        strategy: Strategy,
        deferred: Mapping[str, int],
    ) -> tuple[PreparedMessage, ...]:
        await vocabularies.load(tokenizer)
        settings = tokenizer, has_key, model, strategy, deferred
        chars_max = STEP_CHARS_MAX if len(messages) > 1 else tokens.THREAD_CHARS_MIN
        if len(messages) <= STEP_MESSAGES_MAX and not are_long(messages, chars_max):
            return prepare_all(messages, *settings)
        if len(messages) > 1:
            # Split the batch instead of using a thread, which would wait for the GIL after each new
            # word.
            half = len(messages) // 2
            first = await self._make(messages[:half], *settings)
            await next_slice()
            return first + await self._make(messages[half:], *settings)
        return await self.in_thread(partial(prepare_all, messages, *settings))

    async def in_thread[Result](self, count: Callable[[], Result]) -> Result:
        """Run a slow token count in a thread, once one of the counting threads is free."""
        async with thread_job(), self._free:
            return await asyncio.to_thread(count)

    async def recount(
        self,
        items: Sequence[Item],
        tokenizer: str,
        model: str,
        tools: bytes,
        keeps_given: bool = True,
    ) -> tuple[Recount, ...]:
        """Recount the tokens of the messages and summaries in a window (`items`), for another
        tokenizer or model. If `keeps_given` is true, messages whose `token_count` came from the
        client keep that count."""
        recounts, items, deferred = [], tuple(items), NO_COSTS
        if defers(tools) and any(b'"tool_reference"' in item.unedited_body() for item in items):
            deferred = await _count_deferred(tools, tokenizer)
        for item in items:
            message = msgspec.json.decode(item.unedited_body())
            work = partial(_recount, item, message, tokenizer, model, keeps_given, deferred)
            await vocabularies.load(tokenizer)
            if not needs_thread(message["parts"]):
                recounts.append(work())
                await next_slice()
            else:
                recounts.append(await self.in_thread(work))
        return tuple(recounts)


def defaults_for(
    model: str | None,
    defaults: Defaults,
    family: str | None = None,
    *,
    has_default_budget: bool = False,
) -> Defaults:
    """Return a model's default token budget and tokenizer, falling back to `defaults`.

    If `model` is an alias, such as a deployment's name, `family` names the real model.
    `has_default_budget` says that an operator has chosen the budget in `defaults`. Raises
    `InvalidRequest` for a family without a model.
    """
    if model is None:
        if family is not None:
            raise InvalidRequest(
                "model_family says what the alias in model stands for; give both.", field="model"
            )
        return defaults
    name = family or model
    known = model_profile(name)
    unknown_budget = defaults.token_budget
    if defaults.model not in ("", name):  # The budget may be that of another model.
        unknown_budget = min(unknown_budget, Defaults().token_budget)
    chosen = defaults.token_budget if has_default_budget else None
    return replace(
        defaults,
        model=name,
        alias=model if family else "",
        token_budget=default_budget(name, model, chosen=chosen) or unknown_budget,
        tokenizer=known.tokenizer,
        opening_tokens=known.rates.template.opening,
        token_limit=known.window_tokens_max,
    )


async def count_preamble(preamble: Preamble, tokenizer: str) -> Sizes:
    """Count the tokens of the instructions and tools, in a thread if they are long."""
    if not preamble:
        return Sizes()
    size = len(preamble.instructions) + len(preamble.tools)
    await vocabularies.load(tokenizer)
    if size > tokens.THREAD_CHARS_MIN:
        return await in_thread(preamble_sizes, preamble, tokenizer)
    return preamble_sizes(preamble, tokenizer)


def tools_in_force(replica: Replica, config: Config, own: bytes) -> bytes:
    """Return the tool definitions that a context uses, as JSON. These are the ones set on the
    context itself (`own`) or, if there are none, those of its policy."""
    policy = replica.machine.policies.get(config.policy.ref or "")
    return own or (policy.record.preamble.tools if policy else b"")


async def _count_deferred(tools: bytes, tokenizer: str) -> Mapping[str, int]:
    """Return the token count of each deferred tool's definition, by tool name. A deferred tool is
    one that enters the prompt only when the model loads it."""
    count = partial(deferred_costs, tools, tokenizer)
    await vocabularies.load(tokenizer)
    return await in_thread(count) if len(tools) > tokens.THREAD_CHARS_MIN else count()


async def preamble_change(
    old: Preamble, new: Preamble, tokenizer: str, *, recount: bool
) -> PreambleChange | None:
    """Return the update that changes a context's instructions and tools from `old` to `new`, or
    None if none is needed.

    The update includes token counts. Set `recount` to count unchanged text again too.
    """
    instructions = None if new.instructions == old.instructions else new.instructions
    tools = None if new.tools == old.tools else new.tools
    is_same = instructions is None and tools is None and new.overridden == old.overridden
    if is_same and not (recount and new):
        return None
    if recount:
        sizes = await count_preamble(new, tokenizer)
    else:
        fresh = await count_preamble(Preamble(instructions or b"", tools or b""), tokenizer)
        cost = (old.sizes if instructions is None else fresh).instructions
        sizes = replace(old.sizes if tools is None else fresh, instructions=cost)
    return PreambleChange(instructions, tools, sizes, new.digest(), tokenizer, new.overridden)


async def counted_copy(record: PolicyRecord, tokenizers: Iterable[str], at_ms: int) -> CopyPolicy:
    """Build the Raft command that gives a shard its own copy of a named policy.

    The command includes the size of the policy's system instructions and tool definitions, counted
    with each of the `tokenizers`.
    """
    sizes = {name: await count_preamble(record.preamble, name) for name in sorted(tokenizers)}
    return CopyPolicy(at_ms, record, sizes)


async def count_policy(replica: Replica, ref: str | None, tokenizer: str, at_ms: int) -> None:
    """Count the tokens in the instructions and tools of the policy named `ref`, and store the
    counts in the shard. This must happen once per tokenizer before contexts can use the policy."""
    policy = None if ref is None else replica.machine.policies.get(ref)
    if policy is not None and policy.record.preamble and tokenizer not in policy.sizes:
        accepted(await replica.propose(await counted_copy(policy.record, [tokenizer], at_ms)))


def are_long(messages: Sequence[NewMessage], chars_max: int = tokens.THREAD_CHARS_MIN) -> bool:
    """Return whether these messages are too long to tokenize on the event loop. The limit is
    `chars_max` characters of text, or an equivalent amount of other content."""
    characters = 0
    for message in messages:
        for part in message.parts:
            if part["type"] != "text" or type(text := part.get("text")) is not str:
                parts = [part for message in messages for part in message.parts]
                return needs_thread(parts, chars_max)
            characters += len(text)
    return characters > chars_max


def _recount(
    item: Item,
    message: dict[str, Any],
    tokenizer: str,
    model: str,
    keeps_given: bool,
    deferred: Mapping[str, int] = NO_COSTS,
) -> Recount:
    if type(item) is ListItem:
        count = partial(tokens.count_text, tokenizer)
        extra, costs = extra_sign_tokens(count), list[int]()
        for entry in item.entries:
            key, value = count_pair(entry.key, entry.value, count)
            costs += key, value + (extra if entry.is_excerpt else 0)
        return Recount(item.kind, item.seq, tuple(costs))
    # The server adds an overhead for each message, so a total without it came from the client.
    is_given = message["token_count"] == sum(info.tokens for info in item.parts)
    is_recounted = type(item) is MessageItem and item.counts is not None
    if keeps_given and is_given and not is_recounted and item.tokens:
        return Recount(item.kind, item.seq, ())
    parts = [shown_part(part) for part in with_compressed(message, item.parts)["parts"]]
    counts = tokens.count_parts(tokenizer, parts, model)
    beside = add_sent_beside(counts, message, tokenizer, model)
    if deferred:
        add_loaded_tools(counts, beside, parts, deferred)
    cuts = count_cuts(tokenizer, item.role, parts, counts, counts, beside, model)
    bare = count_bare(tokenizer, parts, beside, model)
    is_same = type(item) is MessageItem and recounted(item.parts, counts, cuts, bare) == item.parts
    if is_same and not is_given and not is_recounted:
        return Recount(item.kind, item.seq, ())  # The record can keep the message in a range.
    return Recount(item.kind, item.seq, tuple(counts), cuts, bare)
