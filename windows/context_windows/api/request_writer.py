"""Writes a window as a request, and only its new end if the last request had the same beginning."""

from typing import Any, NamedTuple

import msgspec

from context_windows import formats
from context_windows.api.settings import Settings
from context_windows.compaction.history_replay import Checkpoint
from context_windows.messages.rewrites import Rewrite
from context_windows.tokens.media import measure
from context_windows.window.items import Item

_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder().decode
_decode_written = msgspec.json.Decoder(formats.Written).decode


class Finalized(NamedTuple):
    """The beginning of a request, which later messages do not change. It is kept as JSON, so that
    each caller gets objects of its own."""

    origin: tuple[bytes, tuple[Rewrite, ...]]
    """The `request_key` and the rewrites that it was written for."""
    writer: formats.Writer
    """It stands behind the `items`."""
    items: tuple[Item, ...] = ()
    written: tuple[bytes, ...] = ()
    """What each call has added."""

    @property
    def size_bytes(self) -> int:
        """Its memory, without the items."""
        return sum(map(len, self.written)) + 50 * len(self.written) + self.writer.size_bytes


def write_request(
    window: Checkpoint, settings: Settings, known: Finalized | None
) -> tuple[formats.ProviderWindow, Finalized]:
    """The request for a window, and the beginning that the next call can use. `known` is that of
    an earlier window."""
    origin = settings.request_key(), window.rewrites
    if known is None or known.origin != origin or window.items[: len(known.items)] != known.items:
        known = Finalized(origin, _begin(settings, window.rewrites))
    new = window.items[len(known.items) :]
    step = known.writer.write(_decode(b"[%b]" % b",".join([item.body for item in new])))
    if step is None:  # The new messages change what was settled.
        return write_request(window, settings, None)
    finalized = known.written
    if step.finalized != formats.Written():
        finalized += (_encode(step.finalized),)
    items = window.items[: len(known.items) + step.finalized_messages]
    joined = _joined([*finalized, _encode(step.rest)])
    body = {**joined.fields, step.writer.list_name: joined.elements}
    request = formats.ProviderWindow(
        body, joined.omitted, step.waits_for, step.waiting_calls, step.ends_with
    )
    return request, Finalized(origin, step.writer, items, finalized)


def preamble_fields(settings: Settings) -> dict[str, Any]:
    """The instructions and the tools as they were given, each only if it was."""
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


def _joined(pieces: list[bytes]) -> formats.Written:
    joined = formats.Written({}, [], [])
    for piece in map(_decode_written, pieces):
        joined.fields.update(piece.fields)
        joined.elements.extend(piece.elements)
        joined.omitted.extend(piece.omitted)
    return joined
