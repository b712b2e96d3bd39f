"""Prevents one user from continuing another user's chat.

A chat belongs to the `user` in its metadata, the field by which the store erases and recalls a
user's data. A chat without a user is assigned to the first user who writes to it. A request without
a user is assumed to come from the chat's owner.
"""

from context_gateway.protocol.errors import ApiError, Json
from context_gateway.protocol.requests import Request

USER, MEMORY = "user", "memory"
SHARED = "gateway:shared"
"""The metadata key that marks a stored chat which several callers may have written to, because a
request was matched to the chat by its text alone. Such a chat cannot be assigned to a user
later."""


def user_of(metadata: Json) -> str | None:
    """Return the user in a chat's metadata as a string, or None. As in the store, the number 42 and
    the string "42" are the same user."""
    user = metadata.get(USER)
    return None if user in (None, "") else str(user)


def is_named(names: Json) -> bool:
    """Whether a request's `names` tell its caller from others who send the same messages."""
    return user_of(names) is not None or "session" in names


def are_different(user: str | None, other: str | None) -> bool:
    return user is not None and other is not None and user != other


def other_user(param: str) -> ApiError:
    text = f"{param} names a chat of another user. Send the same user as in that chat. For a new"
    return ApiError(400, "user_mismatch", f"{text} chat, send the text of its items.", param)


def missing_metadata(request: Request, metadata: Json) -> Json:
    """Return the metadata fields that the request sets and the stored chat still lacks.

    There are two such fields: `user`, and `"memory": "false"`, which excludes the chat from
    searches of past chats.
    """
    missing: Json = {USER: request.user} if request.user and user_of(metadata) is None else {}
    if request.is_private and metadata.get(MEMORY) not in (False, "false"):
        missing[MEMORY] = "false"
    return missing
