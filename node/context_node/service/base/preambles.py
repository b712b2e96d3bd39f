"""Counts the `instructions` and `tools` of contexts and policies, before a command is proposed.

A policy is counted only with the tokenizers of its contexts, because each vocabulary takes memory.
So each shard keeps the sizes of its own copy (`Policy.sizes`).
"""

from collections.abc import Iterable

import msgspec

from context_node import tokens
from context_node.admission.scheduler import in_thread
from context_node.contexts.api.errors import accepted
from context_node.contexts.shard.commands import CopyPolicy, PolicyRecord
from context_node.contexts.shard.context import Context
from context_node.contexts.window.items import MESSAGE_OVERHEAD_TOKENS
from context_node.contexts.window.preambles import NO_PREAMBLE, Preamble, PreambleChange, Sizes
from context_node.formats.preamble import definitions
from context_node.replication.replica import Replica


async def count_preamble(preamble: Preamble, tokenizer: str) -> Sizes:
    """The sizes of both settings. Long ones are counted in a thread."""
    if not preamble:
        return Sizes()
    size = len(preamble.instructions) + len(preamble.tools)
    if size > tokens.THREAD_CHARS_MIN or not tokens.is_loaded(tokenizer):
        return await in_thread(preamble_sizes, preamble, tokenizer)
    return preamble_sizes(preamble, tokenizer)


async def preamble_change(
    context: Context | None,
    instructions: bytes | None,
    tools: bytes | None,
    tokenizer: str,
    *,
    recount: bool,
) -> PreambleChange | None:
    """What a PUT with these settings changes of a context's own preamble; None for nothing. Only
    new values are counted and written to the log. `tokenizer` is the one after the PUT."""
    old = NO_PREAMBLE if context is None else context.preamble
    instructions = None if instructions == old.instructions else instructions
    tools = None if tools == old.tools else tools
    new = Preamble(
        old.instructions if instructions is None else instructions,
        old.tools if tools is None else tools,
    )
    if context is None or recount or tokenizer != context.meta.config.tokenizer:
        if not old and not new:
            return None
        sizes = await count_preamble(new, tokenizer)
    elif instructions is None and tools is None:
        return None
    else:
        fresh = await count_preamble(Preamble(instructions or b"", tools or b""), tokenizer)
        sizes = Sizes(
            (old.sizes if instructions is None else fresh).instructions,
            (old.sizes if tools is None else fresh).tools,
        )
    return PreambleChange(instructions, tools, sizes, new.digest(), tokenizer)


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
    tools = definitions(msgspec.json.decode(preamble.tools or b"[]"))
    return Sizes(
        MESSAGE_OVERHEAD_TOKENS + sum(tokens.count_text(tokenizer, text) for text in texts)
        if any(texts)
        else 0,
        tokens.count_tools(tokenizer, tools),
    )
