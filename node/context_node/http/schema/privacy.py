"""The requests and responses of erasures, exports of a user, and the audit trail."""

from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, UnsetType

from context_node.contexts.shard.audit import Cause
from context_node.http.schema.fields import Count, Seq, Timestamp

Prefix = Annotated[str, Meta(max_length=256, description="Beginning of the id.")]
Cursor = Annotated[str, Meta(max_length=4096, description="`next_cursor` of the last response.")]
Name = Annotated[str, Meta(max_length=4096)]


class ErasureBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Selects the contexts that have the `prefix` and all values of `metadata`, and all their
    forks. At least one of the two is required."""

    prefix: Prefix = ""
    metadata: Annotated[dict[str, str | int | float | bool], Meta(max_length=32)] = {}
    dry_run: Annotated[bool, Meta(description="Only report what would be erased.")] = False
    cursor: Cursor | None = None


class ErasureResponse(msgspec.Struct, frozen=True):
    """The receipt of one request. `contexts` includes the `forks` that do not match themselves.
    Unless it is `complete`, send the request again with `next_cursor`."""

    request_id: str
    dry_run: bool
    complete: bool
    contexts: Count
    forks: Count
    messages: Count
    ids: list[str]
    next_cursor: str | None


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


class AuditEventResponse(msgspec.Struct, frozen=True):
    """An erasure or an administrative call. `subject` is the first half of the SHA-256 of a
    context's id, or of a selector. `outcome` is `ok`, or the code of an error."""

    at: Timestamp
    action: str
    cause: Cause
    outcome: str
    key_id: str | UnsetType = UNSET
    key_name: str | UnsetType = UNSET
    request_id: str | UnsetType = UNSET
    subject: str | UnsetType = UNSET
    target: str | UnsetType = UNSET
    seq: Seq | UnsetType = UNSET
    count: Count | UnsetType = UNSET


class AuditResponse(msgspec.Struct, frozen=True):
    """A page of events, the newest first. `next_cursor` is null on the last page."""

    events: list[AuditEventResponse]
    next_cursor: str | None
