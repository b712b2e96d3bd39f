"""Parses query strings into typed parameters.

The OpenAPI document is generated from the same types. Unknown and repeated parameters are rejected.
Numbers must be plain digits.
"""

import re
from collections.abc import Hashable
from functools import cache, lru_cache
from typing import Annotated, Any, Literal, TypeVar, cast
from urllib.parse import parse_qsl

import msgspec
from msgspec import Meta, inspect

from context_node.contexts.api.errors import InvalidRequest
from context_node.formats import FORMATS
from context_node.http.schema.fields import SEQ_MAX, Base, Budget, ModelFamily
from context_node.http.schema.json_body import invalid_parameter

Q = TypeVar("Q")

REMEMBERED_CHARACTERS_MAX = 64
FIELDS_MAX = 64
METADATA_PREFIX = "metadata."
_INTEGER = re.compile(r"-?\d{1,19}\Z", re.ASCII)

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
"""Checked by the handlers, so that the error can list the formats."""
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


def local_version(
    query: "ReadQuery | MessageQuery | PageQuery | TailQuery | WindowQuery",
) -> int | None:
    """The minimum version of a local read, or None for a linearizable read."""
    return (query.min_version or 0) if query.consistency == "local" else None


class NoQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A route without parameters."""


class ReadQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    consistency: Consistency = "linearizable"
    min_version: MinVersion | None = None


class MessageQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    format: Format = "parts"
    media: Media = "inline"
    consistency: Consistency = "linearizable"
    min_version: MinVersion | None = None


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
    prefix: Annotated[str, Meta(max_length=256, description="Beginning of the id.")] = ""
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


class PageQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    from_seq: FromSeq | None = None
    before_seq: BeforeSeq | None = None
    after_seq: AfterSeq | None = None
    limit: Limit = 100
    direction: Literal["asc", "desc"] = "asc"
    branch: Branches = "active"
    through: Through | None = None
    format: Format = "parts"
    media: Media = "inline"
    consistency: Consistency = "linearizable"
    min_version: MinVersion | None = None


class TailQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    offset: Annotated[
        int, Meta(ge=0, le=SEQ_MAX, description="Number of messages to skip from the end.")
    ] = 0
    limit: Limit = 100
    branch: Branches = "active"
    through: Through | None = None
    format: Format = "parts"
    media: Media = "inline"
    consistency: Consistency = "linearizable"
    min_version: MinVersion | None = None


class WindowQuery(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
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
    format: Format = "parts"
    media: Media = "inline"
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
    consistency: Consistency = "linearizable"
    min_version: MinVersion | None = None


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


def parse_query(text: str, query_type: type[Q]) -> Q:
    """Parse a query string (without `?`). Raises `InvalidRequest`."""
    if len(text) <= REMEMBERED_CHARACTERS_MAX and query_type is not StreamQuery:
        # Clients repeat the same few strings, and query types are immutable, so results are cached.
        # OpenStreams are excluded because tickets must not be kept in memory.
        return cast(Q, _remembered(text, cast(Hashable, query_type)))
    return typed(parse_fields(text), query_type)


@lru_cache(maxsize=1024)
def _remembered(text: str, query_type: Any) -> object:
    return typed(parse_fields(text), query_type)


def parse_with_metadata(text: str, query_type: type[Q]) -> tuple[Q, dict[str, str]]:
    """Parse a query that selects contexts. Returns the `metadata.KEY=VALUE` filters separately."""
    fields = parse_fields(text)
    metadata = {
        name[len(METADATA_PREFIX) :]: fields.pop(name)
        for name in list(fields)
        if name.startswith(METADATA_PREFIX)
    }
    return typed(fields, query_type), metadata


def parse_fields(text: str) -> dict[str, str]:
    """The names and values of a query string. Raises `InvalidRequest` for a repeated name, too many
    parameters, or invalid UTF-8."""
    if not text:
        return {}
    try:
        text.encode()
        pairs = parse_qsl(text, keep_blank_values=True, errors="strict", max_num_fields=FIELDS_MAX)
    except UnicodeError:
        raise InvalidRequest("The query string is not valid UTF-8.", field="query") from None
    except ValueError:
        raise InvalidRequest(
            f"The query string has more than {FIELDS_MAX} parameters.", field="query"
        ) from None
    fields: dict[str, str] = {}
    for name, value in pairs:
        if name in fields:
            raise InvalidRequest(f"The parameter {name[:100]} is given twice.", field=name[:100])
        fields[name] = value
    return fields


def typed(fields: dict[str, str], query_type: type[Q]) -> Q:
    """Convert the values to the types of `query_type`. Raises `InvalidRequest`."""
    values: dict[str, object] = dict(fields)
    for name in integer_fields(query_type) & values.keys():  # type: ignore[arg-type]
        # msgspec would also read "1e2" and "1.0" as integers.
        if not _INTEGER.match(fields[name]):
            raise InvalidRequest(f"{name} must be an integer of at most 19 digits.", field=name)
        values[name] = int(fields[name])
    try:
        return msgspec.convert(values, query_type, strict=False)
    except msgspec.ValidationError as error:
        raise invalid_parameter(str(error)) from None


@cache
def integer_fields(query_type: Hashable) -> frozenset[str]:
    """The names of the integer parameters of a query type."""
    shape = inspect.type_info(query_type)
    assert isinstance(shape, inspect.StructType)
    return frozenset(field.name for field in shape.fields if _is_integer(field.type))


def _is_integer(shape: inspect.Type) -> bool:
    if isinstance(shape, inspect.Metadata):
        return _is_integer(shape.type)
    if isinstance(shape, inspect.UnionType):
        return any(_is_integer(one) for one in shape.types)
    return isinstance(shape, inspect.IntType)
