"""Records the messages that a new message was made from, and reads those records.

The leader parses a history tool's result once, before it proposes the append. The sources are
stored in the message's `Info`, which forks, backups and the archive copy with it. An import appends
the message again. The context's own record only lists the ranges that have such messages.
"""

from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from context_node.admission.scheduler import in_thread_if
from context_node.service.older_data.derived import searched_sources
from context_node.state.api.searches import Source
from context_node.state.shard.commands import StoredMessage
from context_node.state.shard.context import Context
from context_node.state.shard.derived import INLINE_BYTES_MAX, may_be_derived, named_sources
from context_node.state.window.stored_items import info_decoder
from context_windows.preparation.prepared_messages import PreparedMessage


async def with_sources(
    messages: Sequence[PreparedMessage], context_id: str
) -> tuple[PreparedMessage, ...]:
    """Return the messages of an append, each with its sources if it may have any."""
    result = list(messages)
    for position, message in enumerate(messages):
        if may_be_derived(message.fields):
            parse = partial(named_sources, b"{%b}" % message.fields, context_id)
            named = await in_thread_if(len(message.fields) > INLINE_BYTES_MAX, parse)
            sources = [
                ("" if at.context_id == context_id else at.context_id, at.seq) for at in named
            ]
            result[position] = replace(message, sources=tuple(sorted(sources)))
    return tuple(result)


async def sources_of(context: Context, message: StoredMessage) -> set[Source]:
    """Return the messages that a stored message was made from. An erased message has none."""
    recorded, known = info_decoder.decode(message.info).sources, context.meta.history.derived
    if recorded is None and known is not None and not known.is_recorded:
        return await searched_sources(message.body, context.id)
    return {Source(context_id or context.id, seq) for context_id, seq in recorded or ()}
