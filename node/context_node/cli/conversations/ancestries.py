"""Gives an imported chat its place among the imported forks.

An import makes new contexts, so each gets a new uid, and an erasure in it does not reach the forks
of the original. The new uid follows from the old one, so a fork and its source find each other in
any order, and from different files.
"""

from collections.abc import Mapping
from contextlib import suppress
from hashlib import blake2b
from typing import Any

import msgspec
from msgspec.structs import replace

from context_node.cli.remote.client import find_context
from context_node.state.api.ancestry import Ancestor, Ancestry, Closure
from contextstore import AccessDenied, AsyncStore


async def imported_ancestry(
    client: AsyncStore, exported: Mapping[str, Any], prefix: str
) -> Ancestry:
    """Return the ancestry for a chat whose id gets `prefix`. Raises `msgspec.ValidationError`."""
    old = msgspec.convert(exported, Ancestry)
    ancestors = [await _imported(client, each, prefix) for each in old.ancestors]
    # An imported context counts its revisions from the start.
    closures = [
        replace(await _imported(client, each, prefix), revision=0) for each in old.closed_by
    ]
    sources = [replace(each, id=prefix + each.id) for each in old.earlier_sources]
    return replace(
        old,
        uid=_new_uid(old.uid),
        ancestors=tuple(ancestors),
        closed_by=tuple(closures),
        earlier_sources=tuple(sources),
    )


async def _imported[Link: (Ancestor, Closure)](
    client: AsyncStore, ancestor: Link, prefix: str
) -> Link:
    """A fork that returns to the store of its ancestor stays a fork of that context."""
    if not prefix:
        with suppress(AccessDenied):  # It belongs to another tenant.
            found = await find_context(client, ancestor.id)
            if found is not None and found.get("ancestry", {}).get("uid") == ancestor.uid:
                return ancestor
    return replace(ancestor, id=prefix + ancestor.id, uid=_new_uid(ancestor.uid))


def _new_uid(uid: str) -> str:
    return blake2b(uid.encode(), digest_size=8).hexdigest()
