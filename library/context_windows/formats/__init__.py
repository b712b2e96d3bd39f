"""Reads the messages of every supported SDK, and writes requests for every provider.

    incoming = read({"role": "user", "content": "Hello"})[0]        # detects the format
    window = write_window(messages, "openai", model="gpt-5.2")
    client.chat.completions.create(model="gpt-5.2", messages=window.body["messages"])

`read` converts a message to the form that the store keeps. `write_window` converts stored messages
to a request that a provider accepts, in four steps:

1. `media_filter` replaces the content that the model does not accept, and `labels` says who spoke.
2. `messages.parts` parses the content of all formats into one type, `Piece`.
3. `grouping` groups the pieces into turns, following `request_rules`.
4. A module in `dialects` writes the turns in the requested format.

`begin` returns a writer that runs these steps incrementally, for a window that grows.

`reading/` and `writing/` implement the two directions, `dialects/` has a module for each SDK's
format, and `rules/` describes what a model accepts. The top-level modules contain shared types.

All functions here are pure: they use no I/O, clock or randomness.
"""

from context_windows.formats.reading.registry import (
    FORMATS,
    PARTS,
    WITH_CONTENT,
    Incoming,
    as_it_came,
    has_source,
    read,
    recognise,
    sent_beside,
    with_metadata,
)
from context_windows.formats.turns import unknown_fields
from context_windows.formats.writing.writer import (
    ProviderWindow,
    Step,
    Writer,
    Written,
    begin,
    write_window,
)
from context_windows.messages.shapes import FormatError

__all__ = [
    "FORMATS",
    "PARTS",
    "WITH_CONTENT",
    "FormatError",
    "Incoming",
    "ProviderWindow",
    "Step",
    "Writer",
    "Written",
    "as_it_came",
    "begin",
    "has_source",
    "read",
    "recognise",
    "sent_beside",
    "unknown_fields",
    "with_metadata",
    "write_window",
]
