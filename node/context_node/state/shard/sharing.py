"""Tracks which contexts quote each other through recall.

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
"""A context whose metadata has `false` here neither shares nor gets quotes. The text "false" counts
too, because the metadata of OpenAI's API has only strings."""

TITLE_CHARS_MAX: Final = 200

_PROFILE, _DIGEST_CHARS = "profile_", 32


class RecallScope(msgspec.Struct, frozen=True, array_like=True):
    """A set of contexts that may recall each other's messages, usually one user's chats. They
    belong to one tenant, and have the same `value` in the metadata field `key`."""

    tenant: str
    """The longest tenant prefix of any API key that matches the contexts' ids."""
    key: str
    value: str
    """The value of the metadata field, as text."""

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
    """Return the recall scope whose user profile this context stores, or None if it is not a
    profile."""
    tenant = context_id[: -len(_PROFILE) - _DIGEST_CHARS]
    scopes = named_scopes(tenant, metadata) if is_profile(context_id) else []
    return next((scope for scope in scopes if scope.profile_id == context_id), None)


def named_scopes(tenant: str, metadata: bytes) -> list[RecallScope]:
    """Return every recall scope that a context with this metadata could belong to, regardless of
    its policy."""
    fields = _fields(metadata).items()
    values = {key: scalar_text(value) for key, value in fields if type(value) in (str, int, float)}
    return [RecallScope(tenant, key, value) for key, value in values.items() if value]


class Sharing(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Records whether a context quotes other contexts through recall, or is quoted by them."""

    shared_in: tuple[RecallScope, ...] = ()
    """The recall scopes whose contexts may have quoted this context."""
    received_in: RecallScope | None = None
    """The recall scope whose contexts may be quoted in this context's window."""
    received_seq: int = 0
    """The first user message for which other contexts were quoted, or 0 if none."""
    has_no_profile: bool = False
    """Whether the user's profile was empty when this context first asked for it."""
    withheld_seq: int = 0
    """Other contexts cannot recall the messages up to this seq, which may contain a fact that was
    forgotten or replaced. It advances until the user's next message."""


NOT_SHARING: Final = Sharing()


def continues_withheld_turn(withheld_seq: int, tree: Tree, seq: int, info: Info) -> bool:
    """Return whether a new message must also be withheld from other contexts: it follows a withheld
    message and is not a new user message. This includes regenerated and late answers."""
    is_question = info.role == "user" and bool(info.parts) and info.parts[0].kind != RESULT
    return not is_question and tree.parent(info.precedes or seq) <= withheld_seq < seq


class Withdrawal(msgspec.Struct, frozen=True, array_like=True):
    """A pending removal of one context's quotes from the other contexts in `scopes`."""

    context_id: str
    scopes: tuple[RecallScope, ...]
    erased: tuple[int, ...] = ()
    """The erased seqs, where 0 means the whole context. Messages derived from them must be erased
    too."""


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
