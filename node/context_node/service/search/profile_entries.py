"""Reads a user's profile: the facts remembered about them. A profile is stored as a context, with
one message for each fact."""

import msgspec

from context_node.cluster.replication.replica import Replica
from context_node.service.history import HistoryReader
from context_node.state.api.searches import ProfileEntry
from context_node.state.messages.texts import said_text
from context_node.state.shard.context import ACTIVE
from context_node.state.shard.derived import entry_sources
from context_node.state.shard.erasures import erased_seqs
from context_windows.window.ranges import merged, without

READ_BYTES_MAX = 4 << 20
"""The maximum number of bytes to read when loading the facts remembered about a user. The facts are
stored as messages in a context, which an app could make arbitrarily large by appending to it
directly."""


async def read_entries(
    histories: HistoryReader, replica: Replica, profile_id: str
) -> list[ProfileEntry]:
    """Read the facts remembered about a user from the context `profile_id`, oldest first. Returns
    an empty list if that context does not exist. Raises `ArchiveUnavailable` if archived facts
    cannot be read."""
    context = replica.context(profile_id)
    if context is None or context.meta.status != ACTIVE:
        return []
    erased = merged((seq, seq) for seq in erased_seqs(context.meta.history.erasures))
    ranges, entries = without(context.meta.visible().ranges, erased), []
    for seq, body in await histories.read(replica, context, ranges, bytes_max=READ_BYTES_MAX):
        message = msgspec.json.decode(body)
        if text := said_text(message["parts"]):
            entries.append(ProfileEntry(seq, text, message["inserted_at"], entry_sources(message)))
    return entries
