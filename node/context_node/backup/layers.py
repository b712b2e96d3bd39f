"""Rewrites the layers of a shard: to remove contexts from them, and to keep their number small.

The old objects stay for the backups that name them.
"""

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

from context_node.backup.manifest import Layer, RowsObject
from context_node.backup.objects import LayerWriter, Uploads, read_cursors, read_rows
from context_node.backup.reader import merged_batches

LAYERS_MAX: Final = 12
"""A reader has an object of each layer in memory."""


async def without_contexts(
    uploads: Uploads, layers: Sequence[Layer], ordinals: Sequence[int]
) -> list[Layer]:
    """The layers without any row of these contexts. Raises `BackupError`."""
    ascending, gone = sorted(ordinals), set(ordinals)

    async def has_any(one: RowsObject) -> bool:
        position = bisect_left(ascending, one.first)
        if position == len(ascending) or ascending[position] > one.last:
            return False
        # Only the first context of an object can have its cursor in an earlier one.
        return one.first in gone or any(
            cursor.ordinal in gone for cursor in await read_cursors(uploads.destination, one)
        )

    kept = []
    for layer in layers:
        writer = LayerWriter(uploads)
        for one in layer:
            if not await has_any(one):
                await writer.flush()
                writer.layer.append(one)
            elif one.first < one.last:
                for batch in await read_rows(uploads.destination, one):
                    if batch.ordinal not in gone:
                        await writer.add(batch)
        await writer.flush()
        if writer.layer:
            kept.append(writer.layer)
    return kept


async def with_few_layers(uploads: Uploads, layers: Sequence[Layer]) -> list[Layer]:
    """At most `LAYERS_MAX` layers with the same content. Raises `BackupError`.

    The newest layers are merged, from the oldest one that is no larger than all behind it. So a row
    is sent again only a few times, as in a size-tiered log-structured merge tree.
    """
    kept = [layer for layer in layers if layer]
    if len(kept) <= LAYERS_MAX:
        return kept
    sizes = [sum(one.bytes for one in layer) for layer in kept]
    start = next(
        (at for at in range(LAYERS_MAX) if sizes[at] <= sum(sizes[at + 1 :])), LAYERS_MAX - 1
    )
    writer = LayerWriter(uploads)
    async for batch in merged_batches(uploads.destination, kept[start:]):
        await writer.add(batch)
    await writer.flush()
    return [*kept[:start], writer.layer]
