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
"""Selects which messages a read of the history returns. Editing a message or regenerating an answer
creates a branch in a chat, so there are several choices:

- `active`: the current branch.
- `visible`: the current branch without its hidden messages.
- `all`: every branch.
- A seq: the newest branch that contains that message.
"""

FOLLOW_POLICY = 0
"""A special value of `token_budget` that means "use the policy's budget". It also resets the
thresholds for shrinking the window to those of the policy."""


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
    """The settings, such as the model and token budget, that the client sent along with the
    messages. None leaves the context's settings as they are."""
    payer: Payer | None = None
    """The tenant and API key to which the messages' token usage is attributed."""
    lease: str | None = None
    """The id of the lease (the right to write a streaming answer) that the sender holds, if any.
    The append is refused if the lease was revoked."""


class ChooseBranch(msgspec.Struct, frozen=True):
    """A request to switch to another branch of a chat. Branches arise when a message is edited or
    an answer is regenerated.

    `relation` says which message becomes the last one of the chat:

    - `head`: `message` itself.
    - `before`: the parent of `message`.
    - `through`: the newest descendant of `message`.
    """

    relation: Literal["head", "before", "through"]
    message: MessageName
    if_version: int | None = None
    if_seq: int | None = None
    key: str | None = None


class ReadWindow(msgspec.Struct, frozen=True, gc=False):
    """The parameters of a request to read a context's window."""

    format: str = "parts"
    """The message format of the response, such as `openai`; see `formats.FORMATS`."""
    model: str | None = None
    """The model to which the client will send the window. None means the model in the context's
    settings."""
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
    """Allows a possibly stale read from this node's replica instead of the leader. The value is the
    oldest version of the context that the client accepts, so 0 accepts any. None reads from the
    leader."""
    nearest: Literal["earlier", "later"] | None = None
    """Which way to look for a substitute if the requested version of the window is no longer
    available. None allows no substitute."""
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
    """The context's version as returned by the previous save of this streaming message. It tells
    the server which saved text the new text is to be added to."""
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
    """How long the context is kept after its last write, such as `30d`. An empty string removes the
    setting."""


class CallSettings(msgspec.Struct, frozen=True):
    """Settings, such as the model and budget, that a client sends along with an append or a read.

    A new context takes them as its permanent settings. For an existing context, they apply only
    until another request sends different ones. The exceptions are `retention` and
    `default_metadata`, which are always permanent.
    """

    given: PutContext | None = None
    """The settings (model, budget and so on) that the request contains. None if the client sent
    only a hash of settings that it had sent before."""
    hash: str = ""
    """A hash that the client computed of its settings, which later requests can send in place of
    the full settings. Empty if the client sent no hash."""


class PatchMetadata(msgspec.Struct, frozen=True):
    """RFC 7396 JSON merge patch of the context's metadata."""

    patch: Mapping[str, Any]
    key: str | None = None


class Usage(msgspec.Struct, frozen=True):
    """A client's report of how many input tokens the LLM provider counted for a window. The count
    must be between 0 and 10,000,000."""

    input_tokens: int
    used_tokens: int | None = None
    """The store's own token count for the window that was sent to the model, to compare with the
    provider's count. None means the count of the current window."""
    key: str | None = None
    is_sum: bool = False
    """True if the provider ran the model several times for one request and reported the total as
    `input_tokens`. Such a total is not the size of one window."""


class Compact(msgspec.Struct, frozen=True):
    """A client's request to replace messages in the window, usually with a summary
    (docs/using/windows.md, "Summaries").

    By default, `replacement` replaces the whole window. `covers=(3, 9)` replaces only messages 3 to
    9, and `through_seq=9` replaces those up to 9.

    Alternatively, set `rebuild` to build the window afresh from the history. The only other option
    allowed then is `if_version`.
    """

    replacement: Sequence[NewMessage] = ()
    covers: tuple[int, int] | None = None
    through_seq: int | None = None
    if_version: int | None = None
    rebuild: bool = False
    replace_system: bool = False
    """Whether a compaction that replaces the start of the window may also replace the system
    prompt. If false, system messages in `replacement` become user messages."""
    key: str | None = None
    if_incarnation: int | None = None
    """Fail unless the context's `incarnation` has this value. None skips the check.

    The incarnation is a number that tells a context apart from a permanently deleted one that had
    the same id.
    """


FORKED_FROM, FORKED_AT_SEQ = "forked_from", "forked_at_seq"
"""The metadata fields that name a fork's source context and the last message copied from it.
Clients can change them, so they cannot be trusted."""


class Fork(msgspec.Struct, frozen=True):
    """A request to copy a conversation, up to message `seq`, into a new context. If `seq` is None,
    the copy ends at the newest finished message.

    If `metadata` is given, the copy gets it instead of the original's metadata. The fields
    `forked_from` and `forked_at_seq` are added to say where the copy came from.
    """

    seq: int | None = None
    metadata: Mapping[str, Any] | None = None
    key: str | None = None


class PreviewPolicy(msgspec.Struct, frozen=True):
    """A request to simulate the windows that new settings would give, without changing anything. It
    replays `messages`, or the stored conversation if `messages` is empty."""

    settings: PutContext
    messages: Sequence[NewMessage] = ()
    has_window: bool = False
    """Whether to include two full windows in the response: one under the current settings, and one
    under the proposed settings."""
    format: str | None = None


Attention = Literal["over_budget", "failing_summaries", "poor_cache"]
ListOrder = Literal["id", "-last_message_at", "-updated_at"]


class ListContexts(msgspec.Struct, frozen=True):
    """A request for one page of the list of contexts.

    `metadata` filters by top-level fields, whose values are compared as text: `{"user": "42"}`.
    `limit` is in [1, 1000]. `cursor` is opaque and comes from the previous page.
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
    """A policy's `config` can refer to an API key, for example for the model that writes summaries.
    If this is true, the node checks that it can read that key before it stores the policy."""
