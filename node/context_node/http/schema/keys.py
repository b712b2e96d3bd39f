"""The bodies of the responses about API keys."""

import msgspec

from context_node.http.schema.fields import Count


class KeyUsage(msgspec.Struct, frozen=True):
    """What the contexts with the key's prefix hold, whichever key wrote it. Deleted contexts count
    until they are purged. `storage_bytes` is the size of one uncompressed copy."""

    contexts: Count
    messages: Count
    storage_bytes: Count


class KeyErrors(msgspec.Struct, frozen=True):
    """The key's responses with status 429 on all nodes, since the start of the node that
    responds."""

    rate_limited: Count
    storage_limit_exceeded: Count


class KeyResponse(msgspec.Struct, frozen=True):
    """An API key without its secret. With an empty `prefix` it can use all contexts. A limit is
    null if there is none."""

    id: str
    name: str
    scopes: list[str]
    prefix: str
    requests_per_second: float | None
    storage_bytes: Count | None
    usage: KeyUsage
    refused: KeyErrors


class KeysResponse(msgspec.Struct, frozen=True):
    """The active keys."""

    keys: list[KeyResponse]
