"""Handlers for a user's profile. A request names the user, or a context of that user."""

from context_node.http import auth
from context_node.http.calls import Call
from context_node.http.routing import HANDLER, READ, WRITE, WRITE_ERRORS, Routes
from context_node.http.schema.bodies import EntryBody
from context_node.http.schema.queries import ProfileQuery
from context_node.state.api.errors import InvalidRequest
from context_node.state.api.searches import PROFILE_CHARS_MAX, Profile, ProfileEntry, Source
from context_node.state.shard.sharing import RecallScope

routes = Routes("Profiles", errors=WRITE_ERRORS)


@routes.add("GET", "/v1/profile", READ, HANDLER)
async def get_profile(call: Call, query: ProfileQuery, filters: dict[str, str]) -> Profile:
    """List what is remembered about a user.

    A new context of that user opens with exactly these entries. Name the user as
    `metadata.KEY=VALUE`, where KEY is the scope of the recall, or by a `context`."""
    profile_id = (await _scope(call, query, filters))[0].profile_id
    return Profile(profile_id, await call.service.profiles.entries(profile_id), PROFILE_CHARS_MAX)


@routes.add(
    "POST", "/v1/profile", WRITE, HANDLER, body_bytes_max=lambda limits: limits.metadata_bytes_max
)
async def remember(
    call: Call, query: ProfileQuery, filters: dict[str, str], body: EntryBody
) -> ProfileEntry:
    """Add an entry to a user's profile, or replace entries.

    The `context`, if given, is recorded as a source of the entry. The entry also inherits the
    sources of the entries that it replaces, and those sources are no longer quoted in other
    contexts. A retry is safe. The key needs the scopes `read` and `write`.
    """
    auth.require(call.identity, READ, "A change of a profile")
    if not (text := " ".join(body.text.split())):
        raise InvalidRequest("text is blank; give the fact to remember.", field="text")
    scope, asking = await _scope(call, query, filters)
    return await call.service.profiles.remember(
        scope.profile_id, scope, text, body.replaces, asking, call.actor()
    )


@routes.add("DELETE", "/v1/profile/{seq}", WRITE, HANDLER)
async def forget(call: Call, seq: int, query: ProfileQuery, filters: dict[str, str]) -> None:
    """Erase an entry of a user's profile.

    The entry is removed from all windows. The chats in which it was written, and the given
    `context`, are no longer quoted in other contexts, up to the end of the turns concerned.
    """
    scope, asking = await _scope(call, query, filters)
    await call.service.profiles.forget(scope.profile_id, scope, seq, asking, call.actor())


async def _scope(
    call: Call, query: ProfileQuery, filters: dict[str, str]
) -> tuple[RecallScope, list[Source]]:
    if len(filters) + bool(query.context) != 1 or "" in filters.values():
        text = "Name the user by one metadata.KEY=VALUE, such as metadata.user=42, or by a context."
        raise InvalidRequest(text, field="metadata")
    if query.context:
        auth.check_context(call.identity, query.context)
        scope, source = await call.service.profiles.scope_of(query.context)
        return scope, [source]
    prefix = auth.listed_prefix(call.identity, query.prefix)
    auth.check_context(call.identity, query.prefix if prefix is None else prefix)
    ((key, value),) = filters.items()
    return RecallScope(call.service.tenants.of(prefix or ""), key, value), []
