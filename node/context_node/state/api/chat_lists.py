"""The rows of a user's list of chats, and the fields that each person keeps on a chat."""

from collections.abc import Mapping
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from context_node.state.api.fields import Count, Timestamp
from context_windows.preparation.fields import SEQ_MAX

CHAT_LISTS_LEVEL: Final = 7
"""The feature level from which a context records its readers."""

OWN_BYTES_MAX: Final = 1024
"""The most that one person's fields take in one chat, as compact JSON."""

IMPORT_KEY_PREFIX: Final = "import-"
"""Begins the idempotency key of each append of `contextstore import`. Such messages are no news."""

Scalar = str | bool | Annotated[int, Meta(ge=-SEQ_MAX, le=SEQ_MAX)] | float
OwnValue = Scalar | list[Scalar]


class ChatRow(msgspec.Struct, frozen=True):
    """A chat as one user's list shows it. It is safe to send to that user's browser."""

    id: str
    incarnation: str
    """Tells the chat from others that have had its id."""
    title: str | None
    """The chat's name, as in `GET /v1/contexts/{id}`."""
    time: Timestamp
    """When its last message was written, or else when it was created. A list has the newest first,
    and equal times in the order of the ids."""
    role: Literal["owner", "member"]
    """What this user is to the chat."""
    visibility: Literal["private", "public"]
    state: Literal["idle", "running", "waiting"]
    """`running` while an answer is being written or a user message waits for one, `waiting` while a
    paused answer waits for a decision of this user, and otherwise `idle`."""
    unread: bool
    """Whether the chat has news that this user has not marked as read."""
    news_seq: Count
    """It grows when an answer ends or a person writes in a shared chat. Send it as `read_seq` to
    mark the chat as read."""
    own: dict[str, OwnValue]
    """This user's own fields."""


def only_of[Fields](user: str | None, own_fields: Mapping[str, Fields]) -> dict[str, Fields]:
    """Return the part of everybody's own fields that one user may see."""
    return {user: own_fields[user]} if user is not None and user in own_fields else {}


def is_selected(own: Mapping[str, OwnValue], selection: Mapping[str, Scalar | None]) -> bool:
    """Whether a person's fields match every field of a selection. Browsers apply the same rule."""
    return all(_matches(own.get(name, False), wanted) for name, wanted in selection.items())


def _matches(value: OwnValue, wanted: Scalar | None) -> bool:
    if wanted is None or wanted is False:
        return value is False
    values = value if isinstance(value, list) else [value]
    # In Python, True equals 1.
    return any(item == wanted and (type(item) is bool) == (wanted is True) for item in values)
