"""Tracks which chats quote each other. A window may quote relevant messages from the same user's
other chats, and erasing a message must remove those quotes too.

Two rules make the quotes easy to find. First, a context is permanently flagged
(`Sharing.shared_in`) before any other chat may read its text. Second, quotes exist only in current
windows. They are never copied into window snapshots, forks, backups or the archive. See
docs/design/erasure.md for the reasons.
"""

from hashlib import sha256
from typing import Any, Final

import msgspec

from context_node.state.shard.branches import Tree
from context_node.state.shard.index_terms import scalar_text
from context_windows.messages.parts import RESULT
from context_windows.window.items import Info

OPT_OUT_KEY: Final = "memory"
"""The metadata field by which a chat opts out of memory across a user's chats. If it is `false`,
the chat neither quotes the others nor is quoted by them. The string "false" counts too, because
OpenAI's metadata has only strings."""

TITLE_CHARS_MAX: Final = 200

_PROFILE, _DIGEST_CHARS = "profile_", 32


class RecallScope(msgspec.Struct, frozen=True, array_like=True):
    """A group of contexts that may quote each other's messages, usually one user's chats. They
    belong to the same tenant, and their metadata field `key` has the same `value`, such as `"user":
    "ann"`."""

    tenant: str
    """The context id prefix of the tenant that owns this group of chats. If the prefixes of several
    API keys match a chat's id, the longest is used."""
    key: str
    value: str
    """The metadata value that all chats in this group have in common, such as a user id. A number
    is converted to text."""

    def has(self, metadata: bytes) -> bool:
        """Return whether a context with this metadata belongs to this group of chats, for example
        because it has the same user id. The caller must check the tenant."""
        return scope_value(metadata, self.key) == self.value

    @property
    def digest(self) -> str:
        return sha256(msgspec.json.encode(self)).hexdigest()[:_DIGEST_CHARS]

    @property
    def profile_id(self) -> str:
        """The id of the special context that stores the facts remembered about the user who owns
        this group of chats."""
        return self.tenant + _PROFILE + self.digest


def is_profile(context_id: str) -> bool:
    """Return whether an id has the form used for a profile: a special context that stores the facts
    remembered about a user."""
    return context_id[:-_DIGEST_CHARS].endswith(_PROFILE)


def profile_scope(context_id: str, metadata: bytes) -> RecallScope | None:
    """If this context stores the facts remembered about a user, return the group of chats that
    belong to that user. Otherwise return None."""
    tenant = context_id[: -len(_PROFILE) - _DIGEST_CHARS]
    scopes = named_scopes(tenant, metadata) if is_profile(context_id) else []
    return next((scope for scope in scopes if scope.profile_id == context_id), None)


def named_scopes(tenant: str, metadata: bytes) -> list[RecallScope]:
    """Return every group of chats with which a context could share memory: one for each string or
    number in its metadata, such as all chats with `"user": "ann"`."""
    fields = _fields(metadata).items()
    values = {key: scalar_text(value) for key, value in fields if type(value) in (str, int, float)}
    return [RecallScope(tenant, key, value) for key, value in values.items() if value]


class Sharing(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Tracks whether a context quotes messages from the same user's other chats, and whether they
    quote it."""

    shared_in: tuple[RecallScope, ...] = ()
    """The groups of chats (usually all chats of one user) that may have quoted this context. When
    something in this context is erased, their windows must be cleaned too."""
    received_in: RecallScope | None = None
    """The group of chats (usually all chats of one user) that this context's window may be quoting.
    None if it quotes no other chats."""
    received_seq: int = 0
    """The seq of the first user message for which the window got quotes from the user's other
    chats, or 0 if it never did."""
    has_no_profile: bool = False
    """True if this chat has looked for remembered facts about its user to add to the window, and
    found none."""
    withheld_seq: int = 0
    """Messages up to this seq are never quoted in the user's other chats, because they may mention
    a remembered fact that was deleted or corrected.

    If the model was still answering when that happened, this value advances to cover the rest of
    its answer.
    """


NOT_SHARING: Final = Sharing()


def continues_withheld_turn(withheld_seq: int, tree: Tree, seq: int, info: Info) -> bool:
    """When a user asks to forget a fact, the messages up to `withheld_seq` are kept out of their
    other chats. Return whether the new message `seq` must be kept out too, because it is an answer
    or a tool result that follows one of them."""
    is_question = info.role == "user" and bool(info.parts) and info.parts[0].kind != RESULT
    return not is_question and tree.parent(info.precedes or seq) <= withheld_seq < seq


class Withdrawal(msgspec.Struct, frozen=True, array_like=True):
    """A pending cleanup after text in the context `context_id` was erased or may no longer be
    shared. The chats that may have quoted that context, given by `scopes`, must have those quotes
    removed."""

    context_id: str
    scopes: tuple[RecallScope, ...]
    erased: tuple[int, ...] = ()
    """The seqs of the erased messages whose copies this cleanup must remove from other contexts. A
    0 means that the whole source context was erased. Copies can be in tool results, and in facts
    remembered about the user."""


class _Titled(msgspec.Struct):
    title: Any = None


_titled = msgspec.json.Decoder(_Titled).decode
_fields = msgspec.json.Decoder(dict[str, Any]).decode


def scope_value(metadata: bytes, key: str) -> str | None:
    """Return the value of the metadata field `key`, such as a user id, which decides with which
    other chats a context shares memory.

    Return None if the context has opted out of sharing, or if the field is not a number or a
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
