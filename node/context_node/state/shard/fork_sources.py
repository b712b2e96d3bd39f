"""Describes a context as far as the search for its forks needs it, also after its purge."""

from collections.abc import Mapping
from typing import Any

import msgspec

from context_node.state.api.ancestry import Ancestry, Closure, EarlierSource
from context_node.state.shard.members import OWNER, user_id


class ForkSource(msgspec.Struct, frozen=True):
    """A context whose forks are searched for."""

    id: str
    uid: str
    root_id: str
    owner: str | None
    created_at: str
    """As the API shows it. Only forks without a record of their ancestors need it."""


class ForkTask(msgspec.Struct, frozen=True):
    """The duty to close the public forks of a deleted context, or to reopen those of a restored
    one. Its shard keeps it until all shards have done their part."""

    source: ForkSource
    revision: int
    """The source's revision, which orders its deletions and restores."""
    closes: bool
    prefix: str | None = ""
    """Only forks whose ids begin with it are closed or reopened. None leaves them all."""
    earlier_sources: tuple[EarlierSource, ...] = ()
    """After a purge: the sources that its nearest forks must record."""

    @property
    def closure(self) -> Closure:
        return Closure(self.source.id, self.source.uid, self.revision)


def fork_source(
    context_id: str, ancestry: Ancestry, metadata: Mapping[str, Any], created_at: str
) -> ForkSource:
    root_id, owner = ancestry.root_id(context_id), user_id(metadata.get(OWNER))
    return ForkSource(context_id, ancestry.uid, root_id, owner, created_at)
