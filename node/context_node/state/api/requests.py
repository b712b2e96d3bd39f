"""Requests for contexts and policies, as validated values.

The HTTP layer parses bytes into these types, and `service/` turns them into commands. Code that
receives one relies on the ranges documented here and does not check them again.
"""

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal

import msgspec

from context_node.state.api.fields import Count
from context_node.state.api.searches import Recall
from context_node.state.api.usage import Payer
from context_windows.preparation.new_messages import NewMessage

TOKEN_BUDGET_MAX = 10_000_000

MessageName = int | str
"""The seq or the id of a message."""
Shown = Literal["active", "visible", "all"] | int
"""The messages that a read shows: the active branch, those of it that are not hidden, all, or the
newest branch through a seq."""

FOLLOW_POLICY = 0
"""As a `token_budget`: drop the context's own budget and ratios, so that its policy's apply."""


class Append(msgspec.Struct, frozen=True, gc=False):
    """Append one message, or several atomically."""

    messages: Sequence[NewMessage]
    batch: bool = False
    """Whether the request used the batch form. Its result has more fields."""
    if_version: int | None = None
    """Append only if the context's `version` has this value when the command is applied."""
    if_seq: int | None = None
    """Append only if the context's `last_seq` has this value when the command is applied."""
    create: bool = False
    """Create the context with default settings if it does not exist."""
    key: str | None = None
    model: str | None = None
    """The model of a context that is created."""
    model_family: str | None = None
    parent: MessageName | None = None
    """The message that the first one follows, 0 for none. By default it is the head."""
    replaces: MessageName | None = None
    """In place of `parent`: the message whose sibling the first one becomes."""
    recall: bool | None = None
    """Whether its question gets recalled messages; None leaves that to the policy."""
    settings: "CallSettings | None" = None
    """None takes those that are in force."""
    payer: Payer | None = None
    """For the usage of its messages."""
    lease: str | None = None
    """The lease of its writer. If that was revoked, the append is refused."""


class ChooseBranch(msgspec.Struct, frozen=True):
    """Make a branch the active one: that which ends at `message` (`head`), at its parent
    (`before`), or at the newest message under it (`through`). The conditions are as in `Append`."""

    relation: Literal["head", "before", "through"]
    message: MessageName
    if_version: int | None = None
    if_seq: int | None = None
    key: str | None = None


class ReadWindow(msgspec.Struct, frozen=True, gc=False):
    """Read a window."""

    format: str = "parts"
    """One of `formats.FORMATS`."""
    model: str | None = None
    """The model that gets the window; None for the context's own."""
    model_family: str | None = None
    """The real name of `model`, if that is an alias."""
    budget_tokens: int | None = None
    """Fit the window to this budget, for this read only."""
    explain: bool = False
    base: str | None = None
    """The name of the window that the client has. With it the result is a patch."""
    etag: str | None = None
    """The client's If-None-Match header."""
    if_version: int | None = None
    at_version: int | None = None
    """None for the present window."""
    local: int | None = None
    """See `find_context`."""
    nearest: Literal["earlier", "later"] | None = None
    """On which side to take the nearest version if `at_version` is gone."""
    has_references: bool = False
    """Whether references stand in place of files."""
    has_segments: bool = True
    has_cache_marks: bool = True


class NewText(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """Text for the end of a string. `path` has the names and indexes that lead to the string in the
    message as you appended it, such as `["content", 0, "text"]`."""

    path: Annotated[list[str | Count], msgspec.Meta(min_length=1, max_length=64)]
    text: str


class Delta(msgspec.Struct, frozen=True, gc=False):
    """The next revision of the open message, as the text that it has more than the present one."""

    message_id: str
    base_version: int
    """The version that the last save of the message has returned."""
    changes: Sequence[NewText]
    open: bool = True
    window_version: int | None = None
    """Both as in `NewMessage`."""
    message_bytes_max: int = 1 << 20
    metadata_bytes_max: int = 16 << 10


class PolicyChoice(msgspec.Struct, frozen=True):
    """The policy that compacts a window: either `strategy` with its `config`, or `ref`, the name of
    a policy."""

    strategy: str | None = None
    config: Mapping[str, Any] = {}
    ref: str | None = None
    recall: Recall | None = None


class PutContext(msgspec.Struct, frozen=True):
    """Create a context or change its configuration. `None` keeps the present value; at creation it
    selects the default.

    `token_budget` in [1, `TOKEN_BUDGET_MAX`]; ratios with 0 < target < trigger <= 1. `metadata`
    replaces the whole metadata object. A new tokenizer or model counts the window again;
    `recount` does so in any case, and also for messages with a `token_count` of their own.
    `model` brings its budget and its tokenizer, unless the context has its own. `instructions` and
    `tools` are JSON that `formats` can read; no bytes remove the setting.
    """

    token_budget: int | None = None
    trigger_ratio: float | None = None
    target_ratio: float | None = None
    policy: PolicyChoice | None = None
    tokenizer: str | None = None
    metadata: Mapping[str, Any] | None = None
    recount: bool = False
    key: str | None = None
    model: str | None = None
    model_family: str | None = None
    instructions: bytes | None = None
    tools: bytes | None = None
    default_metadata: Mapping[str, Any] | None = None
    """Fields that the metadata gets if it lacks them."""
    retention: str | None = None
    """An empty one removes it."""


class CallSettings(msgspec.Struct, frozen=True):
    """The settings that an append or a read carries. They override the context's own until a call
    carries others. Only the call that creates the context gives it its own. `retention` and
    `default_metadata` stay, as in a PUT."""

    given: PutContext | None = None
    """None if the call only names them by `hash`."""
    hash: str = ""
    """The client's name for them; empty for none."""


class PatchMetadata(msgspec.Struct, frozen=True):
    """RFC 7396 JSON merge patch of the context's metadata."""

    patch: Mapping[str, Any]
    key: str | None = None


class Usage(msgspec.Struct, frozen=True):
    """What a provider counted for a window, [0, 10_000_000]."""

    input_tokens: int
    used_tokens: int | None = None
    """`used_tokens` of that window; None for the present one."""
    key: str | None = None
    is_sum: bool = False
    """Whether the provider says that it counted several passes of the model."""


class Compact(msgspec.Struct, frozen=True):
    """Rewrite the window by hand (docs/using/windows.md, "Summaries").

    The replacement takes the place of the messages `covers` (from_seq, to_seq; inclusive), or of
    all messages up to `through_seq`, or of the whole window. `rebuild` rebuilds the window from the
    history instead; it excludes all other fields except `if_version`.
    """

    replacement: Sequence[NewMessage] = ()
    covers: tuple[int, int] | None = None
    through_seq: int | None = None
    if_version: int | None = None
    rebuild: bool = False
    replace_system: bool = False
    """Without `covers`: whether system messages of the replacement take the place of those at the
    beginning. Otherwise they become user messages."""
    key: str | None = None
    if_incarnation: int | None = None
    """If given, a later context with the same id refuses the replacement."""


FORKED_FROM, FORKED_AT_SEQ = "forked_from", "forked_at_seq"
"""Fields of a fork's metadata: the id of its source, and the last message that it has from there.
Clients can change them like any other field, so they prove nothing."""


class Fork(msgspec.Struct, frozen=True):
    """Create a context with the branch of another one that ends at message `seq`; None is the
    newest that is complete. `metadata` replaces that of the source. The fork also gets the fields
    `FORKED_FROM` and `FORKED_AT_SEQ`."""

    seq: int | None = None
    metadata: Mapping[str, Any] | None = None
    key: str | None = None


class PreviewPolicy(msgspec.Struct, frozen=True):
    """Try settings on a conversation: on `messages`, or on the stored one if there are none."""

    settings: PutContext
    messages: Sequence[NewMessage] = ()
    has_window: bool = False
    """Whether the response has the last windows."""
    format: str | None = None


Attention = Literal["over_budget", "failing_summaries", "poor_cache"]
ListOrder = Literal["id", "-last_message_at", "-updated_at"]


class ListContexts(msgspec.Struct, frozen=True):
    """One page of the list of contexts.

    `metadata` maps top-level keys to the text that their scalar value must have. `limit` is in [1,
    1000]. `cursor` is opaque and comes from the previous page.
    """

    prefix: str = ""
    status: Literal["active", "tombstoned", "any"] = "active"
    metadata: Mapping[str, str] = {}
    order: ListOrder = "id"
    attention: Attention | None = None
    limit: int = 100
    cursor: str | None = None


class PutPolicy(msgspec.Struct, frozen=True):
    """Create or replace a named policy. `None` leaves the budget, ratios or tokenizer to the
    cluster's defaults. `instructions` and `tools` as in `PutContext`."""

    strategy: str
    config: Mapping[str, Any] = {}
    token_budget: int | None = None
    trigger_ratio: float | None = None
    target_ratio: float | None = None
    tokenizer: str | None = None
    default: bool = False
    instructions: bytes = b""
    tools: bytes = b""
    retention: str = ""
    recall: Recall | None = None
    checks_key: bool = True
    """Whether the node must be able to read the key that `config` names."""
