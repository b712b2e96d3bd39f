"""Tracks which chats quote each other, so that erasing a message can also remove the quotes of it.

A window may quote messages from the same user's other chats. Two rules make such quotes easy to
find (see docs/design/erasure.md):

- A chat is permanently marked as shared (`Sharing.shared_in`) before another may read its text.
- Quotes exist only in current windows, never in window snapshots, forks, backups or the archive.
"""

from hashlib import sha256
from typing import Any, Final

import msgspec

from context_node.state.shard.branches import Tree
from context_node.state.shard.index_terms import scalar_text
from context_windows.messages.parts import RESULT
from context_windows.window.items import Info

OPT_OUT_KEY: Final = "memory"
"""The metadata field that turns off cross-chat memory for a chat.

With `{"memory": false}`, no messages are shared between this chat and the user's others. The string
"false" works too, because OpenAI's metadata allows only strings.
"""

TITLE_CHARS_MAX: Final = 200

_PROFILE, _DIGEST_CHARS = "profile_", 32


class RecallScope(msgspec.Struct, frozen=True, array_like=True):
    """A group of contexts that may quote each other's messages, usually one user's chats. They
    belong to the same tenant, and their metadata field `key` has the same `value`, such as `"user":
    "ann"`."""

    tenant: str
    """The prefix of the tenant's context ids, such as `acme:`. If an id matches several tenants,
    such as `acme:` and `acme:eu:`, the longest prefix wins."""
    key: str
    value: str
    """The metadata value that chats must share to recall each other's messages, such as a user id.
    A number is converted to text."""

    def has(self, metadata: bytes) -> bool:
        """Return whether a chat with this metadata belongs to this group of chats, such as those
        with `user=42`. The caller must check the chat's tenant separately."""
        return scope_value(metadata, self.key) == self.value

    @property
    def digest(self) -> str:
        return sha256(msgspec.json.encode(self)).hexdigest()[:_DIGEST_CHARS]

    @property
    def profile_id(self) -> str:
        """The id of the user's profile, a special context that stores the facts remembered about
        them."""
        return self.tenant + _PROFILE + self.digest


def is_profile(context_id: str) -> bool:
    """Return whether an id has the form used for a profile: a special context that stores the facts
    remembered about a user."""
    return context_id[:-_DIGEST_CHARS].endswith(_PROFILE)


def profile_scope(context_id: str, metadata: bytes) -> RecallScope | None:
    """Return a filter that selects a user's chats, given the special context that stores the facts
    remembered about that user. Returns None if given any other context."""
    tenant = context_id[: -len(_PROFILE) - _DIGEST_CHARS]
    scopes = named_scopes(tenant, metadata) if is_profile(context_id) else []
    return next((scope for scope in scopes if scope.profile_id == context_id), None)


def named_scopes(tenant: str, metadata: bytes) -> list[RecallScope]:
    """Return the groups of chats that a context belongs to according to its metadata. Recall can
    search across such a group.

    Each string or number field names one group. For example, `"user": "ann"` names all of the
    tenant's chats with that user.
    """
    fields = _fields(metadata).items()
    values = {key: scalar_text(value) for key, value in fields if type(value) in (str, int, float)}
    return [RecallScope(tenant, key, value) for key, value in values.items() if value]


class Sharing(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Records where recall may have copied text between this chat and the user's other chats, so
    that erasing a message can remove the copies too."""

    shared_in: tuple[RecallScope, ...] = ()
    """The groups of chats that may have quoted this chat in their windows, such as "all chats of
    user 42". When a message is erased, this says where to look for copies."""
    received_in: RecallScope | None = None
    """The group of chats from which recall has added text to this context's window, usually all
    chats of the same user. None if the window has no text from other chats."""
    received_seq: int = 0
    """The seq of the first user message for which recall added text from other chats to this chat's
    window, or 0 if there is none."""
    has_no_profile: bool = False
    """Whether an earlier lookup found no remembered facts about this chat's user. If so, later
    appends can skip the lookup."""
    withheld_seq: int = 0
    """Recall never shows messages up to this seq in the user's other chats.

    It is set when a fact learned from this chat is deleted or corrected, so that the model cannot
    learn the old fact again.
    """


NOT_SHARING: Final = Sharing()


def continues_withheld_turn(withheld_seq: int, tree: Tree, seq: int, info: Info) -> bool:
    """Return whether the new message `seq` replies to a message that is hidden from recall in the
    user's other chats. If so, the reply must be hidden too.

    `withheld_seq` is the last hidden message. Messages are hidden in this way when the user asks to
    forget a fact.
    """
    is_question = info.role == "user" and bool(info.parts) and info.parts[0].kind != RESULT
    return not is_question and tree.parent(info.precedes or seq) <= withheld_seq < seq


class Withdrawal(msgspec.Struct, frozen=True, array_like=True):
    """A pending task to remove text that recall has copied from the chat `context_id` into other
    chats, for example because the original was erased.

    `scopes` selects the chats to clean, such as all those of the same user.
    """

    context_id: str
    scopes: tuple[RecallScope, ...]
    erased: tuple[int, ...] = ()
    """The seqs of the erased messages, or 0 for the whole chat. Copies of their text must also be
    removed from other chats' tool results, and from the facts remembered about the user."""


class _Titled(msgspec.Struct):
    title: Any = None


_titled = msgspec.json.Decoder(_Titled).decode
_fields = msgspec.json.Decoder(dict[str, Any]).decode


def scope_value(metadata: bytes, key: str) -> str | None:
    """Return a chat's metadata field `key`, such as its user id, as text. Chats with the same value
    can recall each other's messages.

    Returns None if the chat has opted out of that, or if the value is neither a number nor a
    non-empty string.
    """
    fields = _fields(metadata)
    stays_out = scalar_text(fields.get(OPT_OUT_KEY)) == "false"
    if stays_out or type(value := fields.get(key)) not in (str, int, float):
        return None
    return scalar_text(value) or None


def title_of(metadata: bytes) -> str:
    """Return the `title` field of a context's JSON metadata, cut to `TITLE_CHARS_MAX` characters.
    Return "" if there is no title."""
    title = _titled(metadata).title
    return title[:TITLE_CHARS_MAX] if isinstance(title, str) else ""
