"""Describes a context as far as the search for its forks needs it."""

from collections.abc import Mapping
from typing import Any

import msgspec

from context_node.state.api.ancestry import Ancestry
from context_node.state.shard.audit import subject_hash
from context_node.state.shard.members import OWNER, user_id


class ForkSource(msgspec.Struct, frozen=True):
    """A context whose forks are searched for."""

    id: str
    uid: str
    root_id: str
    owner_hash: str
    """Empty if it has no owner."""
    created_at: str
    """As the API shows it. Only forks without a record of their ancestors need it."""


def fork_source(
    context_id: str, ancestry: Ancestry, metadata: Mapping[str, Any], created_at: str
) -> ForkSource:
    root_id = ancestry.root_id(context_id)
    return ForkSource(context_id, ancestry.uid, root_id, owner_hash(metadata), created_at)


def owner_hash(metadata: Mapping[str, Any]) -> str:
    """Return a hash by which to compare owners, or "" for a context without one."""
    owner = user_id(metadata.get(OWNER))
    return "" if owner is None else subject_hash(owner)
