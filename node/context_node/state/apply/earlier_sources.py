"""Keeps a family of forks connected when a fork from before feature level 7 is purged.

Only that fork's metadata names its source. So its purge leaves a task, which records that source in
the fork's own forks. `service/privacy/purged_forks.py` carries it out.
"""

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from context_node.state.api.ancestry import ANCESTORS_MAX, ID_CHARS_MAX, EarlierSource
from context_node.state.api.requests import FORKED_AT_SEQ, FORKED_FROM
from context_node.state.apply.closed_forks import note_change
from context_node.state.shard.commands import AddSources
from context_node.state.shard.context import ContextMeta
from context_node.state.shard.shard_state import ShardState
from context_windows.window.items import timestamp

_SIGN = FORKED_FROM.encode()


def sources_to_pass_on(meta: ContextMeta) -> tuple[EarlierSource, ...]:
    """Return the sources that a context's forks know only through it."""
    known = meta.ancestry.earlier_sources
    if meta.ancestry.ancestors or _SIGN not in meta.metadata:
        return known
    metadata = msgspec.json.decode(meta.metadata)
    id, seq = metadata.get(FORKED_FROM), metadata.get(FORKED_AT_SEQ)
    # An app can write these fields, and a record that is out of range could not be read again.
    if type(id) is not str or not 0 < len(id) <= ID_CHARS_MAX or type(seq) is not int:
        return known
    seq = max(0, min(seq, meta.last_seq))
    return _joined(known, [EarlierSource(id, timestamp(meta.began_at_ms), seq)])


def add_sources(state: ShardState, command: AddSources) -> None:
    """This also works in a deleted fork, which an erasure must find."""
    context = state.existing(command)
    meta = context.meta
    sources = _joined(command.sources, meta.ancestry.earlier_sources)
    if meta.full_ancestry.uid == command.uid and {*sources} != {*meta.ancestry.earlier_sources}:
        meta.ancestry = replace(meta.ancestry, earlier_sources=sources)
        note_change(state, context)


def _joined(
    farther: Iterable[EarlierSource], nearer: Iterable[EarlierSource]
) -> tuple[EarlierSource, ...]:
    return tuple(dict.fromkeys([*farther, *nearer]))[-ANCESTORS_MAX:]
