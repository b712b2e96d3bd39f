"""The typed parameters of query strings. The OpenAPI document is generated from the same types."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from context_node.base.durations import DURATION_CHARS_MAX
from context_node.state.api.fields import Base, Budget, Count, ModelFamily, Seq
from context_node.state.api.requests import Attention, ListOrder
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
"""The name of a message format, such as `openai`. It is a string rather than an enum, so that we
can validate it ourselves and list the valid names in the error."""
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
Visitor = Annotated[
    bool,
    Meta(
        description="Read for a visitor of a shared chat: only the active branch, without hidden"
        " and system messages, metadata or settings."
    ),
]
Internal = Annotated[
    bool, Meta(description="Include the messages that are not for the people in a chat.")
]
Notes = Annotated[
    bool, Meta(description="Include the messages whose audience is `none`, or else tombstones.")
]
Prefix = Annotated[str, Meta(max_length=256, description="Beginning of the id.")]
Cursor = Annotated[str, Meta(max_length=4096, description="`next_cursor` of the last response.")]
Name = Annotated[str, Meta(max_length=4096)]
Text = Annotated[str, Meta(description="Required. A message needs only one of its words to match.")]
ResultLimit = Annotated[int, Meta(ge=1, le=100, description="Maximum number of results.")]


class NoQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query type of routes that take no query parameters. Parsing rejects any parameter."""


class UserQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The parameters that each route of a context takes."""

    user: Annotated[str, Meta(max_length=1_000)] = ""
    """Make the request for this user, who is empty if not signed in. It then gets only what the
    context's owner, a member or a visitor may have, and otherwise 404."""
    incarnation: Annotated[str, Meta(pattern="^([0-9]{1,19}|none)$")] | None = None
    """The `incarnation` of the context that you mean, or `none` if it was missing. Any other
    context with this id counts as missing. Send it whenever a stream reconnects."""


class ReadQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    consistency: Literal["linearizable", "local"] = "linearizable"
    """A `linearizable` read sees every acknowledged write. A `local` read uses this node's own
    replica, which is cheaper but may be out of date."""
    min_version: Count | None = None
    """The oldest version of the context that you will accept. Use it with `consistency=local`,
    which reads from a replica that may be out of date. The node waits for its replica to reach this
    version."""

    @property
    def local(self) -> int | None:
        """The request's `min_version` (default 0) if it has `consistency=local`, and otherwise
        None.

        A local read uses this node's replica, which may lag behind. `min_version` is the oldest
        version of the context that the client accepts.
        """
        return (self.min_version or 0) if self.consistency == "local" else None


class ContextQuery(ReadQuery, frozen=True):
    visitor: Visitor = False


class DeclineQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    for_others: bool = False
    """Whether another worker is to get the turn instead, as when yours is shutting down."""


class UiQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    files: Annotated[str, Meta(max_length=2048)] | None = None
    """The beginning of the URL under which the page can get a file. The file's SHA-256 is appended.
    Without it, files come as data URLs."""
    visitor: Visitor = False


class UiPageQuery(UiQuery, frozen=True):
    limit: Limit = 50
    before: Annotated[int, Meta(ge=2, le=SEQ_MAX)] | None = None
    """The `previous` of a page, for the messages before it."""


class UiEventsQuery(UiQuery, frozen=True):
    limit: Limit = 50
    duration_s: Annotated[float, Meta(gt=0, le=3600)] = 60
    """After this time the stream ends, and the browser connects again."""


class FileQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    visitor: Visitor = False


class MessageQuery(ReadQuery, frozen=True):
    format: Format = "parts"
    media: Media = "inline"


class AppendQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    create: bool = False
    """Create the context if it does not exist. It gets the `settings` in the request, or else the
    cluster's defaults."""
    unless_answer: bool = False
    """Do not create a missing context, even with `create=true`, if the first appended message is
    from a model or a tool. This keeps a late answer from recreating a chat that has just been
    erased. Without `user`, it also makes `incarnation` apply only to such a message."""
    format: Format | None = None
    """The SDK format of the messages. By default it is detected from their shape."""
    model: Annotated[str, Meta(min_length=1, max_length=200)] | None = None
    """The model to set if this request creates the context."""
    model_family: ModelFamily | None = None
    recall: bool | None = None
    """Whether to search for older messages that are relevant to the appended user message, and
    quote them in the window. By default the policy decides."""


class BeginQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query parameters for beginning a turn. They mean the same as for an append."""

    create: bool = False
    format: Format | None = None
    recall: bool | None = None


class WriteQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The query parameters for writing to a turn."""

    format: Format | None = None
    """The format of the messages. By default it is detected from their shape."""


class PolicyQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    check_key: bool = True
    """A policy can name a secret key for calling a summarization model or webhook. By default, the
    policy is rejected if the nodes do not have that key. Use `false` to save the policy before the
    key is deployed."""


class PutQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    if_revision: Annotated[int, Meta(ge=0, le=2**53 - 1)] | None = None
    """Change the context only if it has this `revision`. It is then neither created nor
    restored."""
    if_missing: bool = False
    """Only create the context, as an append with these settings would. An existing one stays as it
    is, even if it is deleted."""
    keep_call_prompt: bool = False
    """Leave the instructions and tools of the last call in force. Otherwise a change of the
    window's settings brings back the context's own, until the next call."""


class DeleteQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    purge: bool = False
    """Permanently erase the history and the window."""
    purge_after: Annotated[str, Meta(max_length=DURATION_CHARS_MAX)] | None = None
    """Purge the context after this time, such as `30d`, unless it is restored before."""
    keep_forks: bool = False
    """Leave the owner's public forks public. By default they become private."""


class KeyQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    usage: bool = True
    """Whether to report how much data is stored for the API key. With `false`, the node can respond
    without reading its disk or asking other nodes."""


class ListQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    prefix: Prefix = ""
    user: Annotated[str, Meta(min_length=1, max_length=1_000)] | None = None
    """List only the contexts of which this user is the owner or a member."""
    status: Literal["active", "tombstoned", "any"] = "active"
    attention: Attention | None = None
    """List only the contexts that have this problem: a window over its token budget, summaries that
    are failing, poor use of the prompt cache, an answer that has failed or was abandoned, or one
    that was rated down."""
    turn: Annotated[str, Meta(max_length=100)] | None = None
    """List only the contexts whose newest turn has one of these states, such as
    `failed,abandoned`."""
    order: ListOrder = "id"
    """`-marked_at` sorts by the newest of the `marked_answers`, and needs their `attention`."""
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
    visitor: Visitor = False
    internal: Internal = True
    other_context: Annotated[str, Meta(min_length=1, max_length=1024)] | None = None
    """The id of another chat to read instead of the one in the URL, so that a model's tools can
    look up the user's earlier chats. The request fails unless both chats have the same user, so it
    is safe to pass an id that a model has chosen. The policy's `recall.scope` says which metadata
    field identifies the user. Messages hidden from the model are left out."""


class TailQuery(MessageQuery, frozen=True):
    offset: Count = 0
    """Number of messages to skip from the end."""
    limit: Limit = 100
    branch: Branches = "active"
    through: Through | None = None
    visitor: Visitor = False
    internal: Internal = True


class WindowQuery(MessageQuery, frozen=True):
    budget_tokens: Budget | None = None
    """A smaller token budget for the window, for this read only."""
    if_version: Count | None = None
    """Respond with 409 unless the window has this version."""
    at_version: Count | None = None
    """Return the window as it was in the past. Give the `version` that it had at that time."""
    for_seq: Seq | None = None
    """Return the request that the node has made for this step of an answer, with the instructions,
    tools, passages and budget of that time."""
    nearest: Literal["earlier", "later"] | None = None
    """What to do if the past window requested with `at_version` is no longer available: return the
    nearest `earlier` or `later` version instead."""
    explain: bool = False
    """Add the field `explanation`, which says for each message whether the window kept, changed or
    dropped it, and why."""
    segments: bool = True
    """Whether the response lists the seq ranges that the window covers, in its `segments` field.

    In a chat with many edits or hidden messages, pass `false` to get a smaller response. This also
    shortens `omitted`, the list of left-out messages, to those that were once in the window.
    """
    cache_marks: bool = True
    """Whether the node adds prompt cache breakpoints to the window. Breakpoints that you set
    yourself are kept either way."""
    model: Annotated[str, Meta(max_length=200)] | None = None
    """The model that will get the window. If its token limit is lower than that of the context's
    model, the window is shortened to fit."""
    model_family: ModelFamily | None = None
    base: Base | None = None


class ExportQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    branch: Literal["active", "all"] | None = None
    """Which messages to export. `active` is the chat as the user now sees it. `all` adds the
    messages that were replaced by an edit or a regenerated answer.

    Defaults to `all` with `format=parts` (Context Store's native message format), and to `active`
    with any other format.
    """
    format: Format = "parts"
    media: Media = "inline"
    notes: Notes = True
    omitted: bool = False
    """Whether to export an empty placeholder message for each missing seq. Seqs can be missing if
    the context was created by copying only some of another context's messages."""
    said_by: Name = ""
    """Export only the questions of this member and the answers to them. Other messages look
    erased."""


class StreamQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    cursor: Annotated[int, Meta(ge=-1, le=SEQ_MAX)] = 0
    """Start the stream after the message with this seq. Use 0 for the whole history, or -1 for new
    events only. The `Last-Event-ID` header overrides this."""
    format: Format = "parts"
    media: Media = "inline"
    visitor: Visitor = False
    ticket: Annotated[str, Meta(max_length=512)] | None = None
    """A short-lived token from `POST /v1/contexts/{id}/stream-ticket`, for browsers that cannot
    send an API key in a header."""


class SearchQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    q: Text
    limit: ResultLimit = 20
    branch: Branches = "active"
    through: Through | None = None
    internal: Internal = False
    scope: bool = False
    """Also search the same user's other chats. The policy's `recall.scope` names the metadata field
    that identifies the user.

    Use this when a model searches through a tool. Messages that were hidden from the model are
    skipped. The user's current question ranks last, since the model already has it.
    """


class ContextsSearchQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    q: Text
    prefix: Prefix = ""
    user: Annotated[str, Meta(min_length=1, max_length=1_000)] | None = None
    """Search only the contexts of which this user is the owner or a member."""
    limit: ResultLimit = 20
    per_context: Annotated[int, Meta(ge=1, le=100)] = 3
    """Maximum number of results from one context."""
    internal: Internal = False


class ProfileQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    prefix: Prefix = ""
    """The tenant to which the user belongs, as its id prefix, such as `acme:`. Only an API key that
    can access several tenants needs it."""
    context: Prefix = ""
    """The id of one of the user's chats. Use it to say whose remembered facts you mean, instead of
    a parameter such as `metadata.user=42`."""


class ProfileReadQuery(ProfileQuery, frozen=True, forbid_unknown_fields=True):
    erased_with: Prefix = ""
    """The id of a chat. Only the facts that its purge would erase are listed."""
    message_id: Annotated[str, Meta(max_length=1_000)] = ""
    """With `erased_with`, list only the facts that the erasure of this message would take. The id
    under which a page shows an answer means all its steps."""
    seq: Seq | None = None
    """As `message_id`, for the one message with this seq."""


class UserExportQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    prefix: Prefix = ""
    notes: Notes = False
    ids_only: bool = False
    """Export only the `id` of each context, and for somebody else's chat also its `metadata` and
    `own_fields`."""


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
    prefix: Prefix = ""
    """Only the erasures and exports whose selector had this prefix, and exactly the given
    `metadata.KEY=VALUE`."""
    since: Name = ""
    """Only events from this time on, in RFC 3339."""
    limit: Annotated[int, Meta(ge=1, le=1000)] = 100
    """Maximum number of events."""
    cursor: Cursor | None = None
