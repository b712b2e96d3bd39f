"""The types of single fields of requests and responses, with their limits."""

from typing import Annotated

from msgspec import Meta

from context_node.base.durations import RETENTION_PATTERN
from context_windows.preparation.fields import SEQ_MAX, JsonObject

Seq = Annotated[
    int,
    Meta(ge=1, le=SEQ_MAX, description="Position in the history: 1, 2, 3, … without gaps."),
]
Count = Annotated[int, Meta(ge=0, le=SEQ_MAX)]
Version = Annotated[int, Meta(ge=0, le=SEQ_MAX, description="Version of the window.")]
Overtaken = Annotated[
    int,
    Meta(
        ge=1,
        description="Number of its first parts that answer a window which has changed since.",
    ),
]
Budget = Annotated[
    int, Meta(ge=1, le=10_000_000, description="Maximum size of the window in tokens.")
]
Ratio = Annotated[float, Meta(gt=0, le=1)]
Timestamp = Annotated[
    str,
    Meta(
        extra_json_schema={"format": "date-time"}, description="RFC 3339, UTC, with milliseconds."
    ),
]
MessageName = (
    Annotated[int, Meta(ge=0, le=SEQ_MAX)] | Annotated[str, Meta(min_length=1, max_length=256)]
)
"""The seq or the id of a message."""
Siblings = Annotated[
    dict[str, list[int]],
    Meta(
        description="By seq, for the messages of the page that have alternatives: the seqs of all "
        "messages with the same parent, oldest first."
    ),
]


Instructions = Annotated[
    str | list[JsonObject],
    Meta(description="The system prompt: a text, or a list of text blocks."),
]
Tools = Annotated[
    list[JsonObject] | dict[str, JsonObject | list[JsonObject]],
    Meta(description="Tool definitions in the shape of any SDK: a list, or an object by name."),
]

MESSAGE = {
    "anyOf": [
        {"$ref": "#/components/schemas/MessageBody"},
        {"type": "object", "description": "A message of an SDK."},
    ]
}
"""The JSON schema of a message in a request, which may be in our own format or in an SDK's."""


Base = Annotated[
    str,
    Meta(
        max_length=4096,
        description="Asks for a patch: the `base` of the window that you have, or `none`. The"
        " response has `keep` and the next `base`.",
    ),
]

WINDOW = {"$ref": "#/components/schemas/WindowResponse"}
ANY_WINDOW = {"anyOf": [WINDOW, {"$ref": "#/components/schemas/FormattedWindow"}]}


Source = Annotated[
    JsonObject, Meta(description="How an SDK wrote the message, where the parts do not tell it.")
]
Revision = Annotated[
    int, Meta(ge=1, description="How often an append replaced the message, if it did.")
]


Ranges = Annotated[
    list[tuple[int, int]], Meta(description="Ranges of messages: [from_seq, to_seq], inclusive.")
]

ModelFamily = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=200,
        description="The real name of `model` if that is an alias, such as `gemma-3-27b-it`.",
    ),
]
# The HTTP handlers check the pattern themselves, so that their error can give an example.
Retention = Annotated[
    str,
    Meta(
        description="Time without a write after which a context is purged, such as `12h` or `30d`,"
        " or `forever`. The units are `s`, `min`, `h`, `d` and `w`.",
        examples=["30d"],
        extra_json_schema={"pattern": RETENTION_PATTERN},
    ),
]
"""How long a context is kept after its last write, such as `30d` or `forever`."""
