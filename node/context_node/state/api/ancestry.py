"""The record that ties a fork to the contexts whose messages it has copied.

The node writes it in the entry that creates the fork. An app can read it, but cannot change it.
The same types are stored, shown by the API and exported.
"""

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from context_node.state.api.fields import Count

ANCESTRY_LEVEL: Final = 7
"""The feature level from which the record is written."""

ANCESTORS_MAX: Final = 64
"""A fork with more ancestors records its root and the nearest ones. The others are found through
the records of those."""

ID_CHARS_MAX: Final = 1_024

Uid = Annotated[str, Meta(max_length=32)]
AncestorId = Annotated[str, Meta(min_length=1, max_length=ID_CHARS_MAX)]


class Ancestor(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A context from which a fork has messages. `seq` is the last seq that the fork has inherited
    from it."""

    id: AncestorId
    uid: Uid
    seq: Count


class EarlierSource(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A chat from which a fork has messages through a purged fork of release 0.6 or earlier."""

    id: AncestorId
    forked_at: Annotated[str, Meta(max_length=40)]
    """The `created_at` of the purged fork. A later chat with this id is not the source."""
    seq: Count
    """The last seq that the fork has inherited from it."""


class Closure(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An ancestor whose deletion has made a public fork private. `revision` is the one that the
    ancestor had then."""

    id: AncestorId
    uid: Uid
    revision: Annotated[int, Meta(ge=0, le=2**53)] = 0


class Ancestry(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A context's place in its family of forks. Only the node writes it."""

    uid: Uid = ""
    """Tells the context from others that have had its id. Unlike `incarnation`, it survives a
    restore."""
    ancestors: Annotated[tuple[Ancestor, ...], Meta(max_length=ANCESTORS_MAX)] = ()
    """For a fork, the contexts that it has messages from, with the root first and its source last.
    If there are more than 64, the root and the nearest ones are listed."""
    closed_by: tuple[Closure, ...] = ()
    """The deleted ancestors that have made this public fork private. It becomes public again when
    all of them are restored, unless somebody has set its visibility."""
    closed_forks: bool = False
    """True for a deleted context whose deletion has made its public forks private."""
    earlier_sources: Annotated[tuple[EarlierSource, ...], Meta(max_length=ANCESTORS_MAX)] = ()
    """The sources of this fork's purged ancestors from release 0.6 or earlier, the nearest last."""

    def root_id(self, own_id: str) -> str:
        """Return the id under which the forks of this context are indexed."""
        return self.ancestors[0].id if self.ancestors else own_id

    def may_descend_from(self, root_id: str, ancestor_id: str) -> bool:
        """Whether this fork has this root, and names this ancestor or had no room for it. An
        earlier source counts whatever its root is."""
        if any(each.id == ancestor_id for each in self.earlier_sources):
            return True
        ids = [each.id for each in self.ancestors]
        return ids[:1] == [root_id] and (ancestor_id in ids or len(ids) >= ANCESTORS_MAX)

    def of_fork(self, own_id: str, seq: int) -> Ancestry:
        """Return the record for a fork of this context that ends at `seq`."""
        earlier = [Ancestor(each.id, each.uid, min(each.seq, seq)) for each in self.ancestors]
        root, *later = *earlier, Ancestor(own_id, self.uid, seq)
        return Ancestry(ancestors=(root, *later[1 - ANCESTORS_MAX :]))


NO_ANCESTRY: Final = Ancestry()
