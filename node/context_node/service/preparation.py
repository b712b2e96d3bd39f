"""Prepares what a command needs before it is proposed, above all token counts.

Messages become prepared messages: their tokens are counted, and they get the form of the log. The
context's model decides how tokens are counted, and gives the default budget. The `instructions` and
`tools` of contexts and policies are counted here too, and so are the cuts of an open message before
anything other than a save seals it.

A policy is counted only with the tokenizers of its contexts, because each vocabulary takes memory.
So each shard keeps the sizes of its own copy (`Policy.sizes`).
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from types import MappingProxyType
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace

from context_node import formats, tokens
from context_node.admission.scheduler import in_thread, next_slice, thread_job
from context_node.cluster.replication.replica import Replica
from context_node.formats.acceptance import model_named
from context_node.formats.preamble import (
    deferred_definitions,
    deferring_format,
    definitions,
    referenced_tools,
)
from context_node.messages.compression import Compression, compressed
from context_node.messages.cuts import (
    WHOLE_TOKENS_MAX,
    all_cuts,
    cut_texts,
)
from context_node.messages.file_members import typed_files
from context_node.messages.outputs import without_media
from context_node.messages.parts import (
    Compressed,
    encode_json,
    output_field,
    shown_part,
    with_compressed,
    without_thoughts,
)
from context_node.state.api.errors import ContextNotFound, InvalidRequest, accepted
from context_node.state.api.requests import NewMessage
from context_node.state.api.usage import UNKNOWN_MODEL
from context_node.state.compaction.plan import Strategy
from context_node.state.compaction.strategies import DEFAULT_STRATEGY
from context_node.state.shard.commands import (
    CopyPolicy,
    CountCuts,
    Defaults,
    PolicyRecord,
    Recount,
    Rules,
)
from context_node.state.shard.context import Config
from context_node.state.shard.prepared_messages import PreparedMessage, prepare_message
from context_node.state.window.identifiers import count_identifiers
from context_node.state.window.items import (
    LIVE,
    MESSAGE_OVERHEAD_TOKENS,
    FileRef,
    Item,
    info_decoder,
    recounted,
)
from context_node.state.window.lists import count_pair
from context_node.state.window.notes import count_sentences
from context_node.state.window.preambles import Preamble, PreambleChange, Sizes
from context_node.tokens.rates import find_rates

STEP_MESSAGES_MAX, STEP_CHARS_MAX = 32, 4096
"""How much of a batch is prepared in one step, in about a millisecond."""

Result = TypeVar("Result")

NO_COSTS: Mapping[str, int] = MappingProxyType({})


class MessagePreparer:
    """Makes prepared messages. One client cannot stall the others: long messages are counted in at
    most `counting_threads` threads, and long batches and recounts in slices."""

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
        """The messages as prepared messages. `has_key`: whether the request has an idempotency
        key. `strategy` may ask for compressed results, and for the costs in a list. A part that
        loads one of the deferred `tools` costs its definition. Raises `Overloaded` if the tokenizer
        does not fit into the memory."""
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
        await tokens.load(tokenizer)
        settings = tokenizer, has_key, model, strategy, deferred
        chars_max = STEP_CHARS_MAX if len(messages) > 1 else tokens.THREAD_CHARS_MIN
        if len(messages) <= STEP_MESSAGES_MAX and not are_long(messages, chars_max):
            return prepare_all(messages, *settings)
        if len(messages) > 1:
            # A thread would wait for the interpreter's lock after each new word.
            half = len(messages) // 2
            first = await self._make(messages[:half], *settings)
            await next_slice()
            return first + await self._make(messages[half:], *settings)
        return await self.in_thread(partial(prepare_all, messages, *settings))

    async def in_thread(self, count: Callable[[], Result]) -> Result:
        """Run a long count in one of the threads."""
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
        """New part costs for items of a window. With `keeps_given`, a message with a `token_count`
        from its client gets none."""
        recounts, items, deferred = [], tuple(items), NO_COSTS
        if defers(tools) and any(b'"tool_reference"' in item.original for item in items):
            deferred = await _count_deferred(tools, tokenizer)
        for item in items:
            message = msgspec.json.decode(item.original)
            work = partial(_recount, item, message, tokenizer, model, keeps_given, deferred)
            await tokens.load(tokenizer)
            if not tokens.needs_thread(message["parts"]):
                recounts.append(work())
                await next_slice()
            else:
                recounts.append(await self.in_thread(work))
        return tuple(recounts)


def defaults_for(model: str | None, defaults: Defaults, family: str | None = None) -> Defaults:
    """The defaults of a context with this model, which is an alias if it has a `family`. The budget
    of a model of unknown size is that of `defaults`, and so is everything without a model. Raises
    `InvalidRequest` for a family without a model."""
    if model is None:
        if family is not None:
            raise InvalidRequest(
                "model_family says what the alias in model stands for; give both.", field="model"
            )
        return defaults
    name = family or model
    known = model_named(name)
    unknown_budget = defaults.token_budget
    if defaults.model not in ("", name):  # The budget may be that of another model.
        unknown_budget = min(unknown_budget, Defaults().token_budget)
    return replace(
        defaults,
        model=name,
        alias=model if family else "",
        token_budget=known.budget_tokens or unknown_budget,
        tokenizer=known.tokenizer,
        opening_tokens=find_rates(known.tokenizer, name).template.opening,
    )


async def count_preamble(preamble: Preamble, tokenizer: str) -> Sizes:
    """The sizes of both settings. Long ones are counted in a thread."""
    if not preamble:
        return Sizes()
    size = len(preamble.instructions) + len(preamble.tools)
    await tokens.load(tokenizer)
    if size > tokens.THREAD_CHARS_MIN:
        return await in_thread(preamble_sizes, preamble, tokenizer)
    return preamble_sizes(preamble, tokenizer)


def tools_in_force(replica: Replica, config: Config, own: bytes) -> bytes:
    """The setting `tools` as JSON: a context's `own`, else that of its policy."""
    policy = replica.machine.policies.get(config.policy.ref or "")
    return own or (policy.record.preamble.tools if policy else b"")


def defers(tools: bytes) -> bool:
    """Whether the cost of a message may depend on this setting."""
    return b'"defer_loading"' in tools


async def _count_deferred(tools: bytes, tokenizer: str) -> Mapping[str, int]:
    """What each deferred tool costs when a message loads it, by name."""

    def count() -> dict[str, int]:
        found = deferred_definitions(msgspec.json.decode(tools))
        return {each["name"]: tokens.count_loaded_tool(tokenizer, each) for each in found}

    await tokens.load(tokenizer)
    return await in_thread(count) if len(tools) > tokens.THREAD_CHARS_MIN else count()


async def preamble_change(
    old: Preamble, new: Preamble, tokenizer: str, *, recount: bool
) -> PreambleChange | None:
    """What turns a context's own preamble into the `new` one, which has no sizes; None for nothing.
    Only new values are counted and written to the log. With `recount`, all are counted."""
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
    """The command that copies a policy to a shard whose contexts have these tokenizers."""
    sizes = {name: await count_preamble(record.preamble, name) for name in sorted(tokenizers)}
    return CopyPolicy(at_ms, record, sizes)


async def count_policy(replica: Replica, ref: str | None, tokenizer: str, at_ms: int) -> None:
    """Give a shard's copy of a policy its sizes for a tokenizer, before a context with that
    tokenizer refers to it."""
    policy = None if ref is None else replica.machine.policies.get(ref)
    if policy is not None and policy.record.preamble and tokenizer not in policy.sizes:
        accepted(await replica.propose(await counted_copy(policy.record, [tokenizer], at_ms)))


def preamble_sizes(preamble: Preamble, tokenizer: str) -> Sizes:
    """As `count_preamble`, at once and in this thread."""
    instructions = msgspec.json.decode(preamble.instructions or b'""')
    texts = [instructions] if isinstance(instructions, str) else [b["text"] for b in instructions]
    said = MESSAGE_OVERHEAD_TOKENS + sum(tokens.count_text(tokenizer, text) for text in texts)
    tools = msgspec.json.decode(preamble.tools or b"[]")
    format = deferring_format(tools)
    loaded = tokens.count_tools(tokenizer, definitions(tools, format))
    deferred = tokens.count_tools(tokenizer, definitions(tools)) - loaded if format else 0
    return Sizes(said if any(texts) else 0, loaded, deferred, format)


async def count_open_cuts(
    replica: Replica,
    context_id: str,
    preparer: MessagePreparer,
    at_ms: int,
    rules: Rules,
    replaced_id: str | None = None,
) -> None:
    """Replace the bounds that deltas have left for the cuts of message `open_seq`, unless it has
    `replaced_id`. Raises `Stale` if another delta comes first, and as `Replica.propose`."""
    context = replica.context(context_id)
    opened = context and context.meta.open_message(context.meta.open_seq)
    if not (context and opened and opened.has_cut_bounds) or opened.id == replaced_id:
        return
    _, body, info = context.recent_row(opened.seq)
    stored = msgspec.json.decode(body)
    message = NewMessage(stored["role"], stored["parts"], source=stored.get("source"))
    meta, version = context.meta, info_decoder.decode(info).version
    (counted,) = await preparer.make([message], meta.config.tokenizer, False, meta.config.model)
    command = CountCuts(context_id, at_ms, rules, meta.incarnation, version, counted.parts)
    with suppress(ContextNotFound):  # The caller's own command reports a purge.
        accepted(await replica.propose(command))


def are_long(messages: Sequence[NewMessage], chars_max: int = tokens.THREAD_CHARS_MIN) -> bool:
    """Whether the messages take longer to count than so many characters. By default, a thread must
    then do it."""
    characters = 0
    for message in messages:
        for part in message.parts:
            if part["type"] != "text" or type(text := part.get("text")) is not str:
                parts = [part for message in messages for part in message.parts]
                return tokens.needs_thread(parts, chars_max)
            characters += len(text)
    return characters > chars_max


def prepare_all(
    messages: Sequence[NewMessage],
    tokenizer: str,
    has_key: bool,
    model: str = "",
    strategy: Strategy = DEFAULT_STRATEGY,
    deferred: Mapping[str, int] = NO_COSTS,
) -> tuple[PreparedMessage, ...]:
    """As `MessagePreparer.make`, at once and in this thread."""
    return tuple(
        [_prepare(message, tokenizer, has_key, model, strategy, deferred) for message in messages]
    )


def _prepare(
    message: NewMessage,
    tokenizer: str,
    has_key: bool,
    model: str,
    strategy: Strategy,
    deferred: Mapping[str, int],
) -> PreparedMessage:
    """A client's `token_count` wins over the server's count and is spread over the parts."""
    if message.usage is not None and not message.usage.model:
        named = msgspec.structs.replace(message.usage, model=model or UNKNOWN_MODEL)
        message = msgspec.structs.replace(message, usage=named)
    parts = message.parts
    outputs = None
    shorter: Sequence[Compressed | None] = ()
    for part in parts:
        if part["type"] != "text":
            if strategy.compress and message.token_count is None and not message.open:
                parts, shorter = _compress(tokenizer, parts, model, strategy.compress)
            outputs = tokens.count_outputs(tokenizer, parts, model)
            parts = [shown_part(part) for part in parts]
            break
    counted = tokens.count_parts(tokenizer, parts, model)
    beside: dict[int, int] = {}
    if message.source is not None:
        stored = {"role": message.role, "parts": message.parts, "source": message.source}
        beside = add_sent_beside(counted, stored, tokenizer, model)
    if deferred:
        _add_loaded_tools(counted, beside, parts, deferred)
    counts = counted
    if message.token_count is not None:
        counts = tokens.distribute(message.token_count, counted)
    cuts = _count_cuts(tokenizer, parts, counted, counts, beside, model)
    is_bare = outputs is None and all(without_thoughts(p["text"]) is p["text"] for p in parts)
    bare = () if is_bare else count_bare(tokenizer, parts, beside, model)
    needs_digest = has_key or message.id is not None
    prepared = prepare_message(
        message, counts, outputs, needs_digest, cuts, bare_tokens=bare, compressed=shorter
    )
    if strategy.has_list:
        prepared = _with_list_costs(prepared, message, tokenizer, strategy)
    if not message.file_key:
        return prepared
    found = typed_files(b"{%b}" % prepared.fields, message.file_key)
    files = tuple([FileRef(stub.digest, stub.size_bytes, mime) for stub, mime in found])
    return msgspec.structs.replace(prepared, files=files)


def _with_list_costs(
    prepared: PreparedMessage, message: NewMessage, tokenizer: str, strategy: Strategy
) -> PreparedMessage:
    count, role = partial(tokens.count_text, tokenizer), message.role
    parts = [
        msgspec.structs.replace(
            info,
            identifier_tokens=count_identifiers(part, role, count) if strategy.identifiers else b"",
            sentence_tokens=count_sentences(part, role, count) if strategy.notes else b"",
        )
        for part, info in zip(message.parts, prepared.parts, strict=True)
    ]
    return msgspec.structs.replace(prepared, parts=tuple(parts))


def _compress(
    tokenizer: str, parts: Sequence[Mapping[str, Any]], model: str, compression: Compression
) -> tuple[Sequence[Mapping[str, Any]], Sequence[Compressed | None]]:
    """The parts as a window has them, and `PartInfo.compressed` of each."""
    shown, shorter = list(parts), list[Compressed | None]([None] * len(parts))
    for position, part in enumerate(parts):
        new = compressed(part, compression, partial(tokens.count_text, tokenizer))
        if new is not part:
            before, after = (tokens.count_part(tokenizer, each, model) for each in (part, new))
            if after < before:
                output = encode_json(new[output_field(new)])
                shown[position], shorter[position] = new, Compressed(output, before - after)
    return shown, shorter


def count_bare(
    tokenizer: str, parts: Sequence[Mapping[str, Any]], beside: Mapping[int, int], model: str
) -> tuple[int, ...]:
    """`PartInfo.bare_tokens` of each part; nothing if none has media."""
    costs = [0] * len(parts)
    for position, part in enumerate(parts):
        if (bare := without_media(part)) is not part:
            (cost,) = tokens.count_parts(tokenizer, [bare], model)
            costs[position] = cost + beside.get(position, 0)
    return tuple(costs) if any(costs) else ()


def _count_cuts(
    tokenizer: str,
    parts: Sequence[Mapping[str, Any]],
    counted: Sequence[int],
    costs: Sequence[int],
    beside: Mapping[int, int],
    model: str,
) -> tuple[tuple[int, ...], ...]:
    """For each part, the costs of its cuts; nothing if all parts are short. Where a client has
    given `costs` other than those `counted`, the cuts follow in proportion."""
    if max(costs, default=0) <= WHOLE_TOKENS_MAX:
        return ()
    costs_by_part = []
    for position, (part, count, cost) in enumerate(zip(parts, counted, costs, strict=True)):
        sizes = _cut_sizes(tokenizer, part, model) if cost > WHOLE_TOKENS_MAX and count else []
        staying = beside.get(position, 0)
        costs_by_part.append(tuple(-(-(size + staying) * cost // count) for size in sizes))
    return tuple(costs_by_part)


def _cut_sizes(tokenizer: str, part: Mapping[str, Any], model: str) -> list[int]:
    """The tokens of each of `all_cuts`, with the markup of a message, which any part may have to
    carry."""
    sizes = (sum(tokens.count_parts(tokenizer, [cut], model)) for cut in all_cuts(part))
    texts = cut_texts(part) if tokens.is_plain_text(tokenizer, part, model) else []
    if len(texts) < 2:
        return list(sizes)
    # The cuts differ only in their text, so the rest of the part is made and counted once.
    counts = [tokens.count_text(tokenizer, text) for text in texts]
    rest = next(sizes) - counts[0]
    return [rest + count for count in counts]


def add_sent_beside(
    counts: list[int], message: Mapping[str, Any], tokenizer: str, model: str
) -> dict[int, int]:
    """Add the cost of what goes back to a model because it came with the message. Returns the share
    that stays when a part is cut, by position."""
    staying: dict[int, int] = {}
    for position, sent, replaced in formats.sent_beside(message):
        if isinstance(sent, str):
            more = tokens.count_text(tokenizer, sent) - tokens.count_text(tokenizer, replaced)
        else:
            more = tokens.count_part(tokenizer, {**sent, "type": ""}, model)
            staying[position] = staying.get(position, 0) + more
        counts[position] += max(0, more)
    return staying


def _add_loaded_tools(
    counts: list[int],
    staying: dict[int, int],
    parts: Sequence[Mapping[str, Any]],
    deferred: Mapping[str, int],
) -> None:
    """Add the cost of the deferred tools that each part loads. It stays when the part is cut."""
    for position, part in enumerate(parts):
        cost = sum(deferred.get(name, 0) for name in referenced_tools(part))
        counts[position] += cost
        staying[position] = staying.get(position, 0) + cost


def _recount(
    item: Item,
    message: dict[str, Any],
    tokenizer: str,
    model: str,
    keeps_given: bool,
    deferred: Mapping[str, int] = NO_COSTS,
) -> Recount:
    if item.entries:
        count = partial(tokens.count_text, tokenizer)
        pairs = [count_pair(each.key, each.value, count) for each in item.entries]
        return Recount(item.kind, item.seq, tuple([cost for pair in pairs for cost in pair]))
    # Only the server's count has an overhead.
    is_given = message["token_count"] == sum(info.tokens for info in item.parts)
    if keeps_given and is_given and item.counts is None and item.tokens:
        return Recount(item.kind, item.seq, ())
    parts = [shown_part(part) for part in with_compressed(message, item.parts)["parts"]]
    counts = tokens.count_parts(tokenizer, parts, model)
    beside = add_sent_beside(counts, message, tokenizer, model)
    if deferred:
        _add_loaded_tools(counts, beside, parts, deferred)
    cuts = _count_cuts(tokenizer, parts, counts, counts, beside, model)
    bare = count_bare(tokenizer, parts, beside, model)
    is_same = item.kind == LIVE and recounted(item.parts, counts, cuts, bare) == item.parts
    if is_same and not is_given and item.counts is None:
        return Recount(item.kind, item.seq, ())  # The record can keep the message in a range.
    return Recount(item.kind, item.seq, tuple(counts), cuts, bare)
