"""Finds the sources of a message that was appended without a record of them."""

from functools import partial

from context_node.admission.scheduler import in_thread_if
from context_node.state.api.searches import Source
from context_node.state.shard.derived import INLINE_BYTES_MAX, named_sources


async def searched_sources(body: bytes, context_id: str) -> set[Source]:
    """Search a stored message's JSON for the messages that it quotes or was learned from."""
    search = partial(named_sources, body, context_id)
    return await in_thread_if(len(body) > INLINE_BYTES_MAX, search)
