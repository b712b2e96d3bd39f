"""Records the origin of a message that is being stored."""

from msgspec.structs import replace

from context_node.state.shard.context import ContextMeta
from context_node.state.shard.origins import COPY, Origins
from context_windows.compaction import previous_rules
from context_windows.preparation.prepared_messages import COPY_OF, PreparedMessage


def with_origin(
    meta: ContextMeta, seq: int, message: PreparedMessage, revision: int, *, is_new: bool
) -> bytes:
    """Add a new copy to its context's index, and return the fields to store. A revision of an open
    message keeps the origin that the message has, and cannot name another."""
    origins, named = meta.history.origins, message.copy_of
    is_previous = previous_rules.apply_to(revision, up_to=6)
    if origins is None and is_previous:
        return message.fields
    if origins is None:
        origins = Origins(unrecorded_seq=seq - 1 if is_new else meta.last_seq)

    if not is_new:
        origin = origins.origin_of(seq)
    elif origin := named if named < seq else 0:
        origins = origins.with_copy(seq, origin)
    elif is_previous or _may_be_unrecorded(meta, seq, message):
        origins = replace(origins, unrecorded_seq=seq)
    meta.history.origins = origins

    if origin == named:
        return message.fields
    fields = message.fields.removeprefix(COPY_OF % named)
    return COPY_OF % origin + fields if origin else fields


def _may_be_unrecorded(meta: ContextMeta, seq: int, message: PreparedMessage) -> bool:
    """Whether it may be a copy from the export of an earlier release. A retry's draft begins a
    branch, and any other copy says so in its id."""
    if not message.at_ms:  # An imported message has its own time.
        return False
    is_variant = message.role == "assistant" and meta.tree.parent(seq) != seq - 1
    return COPY in (message.id or "") or (is_variant and b',"step_of":' not in message.fields)
