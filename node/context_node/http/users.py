"""Checks a request that an app makes for one of its users, with `?user=`.

The app's key opens every chat. With this parameter, the request gets only what that user may have.
"""

import re
from typing import NamedTuple

import msgspec

from context_node.http.schema.parsing import parse_query
from context_node.http.schema.queries import UserQuery
from context_node.state.api.errors import ContextNotFound, NotYours
from context_node.state.api.views import ContextView, Role
from context_node.state.shard.members import role_of

_OWN_FIELD = re.compile(r"(user|incarnation)=")
_RANKS: tuple[Role, ...] = "visitor", "member", "owner"


class User(NamedTuple):
    """For whom a request is made."""

    id: str
    """Empty for somebody who is not signed in."""
    incarnation: str | None
    """The context that the app has checked before. Another one with its id counts as missing."""

    def role_in(self, view: ContextView) -> Role | None:
        """Only its owner still has a deleted chat, in order to restore it."""
        if self.incarnation not in (None, view.incarnation):
            return None
        role = role_of(view.metadata, self.id)
        return role if view.status == "active" or role == "owner" else None


def take_user(query: str) -> tuple[User | None, str]:
    """Return the user that a query string names, and the rest of it. Raises `InvalidRequest`."""
    if not (query.startswith("user=") or "&user=" in query):
        return None, query
    fields = query.split("&")
    own = parse_query("&".join(filter(_OWN_FIELD.match, fields)), UserQuery)
    rest = "&".join(each for each in fields if not _OWN_FIELD.match(each))
    return User(*msgspec.structs.astuple(own)), rest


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
