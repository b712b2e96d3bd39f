"""Where a fork comes from. It outlives the purge of its sources, and both kinds of restore."""

from hashlib import blake2b
from typing import Final

import msgspec
from msgspec.structs import replace

from context_node.contexts.shard.branches import Branch
from context_node.contexts.window.ranges import Range, without

ANCESTORS_MAX: Final = 1_024
"""Number of ancestors that a fork remembers: the root, and the nearest others."""

_MARK_BYTES: Final = 8


class Lineage(msgspec.Struct, frozen=True, array_like=True):
    """The origin of a fork."""

    source_id: str
    seq: int
    """The last message that the fork has from its source."""
    root_id: str
    """The first ancestor, which is no fork itself."""
    ancestors: tuple[bytes, ...]
    """The `ancestor_id` of each, from the root to the source."""
    shared_seqs: tuple[int, ...] = ()
    """For each of `ancestors`, the last message that the fork has from it."""
    omitted: tuple[Range, ...] = ()
    """The messages before `seq` that were on other branches. The fork has tombstones in their
    place, so that all other messages keep their seqs."""

    def omits(self, seq: int) -> bool:
        """Whether the fork has left this message out."""
        return seq in Branch(list(self.omitted))

    def up_to(self, seq: int) -> "Lineage":
        """The lineage after the fork has lost its messages behind `seq`."""
        return replace(
            self,
            seq=min(self.seq, seq),
            shared_seqs=tuple(min(each, seq) for each in self.shared_seqs),
            omitted=tuple(Branch(list(self.omitted)).between(1, seq)),
        )


def ancestor_id(context_id: str, created_at_ms: int) -> bytes:
    """Tells a context from others that had its id. Its incarnation would not do, because a restore
    from the archive changes that."""
    return blake2b(f"{created_at_ms} {context_id}".encode(), digest_size=_MARK_BYTES).digest()


def fork_lineage(
    source_id: str, created_at_ms: int, own: Lineage | None, branch: Branch
) -> Lineage:
    """The lineage of a fork with this branch. `created_at_ms` and `own` are those of the source."""
    ancestor, seq = ancestor_id(source_id, created_at_ms), branch.head
    omitted = tuple(without([(1, seq)], branch.ranges))
    if own is None:
        return Lineage(source_id, seq, source_id, (ancestor,), (seq,), omitted)
    nearest = own.ancestors[1:][2 - ANCESTORS_MAX :]
    shared = (*own.shared_seqs[:1], *own.shared_seqs[1:][2 - ANCESTORS_MAX :], seq)
    ancestors = (*own.ancestors[:1], *nearest, ancestor)
    return Lineage(source_id, seq, own.root_id, ancestors, shared, omitted).up_to(seq)


def appender_mark(context_id: str, created_at_ms: int, own: Lineage | None, seq: int) -> bytes:
    """The `ancestor_id` of the context to which message `seq` of this one was appended. Two
    contexts with the same result have copies of the same message."""
    shared = () if own is None else zip(own.ancestors, own.shared_seqs, strict=False)
    return next((ancestor for ancestor, last in shared if seq <= last), None) or ancestor_id(
        context_id, created_at_ms
    )
