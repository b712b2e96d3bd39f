"""What a context's record says about quotes that it shares with other contexts, and gets from them.

Invariants: a context is marked (`Sharing.shared_in`) before its text is read for another one, and
stays so. A quote is only in the present window of the other context: never in a past window, a
fork, a backup or the archive. docs/design/erasure.md has the reasons.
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
    """The contexts of one tenant whose metadata has this value."""

    tenant: str
    """The longest prefix of an API key with which their ids begin."""
    key: str
    value: str
    """Its `scalar_text`."""

    def has(self, metadata: bytes) -> bool:
        """Whether a context of the tenant with this JSON object is in the scope."""
        return scope_value(metadata, self.key) == self.value

    @property
    def digest(self) -> str:
        return sha256(msgspec.json.encode(self)).hexdigest()[:_DIGEST_CHARS]

    @property
    def profile_id(self) -> str:
        """The id of the context that has its profile."""
        return self.tenant + _PROFILE + self.digest


def is_profile(context_id: str) -> bool:
    """Whether an id has the form of a `profile_id`."""
    return context_id[:-_DIGEST_CHARS].endswith(_PROFILE)


def profile_scope(context_id: str, metadata: bytes) -> RecallScope | None:
    """The scope whose profile this context is; None for any other context."""
    tenant = context_id[: -len(_PROFILE) - _DIGEST_CHARS]
    scopes = named_scopes(tenant, metadata) if is_profile(context_id) else []
    return next((scope for scope in scopes if scope.profile_id == context_id), None)


def named_scopes(tenant: str, metadata: bytes) -> list[RecallScope]:
    """Each scope that a field of this metadata could name, whatever the context's policy is."""
    fields = _fields(metadata).items()
    values = {key: scalar_text(value) for key, value in fields if type(value) in (str, int, float)}
    return [RecallScope(tenant, key, value) for key, value in values.items() if value]


class Sharing(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Part of a context's record."""

    shared_in: tuple[RecallScope, ...] = ()
    """Other contexts of these scopes may have quotes of this one."""
    received_in: RecallScope | None = None
    """The scope from which its window may have quotes."""
    received_seq: int = 0
    """The first question that ever got such quotes; 0 if none did."""
    has_no_profile: bool = False
    """Whether the profile was empty at its first question."""
    withheld_seq: int = 0
    """Other contexts get none of its messages up to here, because they may have a fact that was
    forgotten or replaced. It grows with each message that `continues_withheld_turn`."""


NOT_SHARING: Final = Sharing()


def continues_withheld_turn(withheld_seq: int, tree: Tree, seq: int, info: Info) -> bool:
    """Whether a message belongs to the turn of a withheld one: it follows such a message, and is no
    new question. That includes an answer that was regenerated, or came after the next question."""
    is_question = info.role == "user" and bool(info.parts) and info.parts[0].kind != RESULT
    return not is_question and tree.parent(info.precedes or seq) <= withheld_seq < seq


class Withdrawal(msgspec.Struct, frozen=True, array_like=True):
    """A context whose quotes must leave the other contexts of these scopes."""

    context_id: str
    scopes: tuple[RecallScope, ...]
    erased: tuple[int, ...] = ()
    """Its messages that were erased, or 0 for all. What was made from them must be erased too."""


class _Titled(msgspec.Struct):
    title: Any = None


_titled = msgspec.json.Decoder(_Titled).decode
_fields = msgspec.json.Decoder(dict[str, Any]).decode


def scope_value(metadata: bytes, key: str) -> str | None:
    """The value by which a context belongs to a scope: a text that is not empty, or a number. None
    if it has no such value, or stays out."""
    fields = _fields(metadata)
    stays_out = scalar_text(fields.get(OPT_OUT_KEY)) == "false"
    if stays_out or type(value := fields.get(key)) not in (str, int, float):
        return None
    return scalar_text(value) or None


def title_of(metadata: bytes) -> str:
    """The beginning of the `title` in a context's metadata; empty without one."""
    title = _titled(metadata).title
    return title[:TITLE_CHARS_MAX] if isinstance(title, str) else ""
