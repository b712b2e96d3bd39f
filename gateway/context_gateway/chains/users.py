"""Keeps the chats of users apart.

A chat belongs to the `user` in its context's metadata, by which the store erases and recalls. A
chat without one goes to the first user who writes to it. A request without a user is taken to be
from the chat's.
"""

from context_gateway.protocol.errors import ApiError, Json
from context_gateway.protocol.requests import Request

USER, MEMORY = "user", "memory"
SHARED = "gateway:shared"
"""True in a chain that was continued by equal messages. Unless it has a user, several callers may
have written to it, so none of them can make it their own."""


def user_of(metadata: Json) -> str | None:
    """As in the store, the number 42 and the text "42" are one user."""
    user = metadata.get(USER)
    return None if user in (None, "") else str(user)


def are_different(user: str | None, other: str | None) -> bool:
    return user is not None and other is not None and user != other


def other_user(param: str) -> ApiError:
    text = f"{param} names a chat of another user. Send the same user as in that chat. For a new"
    return ApiError(400, "user_mismatch", f"{text} chat, send the text of its items.", param)


def missing_metadata(request: Request, metadata: Json) -> Json:
    """The fields that any request may give to a chat, unless the chat has them."""
    missing: Json = {USER: request.user} if request.user and user_of(metadata) is None else {}
    if request.is_private and metadata.get(MEMORY) not in (False, "false"):
        missing[MEMORY] = "false"
    return missing
