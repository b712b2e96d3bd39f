"""Who may use a chat. The store does not know an app's users, so the chat's metadata names them."""

from collections.abc import Mapping
from typing import Any, Final

from context_node.state.api.views import Role

OWNER, VISIBILITY = "user", "visibility"
PUBLIC, PRIVATE = "public", "private"

MEMBER: Final = "~member:"
"""Begins a field for each member, which is true. It is false after they have left, because their
messages are still there. As fields of the top level, they are patched and indexed one by one."""

SHARED_CHAT: Final = "shared_chat"
"""The field that names the chat from which an export has taken a member's exchanges."""


def user_id(value: object) -> str | None:
    """Return the form in which users are compared, or None for a value that names no user."""
    return (str(value) or None) if type(value) in (str, int) else None


def role_of(metadata: Mapping[str, Any], user: str) -> Role | None:
    """Return what a user is to a chat. `user` is empty for somebody who is not signed in."""
    if user and user_id(metadata.get(OWNER)) == user:
        return "owner"
    if user and metadata.get(MEMBER + user) is True:
        return "member"
    return "visitor" if is_public(metadata) else None


def is_public(metadata: Mapping[str, Any]) -> bool:
    return bool(metadata.get(VISIBILITY) == PUBLIC)


def with_owner(metadata: Mapping[str, Any], user: str) -> dict[str, Any]:
    """Return a new chat's metadata. An id that the app has given as a number stays one."""
    return {**metadata} if role_of(metadata, user) == "owner" else {**metadata, OWNER: user}


def members_of(metadata: Mapping[str, Any]) -> list[str]:
    fields = member_fields(metadata)
    return [name.removeprefix(MEMBER) for name in fields if metadata[name] is True]


def member_fields(metadata: Mapping[str, Any]) -> list[str]:
    """Return the fields of the present and the former members."""
    return [name for name in metadata if name.startswith(MEMBER)]
