"""Updates the token counts in a window after its context has changed to another model. The leader
counts the tokens, and sends the numbers with the command."""

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from context_node.state.shard.commands import Recount
from context_windows.compaction.plan import after_provider_summary
from context_windows.messages.parts import encode_json
from context_windows.window.items import Item, MessageItem, edited
from context_windows.window.list_entries import ListEntry, count_pair
from context_windows.window.synthetic_items import (
    ListItem,
    RecalledItem,
    SummaryItem,
    list_item,
    recounted_summary,
)


def recounted_items(
    items: Sequence[Item], recounts: Sequence[Recount], revision: int
) -> list[Item]:
    """Return a window's items with their token counts replaced by `recounts`, as after a change of
    model."""
    by_seq = by_item(recounts)
    new = [recounted_item(item, by_seq.get((item.kind, item.seq), [])) for item in items]
    return after_provider_summary(new, revision) or new


def by_item(recounts: Sequence[Recount]) -> dict[tuple[int, int], list[Recount]]:
    """Group new token counts by the kind and seq of their window item, keeping their order."""
    found: dict[tuple[int, int], list[Recount]] = {}
    for recount in recounts:
        found.setdefault((recount.kind, recount.seq), []).append(recount)
    return found


def recounted_item(item: Item, recounts: list[Recount]) -> Item:
    """Return a window item with the token counts from the first entry of `recounts`. Unless the
    item is a message, that entry is removed from the list, because the next summary may have the
    same seq."""
    if recounts and type(item) is ListItem:
        return list_item(recounted_entries(item.entries, recounts.pop(0).counts))
    if not recounts or not isinstance(item, MessageItem | SummaryItem | RecalledItem):
        return item
    counts, cut_tokens = recounts[0].counts, recounts[0].cut_tokens
    bare_tokens = recounts[0].bare_tokens
    if len(counts) != len(item.parts) or {len(cut_tokens), len(bare_tokens)} - {0, len(counts)}:
        return item
    if type(item) is MessageItem:
        return edited(item, counts=counts, cut_tokens=cut_tokens, bare_tokens=bare_tokens)
    return recounted_summary(item, recounts.pop(0).counts)


def upper_bound(item: Item) -> Recount:
    """Return safe token counts for an item that the leader has not counted, using its size in bytes
    as an upper bound."""
    parts = msgspec.json.decode(item.unedited_body())["parts"]
    sizes = zip(parts, item.parts, strict=True)
    counts = tuple(max(len(encode_json(part)), info.tokens) for part, info in sizes)
    return Recount(item.kind, item.seq, counts)


def recounted_entries(entries: Sequence[ListEntry], counts: Sequence[int]) -> tuple[ListEntry, ...]:
    """Update the token counts of the key-value notes, such as order ids, that a window keeps from
    evicted messages. `counts` alternates between keys and values. If its length is wrong, upper
    bounds are used."""
    if len(counts) != 2 * len(entries):
        counts = [cost for each in entries for cost in count_pair(each.key, each.value)]
    return tuple(
        replace(entry, key_tokens=entry.key_tokens if entry.is_note else key, value_tokens=value)
        for entry, key, value in zip(entries, counts[::2], counts[1::2], strict=True)
    )
