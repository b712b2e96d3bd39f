"""The users for whom an app makes its calls. The node checks what each may do."""

from typing import Literal, NamedTuple
from uuid import UUID

UserId = str | int | UUID
"""A user of your app. Ids are compared as texts, so 42 and "42" are the same user."""

Role = Literal["owner", "member", "visitor"]


class Checked(NamedTuple):
    """For whom a handle makes all its calls."""

    user: str | int
    """Empty for somebody who is not signed in."""
    role: Role | None = None


def user_id(user: object) -> str | int:
    """Return an id as JSON has it, or "" for None. Raises `TypeError` for anything else, because
    the text of an object, such as a display name, may be the same for two users."""
    if user is None or isinstance(user, UUID):
        return str(user or "")
    if isinstance(user, str):
        return str.__str__(user)
    if isinstance(user, int) and not isinstance(user, bool):
        return int(user)
    raise TypeError(f"The id of a user is a text, an integer or a UUID, not {type(user).__name__}.")


def required_user_id(user: UserId) -> str | int:
    """As `user_id`, where a missing id must not come to mean everybody. Raises `ValueError`."""
    if (found := user_id(user)) == "":
        raise ValueError("The id of a user must not be None or empty.")
    return found
