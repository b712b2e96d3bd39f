"""Who has sent a message, and the name under which a model knows them."""

import re
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from context_windows.messages.shapes import Message, object_or_empty

SENT_BY: Final = "sent_by"
"""The metadata field with a `Sender`, as an object without its empty fields."""

SAID_BY: Final = "said_by"
"""The field with the text of a message's label. Only a window with several speakers has it."""

NAME_CHARS_MAX: Final = 40

_NOT_IN_NAME = re.compile(
    r"[^A-Za-z0-9@_.'\xc0-\u02af\u0300-\u1432\u1439-\u1fff\u3040-\ud7ff\U00020000-\U0002ffff-]+"
)
"""Matches all but letters, digits and a few signs. So no name has a bracket, a line break or the
`#` of a tag. The ranges are fixed, because versions of Python differ in what is a letter."""

_NESTED: Final = ("data", "kwargs", "additional_kwargs")
"""The objects in which LangChain has a message's fields."""


class Sender(NamedTuple):
    user: str = ""
    """The member of a shared chat. Empty for its owner, and wherever an app has named no user."""
    name: str = ""
    """The name under which they speak."""

    @property
    def mark(self) -> dict[str, str]:
        return {field: value for field, value in self._asdict().items() if value}

    @property
    def digest(self) -> int:
        """A hash in [0, 2**63), which is 0 for the owner without a name. It is stored."""
        if not (self.user or self.name):
            return 0
        both = f"{len(self.user)}:{self.user}{self.name}".encode(errors="surrogatepass")
        return int.from_bytes(blake2b(both, digest_size=8).digest()) >> 1

    @property
    def shown_name(self) -> str:
        """The name for a model, such as `Ann` or `Ann #5f0c21d7`. The tag tells apart the members,
        whose ids are private, and names that had to be changed. Empty for the owner without a
        name."""
        name = _NOT_IN_NAME.sub(" ", self.name[:NAME_CHARS_MAX]).strip(" ")
        if not self.user and name == self.name:
            return name
        # If a member's name counted, they could try names until they had another member's tag.
        tagged = Sender(self.user) if self.user else self
        return f"{name} #{tagged.digest >> 31:08x}".lstrip(" ")


def sender_of(message: Message) -> Sender:
    """Read a message's mark. One in OpenAI's or LangChain's format may have a `name` of its own
    instead."""
    mark = object_or_empty(object_or_empty(message.get("metadata")).get(SENT_BY))
    user, name = mark.get("user"), mark.get("name") or _own_name(message.get("source"))
    return Sender(user if type(user) is str else "", name if type(name) is str else "")


def may_name_sender(json: bytes) -> bool:
    """Whether a stored message may have a sender other than the unnamed owner. A quick check; false
    positives are possible."""
    return b'"sent_by"' in json or b'"name":' in json


def quoted_name(message: Message) -> str:
    """Return the name of a message's sender for a quote or a transcript, or "" if it has none."""
    sender = sender_of(message)
    return sender.shown_name if SENT_BY in message["metadata"] else sender.name


def without_other_name(message: Message) -> Message:
    """Remove a message's own `name` if its mark has another. Some formats would send it."""
    if _own_name(message.get("source")) in (None, sender_of(message).name):
        return message
    return {**message, "source": _without_name(message["source"])}


def _own_name(source: Any) -> Any:
    """Return the `name` in a message's `source` (see `originals`). That of a file or another part
    does not count."""
    if not source:
        return None
    inside = source.get("inside", {})
    nested = (_own_name(inside[field]) for field in _NESTED if field in inside)
    return source.get("members", {}).get("name") or next(filter(None, nested), None)


def _without_name(source: dict[str, Any]) -> dict[str, Any]:
    members = {field: each for field, each in source.get("members", {}).items() if field != "name"}
    inside = {field: _without_name(each) for field, each in source.get("inside", {}).items()}
    return {**source, "members": members, "inside": inside}
