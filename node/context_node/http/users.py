"""Checks a request that an app makes for one of its users, with `?user=`.

The app's key opens every chat. With this parameter, the request gets only what that user may have.
"""

import re
from typing import NamedTuple

from context_node.http.schema.parsing import parse_query
from context_node.http.schema.queries import UserQuery
from context_node.state.api.context_keys import ContextKey
from context_node.state.api.errors import ContextNotFound, NotYours
from context_node.state.api.views import ContextView, Role
from context_node.state.shard.members import role_of

_OWN_FIELD = re.compile(r"(user|incarnation)=")
_RANKS: tuple[Role, ...] = "visitor", "member", "owner"


class User(NamedTuple):
    """For whom a request is made."""

    id: str
    """Empty for somebody who is not signed in."""
    key: ContextKey
    """The context that the app has checked before. Another one with its id counts as missing."""

    def role_in(self, view: ContextView) -> Role | None:
        """Only its owner still has a deleted chat, in order to restore it."""
        if not self.key.matches(view.key):
            return None
        role = role_of(view.metadata, self.id)
        return role if view.status == "active" or role == "owner" else None


def take_user(context_id: str, query: str) -> tuple[User | None, ContextKey, str]:
    """Return the user and the context that a query string names, and the rest of it. Raises
    `InvalidRequest`."""
    if "user=" not in query and "incarnation=" not in query:
        return None, ContextKey(context_id), query
    fields = query.split("&")
    own = parse_query("&".join(filter(_OWN_FIELD.match, fields)), UserQuery)
    key = ContextKey.parse(context_id, own.incarnation)
    has_user = any(name.startswith("user=") for name in fields)
    rest = "&".join(each for each in fields if not _OWN_FIELD.match(each))
    return User(own.user, key) if has_user else None, key, rest


def require_role(role: Role | None, least: Role, context_id: str) -> Role:
    """Raise unless a user has this role or a higher one. An outsider is not told that the chat
    exists."""
    if role is not None and _RANKS.index(role) >= _RANKS.index(least):
        return role
    if role == "member":
        raise NotYours("Only the owner of this chat can do this.")
    raise no_such_chat(context_id)


def no_such_chat(context_id: str) -> ContextNotFound:
    return ContextNotFound("There is no such chat.", id=context_id)
