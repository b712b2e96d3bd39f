"""The types of the members of a message, with their limits and their descriptions for schemas."""

from typing import Annotated, Any

from msgspec import Meta

SEQ_MAX = 2**53 - 1
"""Largest integer that every JSON parser preserves. No seq or version gets close to it."""


Tokens = Annotated[int, Meta(ge=0, le=10_000_000)]


JsonObject = dict[str, Any]


MetadataObject = Annotated[JsonObject, Meta(description="Any JSON object, at most 16 KiB.")]


PART = {"$ref": "#/components/schemas/Part"}
"""The schema of a part in the OpenAPI document. Parts are decoded as plain objects, to keep all
their fields."""


Parts = Annotated[
    list[JsonObject],
    Meta(
        description="Objects with a string `type`, stored unchanged.",
        extra_json_schema={"x-items": PART},
    ),
]


MessageId = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=256,
        description="Optional id from the client. The same id is never appended twice.",
    ),
]


Parent = Annotated[
    int,
    Meta(
        ge=0,
        le=SEQ_MAX,
        description="The seq of the message that this one follows, 0 for none. It is absent if "
        "that is the seq before its own.",
    ),
]


Role = Annotated[
    str, Meta(min_length=1, max_length=32, extra_json_schema={"pattern": "^[a-z_]{1,32}$"})
]
