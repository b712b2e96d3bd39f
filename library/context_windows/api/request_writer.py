"""Renders a window as a request. If the previous request began the same way, only the new messages
are rendered."""

from typing import Any, NamedTuple

import msgspec

from context_windows import formats
from context_windows.api.settings import Settings
from context_windows.compaction.history_replay import Checkpoint
from context_windows.messages.rewrites import Rewrite
from context_windows.preparation.tool_hints import with_hints
from context_windows.tokens.media import measure
from context_windows.window.items import Item

BATCH_ITEMS = 500
"""How many messages are rendered at once. While it is rendered, a message takes about 2 kB of
memory besides its text, and decoding a batch holds the GIL."""

_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder().decode
_decode_written = msgspec.json.Decoder(formats.Written).decode


class Finalized(NamedTuple):
    """The rendered prefix of a request, which later messages cannot change. It is cached as JSON,
    so that each caller gets fresh objects."""

    origin: tuple[bytes, tuple[Rewrite, ...]]
    """The `Settings.request_key` and the window's rewrites (its changes to earlier messages) at the
    time of rendering. The prefix can be reused only while both are unchanged."""
    writer: formats.Writer
    """The writer's state after rendering `items`."""
    items: tuple[Item, ...] = ()
    """The window's messages that this prefix covers."""
    written: tuple[bytes, ...] = ()
    """The rendered prefix as JSON chunks, one for each batch that extended it."""

    @property
    def size_bytes(self) -> int:
        """The estimated memory of this prefix in bytes, not counting `items`."""
        return sum(map(len, self.written)) + 50 * len(self.written) + self.writer.size_bytes


def write_request(
    window: Checkpoint, settings: Settings, known: Finalized | None, batch_items: int = BATCH_ITEMS
) -> tuple[formats.ProviderWindow, Finalized]:
    """Render a window as a request, and return it with the prefix that the next call can reuse.

    `known` is the prefix from an earlier call. It is reused if it still matches the window.
    """
    origin = settings.request_key(), window.rewrites
    if known is None or known.origin != origin or window.items[: len(known.items)] != known.items:
        known = Finalized(origin, _begin(settings, window.rewrites))
    items, end = window.items, len(known.items)
    while True:
        # Messages that were not finalized are rendered again. If they are many, the batch doubles.
        end += max(batch_items, end - len(known.items))
        if (batch := _write_batch(known, items[len(known.items) : end], settings)) is None:
            # The messages change the finalized prefix, so start over with a single batch.
            return write_request(window, settings, None, len(items))
        known, rest, request = batch
        if end >= len(items):
            joined = _joined([*known.written, rest])
            body = {**joined.fields, known.writer.list_name: joined.elements}
            return request._replace(body=body, omitted=joined.omitted), known


def preamble_fields(settings: Settings) -> dict[str, Any]:
    """The `instructions` and `tools` as the caller gave them. An argument that was not given is
    left out."""
    texts = {"instructions": settings.preamble.instructions, "tools": settings.preamble.tools}
    return {name: _decode(json) for name, json in texts.items() if json}


def _begin(settings: Settings, rewrites: tuple[Rewrite, ...]) -> formats.Writer:
    return formats.begin(
        settings.format,
        settings.model,
        rewrites,
        measure=measure,
        alias=settings.alias or None,
        images_max=settings.images_max,
        cache_marks=settings.cache_marks,
        **preamble_fields(settings),
    )


def _write_batch(
    known: Finalized, items: tuple[Item, ...], settings: Settings
) -> tuple[Finalized, bytes, formats.ProviderWindow] | None:
    """Render the messages that follow `known`, or return None if they would change it.

    Returns the longer prefix, the JSON of the rest, and the request without `body` and `omitted`.
    """
    hinted = with_hints(items, settings.preamble.tools)
    step = known.writer.write(_decode(b"[%b]" % b",".join([item.body for item in hinted])))
    if step is None:
        return None
    written = known.written
    if step.finalized != formats.Written():
        written += (_encode(step.finalized),)
    covered = known.items + items[: step.finalized_messages]
    request = formats.ProviderWindow({}, [], step.waits_for, step.waiting_calls, step.ends_with)
    return Finalized(known.origin, step.writer, covered, written), _encode(step.rest), request


def _joined(pieces: list[bytes]) -> formats.Written:
    joined = formats.Written({}, [], [])
    for piece in map(_decode_written, pieces):
        joined.fields.update(piece.fields)
        joined.elements.extend(piece.elements)
        joined.omitted.extend(piece.omitted)
    return joined
