"""Checks, under the context's lock, that a user may ask in it."""

import msgspec
from msgspec.structs import replace

from context_node.service.answers.shared import members_calls
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.state.api.context_keys import ContextKey
from context_node.state.api.errors import ContextNotFound
from context_node.state.api.requests import Append, CallSettings, PutContext
from context_node.state.api.turns import Begin
from context_node.state.shard.context import ACTIVE
from context_node.state.shard.members import role_of, with_owner


async def checked_append(ref: ContextRef, request: Begin, user: str) -> Append:
    """Return a question's append, with `user` as the owner if it creates the context. Raises
    `ContextNotFound` if the user may not ask there."""
    append = request.append
    if (sender := _sender(ref, request, user)) is not None:
        return members_calls.sent_by(append, sender)
    await ref.replica.read_barrier()  # This replica may not have heard of the user yet.
    if ref.exists or not (append.create and user) or _key(ref, request).is_bound:
        return members_calls.sent_by(append, require_sender(ref, request, user))
    call = append.settings or CallSettings(PutContext())
    if call.given is None:  # It has only a hash, so the caller is about to be asked for more.
        return append
    metadata = with_owner(call.given.default_metadata or {}, user)
    given = replace(call.given, default_metadata=metadata)
    return replace(append, settings=replace(call, given=given))


def require_sender(ref: ContextRef, request: Begin, user: str) -> str:
    """Return the user as `Sender.user` has it. Raises the same `ContextNotFound` if the context is
    missing, deleted or somebody else's."""
    if (sender := _sender(ref, request, user)) is None:
        raise ContextNotFound("There is no such chat.", id=ref.id)
    return sender


def _key(ref: ContextRef, request: Begin) -> ContextKey:
    return ContextKey(ref.id, request.incarnation)


def _sender(ref: ContextRef, request: Begin, user: str) -> str | None:
    if not ref.exists or ref.meta.status != ACTIVE:
        return None
    if not _key(ref, request).matches(ref.context.key):
        return None
    role = role_of(msgspec.json.decode(ref.meta.shown_metadata), user)
    return {"owner": "", "member": user}.get(role or "")
