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
"""Which messages a read of the history returns, given that edits and regenerated answers make a
chat branch. `active`: the current branch. `visible`: that branch without hidden messages. `all`:
every branch. A seq: the newest branch that contains that message."""

FOLLOW_POLICY = 0
"""The value of `token_budget` by which a client resets a context's budget and compaction thresholds
to those of its policy."""


class Append(msgspec.Struct, frozen=True, gc=False):
    """Append one message, or several atomically."""

    messages: Sequence[NewMessage]
    batch: bool = False
    """Whether the client sent a list of messages instead of a single one. The response to a list
    has more fields."""
    if_version: int | None = None
    """Append only if the context's `version` has this value when the command is applied."""
    if_seq: int | None = None
    """Append only if the context's `last_seq` has this value when the command is applied."""
    create: bool = False
    """Create the context with default settings if it does not exist."""
    key: str | None = None
    model: str | None = None
    """The model for the context, if this append creates it."""
    model_family: str | None = None
    parent: MessageName | None = None
    """The seq or id of the message after which to append, or 0 to start the chat over. Naming an
    earlier message creates a branch. None continues the current branch."""
    replaces: MessageName | None = None
    """The seq or id of a message that the user edits or regenerates. The new messages take its
    place on a new branch of the chat. Use either this or `parent`."""
    recall: bool | None = None
    """Whether to search for older messages that are relevant to the new user message, and quote
    them in the window. None lets the policy decide."""
    settings: "CallSettings | None" = None
    """The settings sent with this request. None keeps the settings in force."""
    payer: Payer | None = None
    """The tenant and API key to which the messages' token usage is attributed."""
    lease: str | None = None
    """When a streaming answer is saved, the id of the lease that gives this writer the right to
    write it. The append is refused if the lease was revoked."""


class ChooseBranch(msgspec.Struct, frozen=True):
    """A request to switch a chat to another of the branches that edits and regenerated answers have
    created. `relation` says where the chat then ends: at `message` (`head`), at its parent
    (`before`), or at its newest descendant (`through`)."""

    relation: Literal["head", "before", "through"]
    message: MessageName
    if_version: int | None = None
    if_seq: int | None = None
    key: str | None = None


class ReadWindow(msgspec.Struct, frozen=True, gc=False):
    """Read a window."""

    format: str = "parts"
    """The message format of the response, such as `openai`; see `formats.FORMATS`."""
    model: str | None = None
    """The model that gets the window; None for the context's own."""
    model_family: str | None = None
    """The real name of `model`, if that is an alias."""
    budget_tokens: int | None = None
    """Fit the window to this budget, for this read only."""
    explain: bool = False
    base: str | None = None
    """Identifies the window that the client already has, so that only the changes are sent."""
    etag: str | None = None
    """The client's If-None-Match header."""
    if_version: int | None = None
    at_version: int | None = None
    """The version of the window to read, or None for the current one."""
    local: int | None = None
    """If set, the node reads its own replica instead of asking the leader, provided that the
    context has at least this version there. 0 accepts any version."""
    nearest: Literal["earlier", "later"] | None = None
    """Whether to fall back to an earlier or a later version if `at_version` is no longer
    available."""
    has_references: bool = False
    """Whether files are returned as URL paths instead of inline content."""
    has_segments: bool = True
    has_cache_marks: bool = True


class NewText(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """Text to append to a string in a message. `path` leads to that string in the message as you
    appended it, such as `["content", 0, "text"]`."""

    path: Annotated[list[str | Count], msgspec.Meta(min_length=1, max_length=64)]
    text: str


class Delta(msgspec.Struct, frozen=True, gc=False):
    """An update of a streaming message that contains only the text added since its last save."""

    message_id: str
    base_version: int
    """The context version that the previous save of this message returned. It identifies the text
    that this update continues."""
    changes: Sequence[NewText]
    open: bool = True
    window_version: int | None = None
    """The version of the window that the model read to write this message."""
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
    """A request to create a context or change its settings. A field that is None keeps its value,
    or gets the default in a new context.

    - `token_budget` is in [1, `TOKEN_BUDGET_MAX`], and 0 < `target_ratio` < `trigger_ratio` <= 1.
    - `metadata` replaces the whole metadata object.
    - `model` also sets the budget and the tokenizer, unless they were set explicitly.
    - A new tokenizer or model makes the node count the window's tokens again. `recount` forces
      that, even for messages whose `token_count` came from the client.
    - `instructions` and `tools` are JSON in any supported format. Empty bytes remove them.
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
    """Default values for the context's metadata. Each field is added only if it is missing."""
    retention: str | None = None
    """How long the context is kept without a write. An empty string removes the setting."""


class CallSettings(msgspec.Struct, frozen=True):
    """Settings, such as the model and budget, that a client sends along with an append or a read.
    They override the context's permanent settings until another request sends different ones.

    If the request creates the context, they become permanent. `retention` and `default_metadata`
    always do.
    """

    given: PutContext | None = None
    """The settings, or None if the request sent only their `hash`."""
    hash: str = ""
    """The client's hash of the settings, or empty if it sent none."""


class PatchMetadata(msgspec.Struct, frozen=True):
    """RFC 7396 JSON merge patch of the context's metadata."""

    patch: Mapping[str, Any]
    key: str | None = None


class Usage(msgspec.Struct, frozen=True):
    """Reports how many input tokens a provider counted for a window, in [0, 10_000_000]."""

    input_tokens: int
    used_tokens: int | None = None
    """The store's own token count for the window that was sent to the model, to compare with the
    provider's count. None means the count of the current window."""
    key: str | None = None
    is_sum: bool = False
    """Whether the provider's `input_tokens` is a sum over several passes of the model, and so does
    not measure a single window."""


class Compact(msgspec.Struct, frozen=True):
    """A client's request to replace messages in the window, usually by a summary
    (docs/using/windows.md, "Summaries").

    `replacement` replaces the inclusive seq range `covers`, or everything up to `through_seq`, or
    by default the whole window. With `rebuild`, the window is instead built again from the history,
    and only `if_version` may be given too.
    """

    replacement: Sequence[NewMessage] = ()
    covers: tuple[int, int] | None = None
    through_seq: int | None = None
    if_version: int | None = None
    rebuild: bool = False
    replace_system: bool = False
    """When a client replaces the window from its start, whether the system messages that it sends
    become the new system prompt. If not, they are turned into user messages."""
    key: str | None = None
    if_incarnation: int | None = None
    """If set, the request fails if the context has been purged and created again since this value
    was read."""


FORKED_FROM, FORKED_AT_SEQ = "forked_from", "forked_at_seq"
"""The metadata fields that name a fork's source context and the last message copied from it.
Clients can change them, so they cannot be trusted."""


class Fork(msgspec.Struct, frozen=True):
    """Copy a context's branch up to message `seq` into a new context. None means the newest
    complete message. `metadata` replaces the source's, and `FORKED_FROM` and `FORKED_AT_SEQ` are
    added to it."""

    seq: int | None = None
    metadata: Mapping[str, Any] | None = None
    key: str | None = None


class PreviewPolicy(msgspec.Struct, frozen=True):
    """A request to simulate the windows that new settings would give, without changing anything. It
    replays `messages`, or the stored conversation if `messages` is empty."""

    settings: PutContext
    messages: Sequence[NewMessage] = ()
    has_window: bool = False
    """Whether the response includes the final window under the old and the new settings."""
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
    """A request to create or replace a named policy. A budget, ratio or tokenizer of None means the
    cluster's default. `instructions` and `tools` are JSON, or empty for none."""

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
    """Whether to check that the node can read the API key that `config` refers to."""
