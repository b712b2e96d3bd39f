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
    """The tenant, identified by the prefix of its context ids, such as `acme:`. Where tenants'
    prefixes are nested, a chat belongs to the longest that matches."""
    key: str
    value: str
    """The metadata value that all chats in this group have in common, such as a user id. A number
    is converted to text."""

    def has(self, metadata: bytes) -> bool:
        """Return whether a context's metadata has this object's `key` and `value`, such as
        `user=42`. The caller must check separately that the context belongs to the right tenant."""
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
    """Given a profile, return the scope that selects its user's chats. A profile is a special
    context that holds the facts remembered about one user. Returns None for any other context."""
    tenant = context_id[: -len(_PROFILE) - _DIGEST_CHARS]
    scopes = named_scopes(tenant, metadata) if is_profile(context_id) else []
    return next((scope for scope in scopes if scope.profile_id == context_id), None)


def named_scopes(tenant: str, metadata: bytes) -> list[RecallScope]:
    """Return the groups of chats with which a context could share memory, judging by its metadata.

    Each string or number field defines one group. For example, `"user": "ann"` stands for all of
    the tenant's chats with that user.
    """
    fields = _fields(metadata).items()
    values = {key: scalar_text(value) for key, value in fields if type(value) in (str, int, float)}
    return [RecallScope(tenant, key, value) for key, value in values.items() if value]


class Sharing(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Tracks quoting between this chat and the same user's other chats, in both directions."""

    shared_in: tuple[RecallScope, ...] = ()
    """The groups of chats whose windows may contain text from this context. A group is usually all
    chats of one user. Erasing a message here must remove it from those windows too."""
    received_in: RecallScope | None = None
    """Identifies the other chats from which this context's window may contain excerpts, usually all
    chats of the same user. None if it has no such excerpts."""
    received_seq: int = 0
    """The seq of the user message at which this chat first received quotes from other chats, or 0
    if it never has."""
    has_no_profile: bool = False
    """Whether an earlier lookup found no remembered facts about this chat's user. If so, later
    appends can skip the lookup."""
    withheld_seq: int = 0
    """Messages up to this seq are never quoted in the user's other chats.

    This is set when a remembered fact about the user is deleted or corrected, so that the model
    cannot learn it again. It advances to cover any answer that was in progress at the time.
    """


NOT_SHARING: Final = Sharing()


def continues_withheld_turn(withheld_seq: int, tree: Tree, seq: int, info: Info) -> bool:
    """Return whether the new message `seq` must be hidden from the user's other chats.

    Messages up to `withheld_seq` are already hidden from them, because the user asked to forget a
    fact. An answer or tool result that directly follows such a message is hidden too.
    """
    is_question = info.role == "user" and bool(info.parts) and info.parts[0].kind != RESULT
    return not is_question and tree.parent(info.precedes or seq) <= withheld_seq < seq


class Withdrawal(msgspec.Struct, frozen=True, array_like=True):
    """A pending task to remove quotes of the chat `context_id` from other chats, for example after
    its text was erased. `scopes` selects the chats to check, such as all those of the same user."""

    context_id: str
    scopes: tuple[RecallScope, ...]
    erased: tuple[int, ...] = ()
    """The seqs of the erased messages whose text must also be removed from other contexts, where it
    may appear in tool results or remembered facts. The seq 0 stands for the whole chat."""


class _Titled(msgspec.Struct):
    title: Any = None


_titled = msgspec.json.Decoder(_Titled).decode
_fields = msgspec.json.Decoder(dict[str, Any]).decode


def scope_value(metadata: bytes, key: str) -> str | None:
    """Return the value of the metadata field `key`, such as a user id, as text. Chats with the same
    value can share memory.

    Returns None if the chat has opted out of sharing, or if the value is neither a number nor a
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
