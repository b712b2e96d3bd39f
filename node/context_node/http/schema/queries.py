"""The typed parameters of query strings. The OpenAPI document is generated from the same types."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from context_node.state.api.answers import Interruption
from context_node.state.api.fields import Base, Budget, Count, ModelFamily
from context_windows.formats import FORMATS
from context_windows.preparation.fields import SEQ_MAX

Limit = Annotated[int, Meta(ge=1, le=1000, description="Maximum number of messages.")]
Format = Annotated[
    str,
    Meta(
        description="The SDK whose messages the response has. `parts` are the stored messages.",
        extra_json_schema={"enum": list(FORMATS)},
    ),
]
"""The name of a message format, such as `openai`. It is a plain string that `check_format`
validates, so that the error can list the valid names."""
Branches = Annotated[
    Literal["active", "visible", "all"],
    Meta(
        description="The active branch, its messages that are not hidden from the model, or the"
        " messages of all branches in the order of seq."
    ),
]
Through = Annotated[
    int,
    Meta(
        ge=1,
        le=SEQ_MAX,
        description="Read the newest branch that has this message, without making it active.",
    ),
]
Media = Annotated[
    Literal["inline", "reference"],
    Meta(description="Files as they were sent, or as their paths below `/files`."),
]
Prefix = Annotated[str, Meta(max_length=256, description="Beginning of the id.")]
Cursor = Annotated[str, Meta(max_length=4096, description="`next_cursor` of the last response.")]
Name = Annotated[str, Meta(max_length=4096)]
Text = Annotated[str, Meta(description="Any text. A message needs only one of its words.")]
ResultLimit = Annotated[int, Meta(ge=1, le=100, description="Maximum number of results.")]


class NoQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query type of routes that take no query parameters. Parsing rejects any parameter."""


class ReadQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    consistency: Literal["linearizable", "local"] = "linearizable"
    min_version: Count | None = None
    """With `consistency=local`, the node reads its own replica, which may lag. It then waits until
    the context has at least this version."""

    @property
    def local(self) -> int | None:
        """The context version that this node's replica must have reached, if the client allows a
        possibly stale local read. None if the read must be linearizable."""
        return (self.min_version or 0) if self.consistency == "local" else None


class MessageQuery(ReadQuery, frozen=True):
    format: Format = "parts"
    media: Media = "inline"


class AppendQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    create: bool = False
    """Create a missing context, with the `settings` of the request or the cluster's defaults."""
    unless_answer: bool = False
    """Ignore `create` if the first message is from a model or a tool, so that a late answer does
    not recreate an erased chat."""
    format: Format | None = None
    """The SDK format of the messages. By default it is detected from their shape."""
    model: Annotated[str, Meta(min_length=1, max_length=200)] | None = None
    """The model to set if this request creates the context."""
    model_family: ModelFamily | None = None
    recall: bool | None = None
    """Whether to search for old messages that are relevant to the new question, and quote them in
    the window. By default the policy decides."""


class ReleaseQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    ending: Interruption | None = None
    """Why the answer was not finished. The reason is stored with the partial answer, or in an empty
    message if no text was saved."""
    seq: Count = 0
    """The seq of the question, or of the newest message that answers it."""


class PolicyQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    check_key: bool = True
    """Whether to check that the nodes have the secret key that the policy names for its summary
    model or webhook. Use `false` to store the policy before that key is deployed."""


class DeleteQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    purge: bool = False
    """Permanently erase the history and the window."""


class KeyQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    usage: bool = True
    """Whether to report how much data is stored for the API key. With `false`, the node can respond
    without reading its disk or asking other nodes."""


class ListQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    prefix: Prefix = ""
    status: Literal["active", "tombstoned", "any"] = "active"
    attention: Literal["over_budget", "failing_summaries", "poor_cache"] | None = None
    """Only contexts with this problem."""
    order: Literal["id", "-last_message_at", "-updated_at"] = "id"
    limit: Annotated[int, Meta(ge=1, le=1000)] = 100
    """Maximum number of contexts."""
    cursor: Annotated[str, Meta(max_length=4096)] | None = None
    """`next_cursor` of the previous page."""


class PageQuery(MessageQuery, frozen=True):
    from_seq: Annotated[int, Meta(ge=-SEQ_MAX, le=SEQ_MAX)] | None = None
    """First seq of the page; a negative value counts from the end."""
    before_seq: Annotated[int, Meta(ge=1, le=SEQ_MAX)] | None = None
    """Return the newest messages before this seq, in chronological order."""
    after_seq: Count | None = None
    """Return the oldest messages after this seq."""
    limit: Limit = 100
    direction: Literal["asc", "desc"] = "asc"
    branch: Branches = "active"
    through: Through | None = None
    other_context: Annotated[str, Meta(min_length=1, max_length=1024)] | None = None
    """The id of another chat of the same user, to read instead of this one. The request fails
    unless the policy's `recall.scope` links the two chats, so it is safe to pass an id that a model
    has chosen. Hidden messages are left out."""


class TailQuery(MessageQuery, frozen=True):
    offset: Count = 0
    """Number of messages to skip from the end."""
    limit: Limit = 100
    branch: Branches = "active"
    through: Through | None = None


class WindowQuery(MessageQuery, frozen=True):
    budget_tokens: Budget | None = None
    """A smaller token budget for the window, for this read only."""
    if_version: Count | None = None
    """Respond with 409 unless the window has this version."""
    at_version: Count | None = None
    """The window as it was at this version: what a model saw then."""
    nearest: Literal["earlier", "later"] | None = None
    """If `at_version` is no longer available, read the nearest earlier or later version instead."""
    explain: bool = False
    """Add the field `explanation`, which says for each message whether the window kept, changed or
    dropped it, and why."""
    segments: bool = True
    """Whether to list which ranges of the history the window covers. With `false`, `segments` is
    empty, and `omitted` skips messages that were never in the window. That keeps responses small in
    chats with many edits or hidden messages."""
    cache_marks: bool = True
    """With `false`, the node adds no prompt cache breakpoints. Your own are kept."""
    model: Annotated[str, Meta(max_length=200)] | None = None
    """The model that will get the window. If its token limit is lower than that of the context's
    model, the window is shortened to fit."""
    model_family: ModelFamily | None = None
    base: Base | None = None


class ExportQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    branch: Literal["active", "all"] | None = None
    """Whether to export only the current version of the chat (`active`), or also the messages that
    were edited or regenerated (`all`). The default is `all` in the store's own format `parts`, and
    otherwise `active`."""
    format: Format = "parts"
    media: Media = "inline"
    omitted: bool = False
    """Whether to fill gaps in the seqs with empty placeholder messages. A forked context has such
    gaps where messages of the original were not copied."""


class StreamQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    cursor: Annotated[int, Meta(ge=-1, le=SEQ_MAX)] = 0
    """The last seq that the client has seen; -1 starts at the current end. `Last-Event-ID`
    overrides it."""
    format: Format = "parts"
    media: Media = "inline"
    ticket: Annotated[str, Meta(max_length=512)] | None = None
    """A short-lived token from `POST /v1/contexts/{id}/stream-ticket`, for browsers that cannot
    send an API key in a header."""


class SearchQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    q: Text
    limit: ResultLimit = 20
    branch: Branches = "active"
    through: Through | None = None
    scope: bool = False
    """Also search the same user's other chats, as defined by the policy's `recall.scope`. This is
    meant for a model's searches, so hidden messages are skipped, and the question that it is
    answering ranks last."""


class ContextsSearchQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    q: Text
    prefix: Prefix = ""
    limit: ResultLimit = 20
    per_context: Annotated[int, Meta(ge=1, le=100)] = 3
    """Maximum number of results from one context."""


class ProfileQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    prefix: Prefix = ""
    """The tenant to which the user belongs, as its id prefix, such as `acme:`. Only an API key that
    can access several tenants needs it."""
    context: Prefix = ""
    """Select the user who owns this context, instead of giving `metadata.KEY=VALUE`."""


class UserExportQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    prefix: Prefix = ""
    ids_only: bool = False
    """Export only the `id` of each context."""


class UsageQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    days: Annotated[int, Meta(ge=1, le=400)] = 30
    """The number of days that the report covers, up to and including today, in UTC."""


class AuditQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    action: Name = ""
    """Only events with this action, such as `purgeContext` or `putPolicy`."""
    key_name: Name = ""
    """Only events caused by the API key with this name."""
    request_id: Name = ""
    context_id: Name = ""
    """Only events about this context."""
    since: Name = ""
    """Only events from this time on, in RFC 3339."""
    limit: Annotated[int, Meta(ge=1, le=1000)] = 100
    """Maximum number of events."""
    cursor: Cursor | None = None
