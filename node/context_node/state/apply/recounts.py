"""Updates a window's token counts when its context switches to another model. Only the leader runs
the tokenizer. The replicas get the new counts through the Raft log."""

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from context_node.state.shard.commands import Recount
from context_windows.compaction.compacting import after_provider_summary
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


def recounted_items(items: Sequence[Item], recounts: Sequence[Recount]) -> list[Item]:
    """Return a window's messages and summaries with the new token counts in `recounts`, as after a
    change of model."""
    by_seq = by_item(recounts)
    new = [recounted_item(item, by_seq.get((item.kind, item.seq), [])) for item in items]
    return after_provider_summary(new) or new


def by_item(recounts: Sequence[Recount]) -> dict[tuple[int, int], list[Recount]]:
    """Group new token counts by the message or summary that they apply to, preserving their order.

    The keys are `(kind, seq)`, because a summary can have the same seq as a message.
    """
    found: dict[tuple[int, int], list[Recount]] = {}
    for recount in recounts:
        found.setdefault((recount.kind, recount.seq), []).append(recount)
    return found


def recounted_item(item: Item, recounts: list[Recount]) -> Item:
    """Return a window's message or summary with the new token counts in `recounts[0]`, for example
    after a change of model.

    Several summaries can share one `recounts` list, so each summary removes the entry that it has
    used.
    """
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
    """Estimate the token counts of a message or summary without a tokenizer. It assumes one token
    per byte, so that the estimate is never too low."""
    parts = msgspec.json.decode(item.unedited_body())["parts"]
    sizes = zip(parts, item.parts, strict=True)
    counts = tuple(max(len(encode_json(part)), info.tokens) for part, info in sizes)
    return Recount(item.kind, item.seq, counts)


def recounted_entries(entries: Sequence[ListEntry], counts: Sequence[int]) -> tuple[ListEntry, ...]:
    """Return `entries` with new token counts.

    An entry is a detail, such as `order_id: 123`, that stays in the window after its message is
    dropped. `counts` has two numbers per entry: the tokens of its key, then of its value.
    """
    if len(counts) != 2 * len(entries):
        counts = [cost for each in entries for cost in count_pair(each.key, each.value)]
    return tuple(
        replace(entry, key_tokens=entry.key_tokens if entry.is_note else key, value_tokens=value)
        for entry, key, value in zip(entries, counts[::2], counts[1::2], strict=True)
    )
