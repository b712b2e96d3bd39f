"""Messages of every SDK in, requests for every provider out.

    incoming = read({"role": "user", "content": "Hello"})[0]        # the shape tells the format
    window = write_window(messages, "openai", model="gpt-5.2")
    client.chat.completions.create(model="gpt-5.2", messages=window.body["messages"])

`read` gives what the store keeps, and `write_window` what a provider accepts, in four steps:
`media_filter` replaces what the model does not take, `messages.parts` reads the parts of all
dialects into one shape, `grouping` puts them into turns by the rules of `request_rules`, and
`dialects` writes them. `begin` gives the same writer for a window that grows.

`reading/` and `writing/` have the two directions, `dialects/` the shapes of each SDK, and `rules/`
what a model accepts. The files beside them have the types that all of these share.

Everything here is a function of its arguments: no I/O, clock or randomness.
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
