"""The typed parameters of query strings. The OpenAPI document is generated from the same types."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from context_node.contexts.api.fields import SEQ_MAX, Base, Budget, ModelFamily
from context_node.formats import FORMATS

Limit = Annotated[int, Meta(ge=1, le=1000, description="Maximum number of messages.")]
FromSeq = Annotated[
    int,
    Meta(
        ge=-SEQ_MAX,
        le=SEQ_MAX,
        description="First seq of the page; a negative value counts from the end.",
    ),
]
Format = Annotated[
    str,
    Meta(
        description="The SDK whose messages the response has. `parts` are the stored messages.",
        extra_json_schema={"enum": list(FORMATS)},
    ),
]
"""`parsing.check_format` checks it, so that the error can list the formats."""
BeforeSeq = Annotated[
    int,
    Meta(
        ge=1,
        le=SEQ_MAX,
        description="Return the newest messages before this seq, in chronological order.",
    ),
]
AfterSeq = Annotated[
    int,
    Meta(ge=0, le=SEQ_MAX, description="Return the oldest messages after this seq."),
]
Branches = Annotated[
    Literal["active", "all"],
    Meta(description="The active branch, or the messages of all branches in the order of seq."),
]
Through = Annotated[
    int,
    Meta(
        ge=1,
        le=SEQ_MAX,
        description="Read the newest branch that has this message, without making it active.",
    ),
]
Consistency = Literal["linearizable", "local"]
StreamCursor = Annotated[
    int,
    Meta(
        ge=-1,
        le=SEQ_MAX,
        description=(
            "The last seq that the client has seen; -1 starts at the current end."
            " `Last-Event-ID` overrides it."
        ),
    ),
]
Media = Annotated[
    Literal["inline", "reference"],
    Meta(description="Files as they were sent, or as their paths below `/files`."),
]
MinVersion = Annotated[
    int,
    Meta(
        ge=0,
        le=SEQ_MAX,
        description="With `consistency=local`, wait until the replica has this version.",
    ),
]
Prefix = Annotated[str, Meta(max_length=256, description="Beginning of the id.")]
Cursor = Annotated[str, Meta(max_length=4096, description="`next_cursor` of the last response.")]
Name = Annotated[str, Meta(max_length=4096)]
Text = Annotated[str, Meta(description="Any text. A message needs only one of its words.")]
ResultLimit = Annotated[int, Meta(ge=1, le=100, description="Maximum number of results.")]

WAIT_S_MAX = 25


class NoQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A route without parameters."""


class ReadQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    consistency: Consistency = "linearizable"
    min_version: MinVersion | None = None

    @property
    def local(self) -> int | None:
        """The minimum version of a local read, or None for a linearizable read."""
        return (self.min_version or 0) if self.consistency == "local" else None


class MessageQuery(ReadQuery, frozen=True):
    format: Format = "parts"
    media: Media = "inline"


class AppendQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    create: Annotated[
        bool,
        Meta(description="Create a missing context with the cluster's defaults."),
    ] = False
    format: (
        Annotated[
            Format, Meta(description="The SDK that wrote the messages. The default is their shape.")
        ]
        | None
    ) = None
    model: (
        Annotated[str, Meta(min_length=1, max_length=200, description="`model` of a new context.")]
        | None
    ) = None
    model_family: ModelFamily | None = None
    recall: (
        Annotated[
            bool,
            Meta(description="Recall earlier messages. By default the policy decides."),
        ]
        | None
    ) = None


class DeleteQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    purge: Annotated[bool, Meta(description="Permanently erase the history and the window.")] = (
        False
    )


class ListQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    prefix: Prefix = ""
    status: Literal["active", "tombstoned", "any"] = "active"
    forked_from: (
        Annotated[str, Meta(min_length=1, max_length=256, description="Forks of this context.")]
        | None
    ) = None
    descends_from: (
        Annotated[
            str,
            Meta(
                min_length=1,
                max_length=256,
                description="Forks of this context, their forks, and so on.",
            ),
        ]
        | None
    ) = None
    order: Literal["id", "-last_message_at", "-updated_at"] = "id"
    limit: Annotated[int, Meta(ge=1, le=1000, description="Maximum number of contexts.")] = 100
    cursor: (
        Annotated[str, Meta(max_length=4096, description="`next_cursor` of the previous page.")]
        | None
    ) = None


class PageQuery(MessageQuery, frozen=True):
    from_seq: FromSeq | None = None
    before_seq: BeforeSeq | None = None
    after_seq: AfterSeq | None = None
    limit: Limit = 100
    direction: Literal["asc", "desc"] = "asc"
    branch: Branches = "active"
    through: Through | None = None


class TailQuery(MessageQuery, frozen=True):
    offset: Annotated[
        int, Meta(ge=0, le=SEQ_MAX, description="Number of messages to skip from the end.")
    ] = 0
    limit: Limit = 100
    branch: Branches = "active"
    through: Through | None = None


class WindowQuery(MessageQuery, frozen=True):
    budget_tokens: (
        Annotated[Budget, Meta(description="Smaller budget for this read only.")] | None
    ) = None
    if_version: (
        Annotated[
            int, Meta(ge=0, le=SEQ_MAX, description="Return 409 if the version is different.")
        ]
        | None
    ) = None
    at_version: (
        Annotated[
            int,
            Meta(
                ge=0,
                le=SEQ_MAX,
                description="The window as it was at this version: what a model saw then.",
            ),
        ]
        | None
    ) = None
    nearest: (
        Annotated[
            Literal["earlier", "later"],
            Meta(description="If `at_version` is gone, read the nearest version on this side."),
        ]
        | None
    ) = None
    explain: Annotated[
        bool, Meta(description="Add `explanation`: what became of each message, and why.")
    ] = False
    model: (
        Annotated[
            str,
            Meta(
                max_length=200,
                description="The model that will get the window. If it is not the context's"
                " and takes less, the window is fitted to it.",
            ),
        ]
        | None
    ) = None
    model_family: ModelFamily | None = None
    base: Base | None = None


class ExportQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    branch: (
        Annotated[
            Literal["active", "all"],
            Meta(
                description="The default is `all` for `parts`, whose messages name their parents."
            ),
        ]
        | None
    ) = None
    format: Format = "parts"
    media: Media = "inline"


class StreamQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    cursor: StreamCursor = 0
    format: Format = "parts"
    media: Media = "inline"
    ticket: (
        Annotated[str, Meta(max_length=512, description="A stream ticket instead of an API key.")]
        | None
    ) = None


class SearchQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    q: Text
    limit: ResultLimit = 20
    branch: Branches = "active"
    through: Through | None = None


class ContextsSearchQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    q: Text
    prefix: Prefix = ""
    limit: ResultLimit = 20
    per_context: Annotated[
        int, Meta(ge=1, le=100, description="Maximum number of results from one context.")
    ] = 3


class CompactionsQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    limit: Annotated[int, Meta(ge=1, le=100, description="Maximum number of ranges.")] = 1
    wait_s: Annotated[
        int, Meta(ge=0, le=WAIT_S_MAX, description="How long to wait for the first range.")
    ] = 0
    policy: (
        Annotated[
            str, Meta(min_length=1, max_length=1024, description="Only contexts with this policy.")
        ]
        | None
    ) = None
    format: Format = "parts"
    model: (
        Annotated[str, Meta(max_length=200, description="The model that will read the messages.")]
        | None
    ) = None


class UserExportQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    prefix: Prefix = ""
    ids_only: Annotated[bool, Meta(description="Each line has only `id`.")] = False


class AuditQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    action: Annotated[Name, Meta(description="Such as `purgeContext` or `putPolicy`.")] = ""
    key_name: Annotated[Name, Meta(description="The name of the API key.")] = ""
    request_id: Name = ""
    context_id: Annotated[Name, Meta(description="Only events about this context.")] = ""
    since: Annotated[Name, Meta(description="A time in RFC 3339; no earlier events.")] = ""
    limit: Annotated[int, Meta(ge=1, le=1000, description="Maximum number of events.")] = 100
    cursor: Cursor | None = None
