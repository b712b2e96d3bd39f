"""Tracks which chats quote each other. A window may quote relevant messages from the same user's
other chats, and an erasure must find those quotes.

Invariants: a context is permanently marked (`Sharing.shared_in`) before its text is read for
another context. A quote exists only in the other context's current window, never in a past window,
a fork, a backup or the archive. docs/design/erasure.md has the reasons.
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
    """A set of contexts that may recall each other's messages, usually one user's chats. They
    belong to one tenant, and have the same `value` in the metadata field `key`."""

    tenant: str
    """The prefix of context ids that identifies the tenant. If the prefixes of several API keys
    match, this is the longest."""
    key: str
    value: str
    """The value, such as a user id, that all contexts in the group have in their metadata field
    `key`, as text."""

    def has(self, metadata: bytes) -> bool:
        """Return whether a context with this metadata belongs to the scope. The tenant is not
        checked."""
        return scope_value(metadata, self.key) == self.value

    @property
    def digest(self) -> str:
        return sha256(msgspec.json.encode(self)).hexdigest()[:_DIGEST_CHARS]

    @property
    def profile_id(self) -> str:
        """The id of the context that stores the remembered facts about this scope's user."""
        return self.tenant + _PROFILE + self.digest


def is_profile(context_id: str) -> bool:
    """Return whether an id has the form used for contexts that store a user's profile."""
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
    """Records whether a context quotes other contexts through recall, or is quoted by them."""

    shared_in: tuple[RecallScope, ...] = ()
    """The groups of chats, usually one user's, whose windows may quote this context. An erasure
    here must remove those quotes."""
    received_in: RecallScope | None = None
    """The group of chats, usually one user's, from which this context's window may have quotes, or
    None."""
    received_seq: int = 0
    """The seq of the first user message for which the window got quotes from the user's other
    chats, or 0 if it never did."""
    has_no_profile: bool = False
    """Whether the user's profile was empty when this context first asked for it."""
    withheld_seq: int = 0
    """Messages up to this seq are never quoted in the user's other chats, because they may mention
    a remembered fact that was deleted or corrected. The answer in progress at that time is included
    as it arrives."""


NOT_SHARING: Final = Sharing()


def continues_withheld_turn(withheld_seq: int, tree: Tree, seq: int, info: Info) -> bool:
    """When a user asks to forget a fact, the messages up to `withheld_seq` are kept out of their
    other chats. Return whether the new message `seq` must be kept out too, because it is an answer
    or a tool result that follows one of them."""
    is_question = info.role == "user" and bool(info.parts) and info.parts[0].kind != RESULT
    return not is_question and tree.parent(info.precedes or seq) <= withheld_seq < seq


class Withdrawal(msgspec.Struct, frozen=True, array_like=True):
    """A pending task to remove the quotes of one context from the groups of chats in `scopes`,
    because some of its text was erased or may no longer be shared."""

    context_id: str
    scopes: tuple[RecallScope, ...]
    erased: tuple[int, ...] = ()
    """The seqs that were erased in the quoted context, where 0 means all. Remembered facts and tool
    results that copy these messages must be erased too."""


class _Titled(msgspec.Struct):
    title: Any = None


_titled = msgspec.json.Decoder(_Titled).decode
_fields = msgspec.json.Decoder(dict[str, Any]).decode


def scope_value(metadata: bytes, key: str) -> str | None:
    """Return the metadata value that groups a context with others for recall, such as a user id.
    Return None if the context opts out, or if the value is neither a number nor a non-empty
    string."""
    fields = _fields(metadata)
    stays_out = scalar_text(fields.get(OPT_OUT_KEY)) == "false"
    if stays_out or type(value := fields.get(key)) not in (str, int, float):
        return None
    return scalar_text(value) or None


def title_of(metadata: bytes) -> str:
    """The beginning of the `title` in a context's metadata; empty without one."""
    title = _titled(metadata).title
    return title[:TITLE_CHARS_MAX] if isinstance(title, str) else ""
