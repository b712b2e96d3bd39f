"""Checks that a context belongs to the user who asks in it. The store does not know an app's
users, so the owner is the `user` in the context's metadata."""

import msgspec
from msgspec.structs import replace

from context_node.service.answers.context_ref import ContextRef
from context_node.state.api.errors import ContextNotFound
from context_node.state.api.requests import Append, CallSettings, PutContext
from context_node.state.shard.context import ACTIVE


async def checked_for(ref: ContextRef, append: Append, user: str) -> Append:
    """Return a question's append, with `user` as the owner if it creates the context. Raises
    `ContextNotFound` if the context is somebody else's. Hold the context's lock."""
    if _is_owner(ref, user):
        return append
    await ref.replica.read_barrier()  # This replica may not have heard of the owner yet.
    if ref.exists or not append.create:
        require_owner(ref, user)
        return append
    call = append.settings or CallSettings(PutContext())
    if call.given is None:  # It has only a hash, so the caller is about to be asked for more.
        return append
    metadata = {**(call.given.default_metadata or {}), "user": user}
    given = replace(call.given, default_metadata=metadata)
    return replace(append, settings=replace(call, given=given))


def require_owner(ref: ContextRef, user: str) -> None:
    """Raise the same `ContextNotFound` if the context is missing, deleted or somebody else's."""
    if not _is_owner(ref, user):
        raise ContextNotFound("There is no such chat.", id=ref.id)


def _is_owner(ref: ContextRef, user: str) -> bool:
    if not ref.exists or ref.meta.status != ACTIVE:
        return False
    return bool(msgspec.json.decode(ref.meta.metadata or b"{}").get("user") == user)
