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

Uid = Annotated[str, Meta(max_length=32)]
AncestorId = Annotated[str, Meta(min_length=1, max_length=1_024)]


class Ancestor(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A context from which a fork has messages. `seq` is the last seq that the fork has inherited
    from it."""

    id: AncestorId
    uid: Uid
    seq: Count


class Ancestry(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A context's place in its family of forks.

    - `uid` tells the context from others that have had its id. Unlike `incarnation`, it survives a
      restore.
    - `ancestors` has the contexts that it was forked from, the root first and its source last.
    """

    uid: Uid = ""
    ancestors: Annotated[tuple[Ancestor, ...], Meta(max_length=ANCESTORS_MAX)] = ()

    def root_id(self, own_id: str) -> str:
        """Return the id under which the forks of this context are indexed."""
        return self.ancestors[0].id if self.ancestors else own_id

    def of_fork(self, own_id: str, seq: int) -> Ancestry:
        """Return the record for a fork of this context that ends at `seq`."""
        earlier = [Ancestor(each.id, each.uid, min(each.seq, seq)) for each in self.ancestors]
        root, *later = *earlier, Ancestor(own_id, self.uid, seq)
        return Ancestry(ancestors=(root, *later[1 - ANCESTORS_MAX :]))


NO_ANCESTRY: Final = Ancestry()
