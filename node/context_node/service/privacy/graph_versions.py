"""Finds the other versions of a message that the LangChain middleware has stored in a chat.

When a graph changes an earlier message, the Python client's `langchain_agents.py` stores the
messages from there on again, as a new branch. The graph knows all versions of a message by one id,
so an erasure takes them all, as it does in the graph's checkpoints.
"""

from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final

import msgspec

from context_node.admission.scheduler import next_slice
from context_node.cluster.replication.replica import Replica
from context_node.service.history import HistoryReader
from context_node.state.api.errors import ArchiveUnavailable
from context_node.state.shard.context import Context

READ_BYTES: Final = 1 << 20

_AGAIN: Final = "~again~"
"""The middleware stores a later form of a message under its id, this sign and a random suffix."""
_OWN_FIELD: Final = "langgraph"
"""The metadata field of each message that the middleware has stored."""


class _Message(msgspec.Struct, frozen=True):
    id: str = ""
    metadata: dict[str, msgspec.Raw] = {}
    erased: bool = False

    @property
    def may_be_of_graph(self) -> bool:
        """Other adapters use the sign for unrelated messages that share an id. A tombstone has no
        metadata, and counts so that a repeated erasure finds what the first one has left."""
        return bool(self.id) and (self.erased or _OWN_FIELD in self.metadata)


_decode = msgspec.json.Decoder(_Message).decode


def id_in_graph(stored_id: str) -> str:
    """Return the id under which a graph knows a stored message."""
    return stored_id.partition(_AGAIN)[0]


async def find_versions(
    histories: HistoryReader, replica: Replica, context: Context, seq: int
) -> list[int]:
    """Return the seqs of a message's other versions that are not erased yet, in order. Those that
    are only in an unreachable archive are missing."""
    meta = context.meta
    if meta.branch.ranges == [(1, meta.last_seq)] or meta.tree.omits(seq):
        return []
    own = [message async for _, message in _messages(histories, replica, context, seq, seq)]
    if not own or not own[0].may_be_of_graph:
        return []

    name, trimmed_seq = id_in_graph(own[0].id), meta.archive.trimmed_seq
    found = []
    # The archive's part is read by itself, so that its outage hides no newer version.
    for first, last in (1, trimmed_seq), (trimmed_seq + 1, meta.last_seq):
        async for other_seq, other in _messages(histories, replica, context, first, last):
            is_version = _OWN_FIELD in other.metadata and id_in_graph(other.id) == name
            if is_version and other_seq != seq:
                found.append(other_seq)
    return found


async def _messages(
    histories: HistoryReader, replica: Replica, context: Context, first: int, last: int
) -> AsyncIterator[tuple[int, _Message]]:
    """Yield the messages `[first, last]` with their seqs, up to one that cannot be reached."""
    with suppress(ArchiveUnavailable):
        while first <= last and (
            rows := await histories.read(replica, context, [(first, last)], bytes_max=READ_BYTES)
        ):
            for seq, body in rows:
                yield seq, _decode(body)
            first = rows[-1][0] + 1
            await next_slice()
