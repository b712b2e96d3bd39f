"""The types of a message's fields, with their limits and their descriptions for the OpenAPI
schema."""

from typing import Annotated, Any

from msgspec import Meta

SEQ_MAX = 2**53 - 1
"""The upper limit for sequence numbers and versions: the largest integer that every JSON parser
preserves. Real values never come close to it."""


Tokens = Annotated[int, Meta(ge=0, le=10_000_000)]


JsonObject = dict[str, Any]


MetadataObject = Annotated[JsonObject, Meta(description="Any JSON object, at most 16 KiB.")]


PART = {"$ref": "#/components/schemas/Part"}
"""A reference to the schema of a message part in the OpenAPI document. It is added by hand because
parts are decoded as plain objects, to keep all their fields."""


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
