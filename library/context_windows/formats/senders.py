"""Who has sent a message."""

from typing import Final, NamedTuple

from context_windows.formats.turns import unknown_fields
from context_windows.messages.shapes import Message, object_or_empty

SENT_BY: Final = "sent_by"
"""The metadata field with a `Sender`, as an object without its empty fields."""


class Sender(NamedTuple):
    user: str = ""
    """The member of a shared chat. Empty for its owner, and wherever an app has named no user."""
    name: str = ""
    """The name under which they speak."""

    @property
    def mark(self) -> dict[str, str]:
        return {field: value for field, value in self._asdict().items() if value}


def sender_of(message: Message) -> Sender:
    """Read a message's mark. One in OpenAI's format may have a `name` of its own instead."""
    mark = object_or_empty(object_or_empty(message.get("metadata")).get(SENT_BY))
    user, name = mark.get("user"), mark.get("name") or unknown_fields(message).get("name")
    return Sender(user if type(user) is str else "", name if type(name) is str else "")
