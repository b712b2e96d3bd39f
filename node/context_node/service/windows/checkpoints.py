"""Checkpoints: how far a long window was rendered, in a form that a client carries in its base.

A node that has not rendered the window goes on from there (docs/design/windows.md, "A base has a
checkpoint"). What it makes from a checkpoint serves other clients too, so checkpoints are signed.
They have no words of any message, because a base may stand in a URL.
"""

import hmac
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Iterable
from contextlib import suppress

import msgspec

from context_node.admission.scheduler import next_slice
from context_node.state.shard.context import STEP_ITEMS, Context, Rows
from context_node.state.window.stored_items import extents_between, info_decoder
from context_windows.messages.parts import CALL, CALL_AND_RESULT, PartInfo
from context_windows.window.extents import Summary, held_ranges

SEPARATOR = "."
"""Between the prefixes in a base and its checkpoint."""

CHECKPOINT_BYTES_MAX = 2_800
"""With the prefixes and in base64, that is less than the 4,096 characters of a base."""

_SIGNATURE_BYTES = 16

Prefix = tuple[int, bytes]
"""A number of elements, and their digest."""


class Checkpoint(msgspec.Struct, frozen=True, array_like=True):
    """What rendering the first `position` items of a window has left, without the JSON."""

    position: int
    last_digest: bytes
    """Of the last of these items. After a loss of data, an epoch may go on with other ones."""
    elements: Prefix
    omitted: Prefix
    members: dict[str, bytes]
    """Their digests, by name."""
    file_bytes: int
    writer: bytes
    """From `Writer.saved`."""


class Checkpoints:
    """Signs and verifies. `keys` returns the signing keys, newest first, or raises `OSError`. A
    checkpoint is valid only in the `release` that made it: another may render differently."""

    def __init__(self, keys: Callable[[], tuple[bytes, ...]], release: str) -> None:
        self._keys, self._release = keys, release

    def signed(self, checkpoint: Checkpoint, origin: object) -> bytes | None:
        """The end of a base; None if it would be too long. `origin` is all else that rendering
        depends on."""
        packed = msgspec.msgpack.encode(checkpoint)
        if len(packed) <= CHECKPOINT_BYTES_MAX:
            with suppress(OSError):
                signed = self._signature(self._keys()[0], packed, origin) + packed
                return SEPARATOR.encode() + urlsafe_b64encode(signed).rstrip(b"=")
        return None

    def verified(self, base: str, origin: object) -> Checkpoint | None:
        """The checkpoint in a base, if it has one that was signed for this origin."""
        with suppress(OSError, ValueError):
            signed = urlsafe_b64decode(base.partition(SEPARATOR)[2] + "==")
            signature, packed = signed[:_SIGNATURE_BYTES], signed[_SIGNATURE_BYTES:]
            for key in self._keys() if packed else ():
                if hmac.compare_digest(signature, self._signature(key, packed, origin)):
                    return msgspec.msgpack.decode(packed, type=Checkpoint)
        return None

    def _signature(self, key: bytes, packed: bytes, origin: object) -> bytes:
        signed = msgspec.msgpack.encode(("checkpoint", self._release, origin, packed))
        return hmac.digest(key, signed, "sha256")[:_SIGNATURE_BYTES]


async def read_call_ids(context: Context, rows: Rows, count: int) -> list[str]:
    """The ids of the calls in the first `count` items of a window: a checkpoint has no room for
    them. It does not load the items, which takes three times as long. Raises `RowsGone`."""
    unread = context.window.unloaded.unread_count
    loaded = context.window.items_from(unread)[: max(0, count - unread)]
    extents = extents_between(context.window_extents(), 0, min(count, unread))
    ids = _call_ids(part for item in loaded for _, part in item.active_parts())
    ids += _call_ids(part for each in extents if isinstance(each, Summary) for part in each.parts)
    for first, last in held_ranges(extents):
        for start in range(first, last + 1, STEP_ITEMS):
            found = rows([(start, min(last, start + STEP_ITEMS - 1))])
            ids += _call_ids(part for *_, info in found for part in info_decoder.decode(info).parts)
            await next_slice()
    return ids


def _call_ids(parts: Iterable[PartInfo]) -> list[str]:
    return [part.call_id for part in parts if part.kind in (CALL, CALL_AND_RESULT)]
