"""Builds the *list*: one message that reminds the model of ids and paths from removed messages.

The strategy `auto` has `gap_notes` instead, which choose their identifiers here.

Invariants: after a compaction, a window contains at most one list. The list is never the last item,
and never separates a tool call from its result. Each entry comes from one message, so that erasing
the message can remove the entry. The work is bounded for a window of any size.
docs/design/windows.md gives the reasons.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from operator import attrgetter
from typing import Any

import msgspec
from msgspec.structs import replace

from context_windows.messages.parts import PartInfo, with_model_output
from context_windows.window.identifiers import (
    JSON_CHARS_MAX,
    Found,
    count_identifiers,
    find_identifiers,
    found_costs,
    in_text,
)
from context_windows.window.items import MESSAGE_OVERHEAD_TOKENS, SYSTEM_ROLES, Item, MessageItem
from context_windows.window.list_entries import (
    HEADING_TOKENS,
    QUOTE,
    ListEntry,
)
from context_windows.window.synthetic_items import ListItem, RecalledItem, list_entries, list_item
from context_windows.window.units import Analysis

VALUES_SHARE, VALUES_TOKENS_MAX = 0.3, 1_000
"""Two limits on the space for identifiers, such as ids and paths, saved from evicted messages.
`VALUES_SHARE` is a fraction of the tokens available for messages, and `VALUES_TOKENS_MAX` is a
number of tokens. The lower limit applies."""
# The absolute limit matters because the list is stored with every record of the context.
NOTES_SHARE, NOTES_TOKENS_MAX = 0.5, 8_000
"""Two limits on the space for all sentences and identifiers saved from evicted messages.
`NOTES_SHARE` is a fraction of the tokens available for messages, and `NOTES_TOKENS_MAX` is a number
of tokens. The lower limit applies."""

HIDDEN_MAX = 48
"""Maximum number of identifiers from evicted messages that are stored in reserve without being sent
to the model. A later compaction may show them."""

CANDIDATES_MAX = 600
"""Maximum number of identifiers, such as ids and paths, that a compaction considers keeping from
evicted messages. The highest-ranked are considered."""
SEARCHED_BYTES_MAX = 2 * JSON_CHARS_MAX
"""Maximum number of bytes of removed messages that one compaction searches for identifiers or
sentences to keep. It bounds the time that a compaction takes."""
LARGE_PARTS_MAX = 4
"""In a very large removed message (above `SEARCHED_BYTES_MAX`), only this many parts are searched
for identifiers and sentences to keep."""
COMPARED_BYTES_MAX = 65_536
"""How many bytes of the window's newest messages are checked for duplicates before an identifier
from an evicted message is shown to the model. An identifier that still appears there is not
repeated."""

CHOSEN_FACTOR = 6
"""When identifiers from evicted messages are ranked for keeping, one that a person or a model wrote
scores this many times higher than one that a tool returned."""
COUNTED_KINDS = ("name", "path")
"""The categories of identifiers that are more likely to be kept the more often evicted messages
mention them: names in code, and file paths. Ids are excluded, because tool results often repeat ids
that nobody needs."""
CROWD_SIZE = 6
"""The number of identifiers with the same label, such as `id`, that one message part may contain
before they are ranked lower for keeping. This stops a long search result from displacing all other
identifiers."""
WEIGHT_UNIT = 64
KEPT_PERCENT = 80
"""The percentage of its score that an identifier saved from an evicted message retains at each
compaction, so that newer identifiers gradually displace it."""

_WORD_BYTE = re.compile(rb"\w")


CountText = Callable[[str], int]
"""A function that returns the number of tokens in a string."""


def without_lists(items: Sequence[Item]) -> list[Item]:
    """Return the items without the generated message that lists identifiers and text saved from
    evicted messages."""
    return [item for item in items if type(item) is not ListItem]


def with_list(
    before: Sequence[Item],
    after: Sequence[Item],
    tokens_max: int,
    analysis: Analysis,
    choose: Callable[[list[ListEntry], list[MessageItem]], tuple[ListEntry, ...]],
) -> list[Item]:
    """Return the compacted items `after` with their list, if it has anything to show.

    `before` contains the items before the compaction, and `analysis` must describe `after`.
    `choose` gets the entries of the previous list and the removed or edited messages, and returns
    the new entries.
    """
    lists = [item for item in before if type(item) is ListItem]
    staying = set(after)
    lost = [item for item in before if type(item) is MessageItem and item not in staying]
    if _position(after, analysis, ()) is None:
        return list(after)
    if not lost and len(lists) == 1 and lists[0].tokens <= tokens_max:
        return _with_list_item(after, analysis, lists[0])
    entries = choose(list_entries(lists), lost)
    if not any(entry.is_shown for entry in entries):
        return list(after)
    return _with_list_item(after, analysis, list_item(entries))


def _with_list_item(items: Sequence[Item], analysis: Analysis, listed: ListItem) -> list[Item]:
    position = _position(items, analysis, listed.entries)
    return [*items[:position], listed, *items[position:]]


def _position(
    items: Sequence[Item], analysis: Analysis, entries: Sequence[ListEntry]
) -> int | None:
    """Return the position at which to insert the message that lists details from evicted messages,
    or None if it would be the last item of the window."""
    # The list follows the system messages and the protected first messages, so that these stay in
    # the prompt cache. It precedes a protected user request that is newer than all quotes.
    quoted = max([entry.seq for entry in entries if entry.key == QUOTE], default=None)
    for position, item in enumerate(items):
        if type(item) is RecalledItem or not item.is_plain:
            return position
        is_first = analysis.unit_of[position] in analysis.first
        if item.role not in SYSTEM_ROLES and not (is_first and (not quoted or item.seq < quoted)):
            return position
    return None


def is_counted_by_server(item: MessageItem) -> bool:
    """Whether the message's token count was computed by the server, rather than supplied by the
    client."""
    # Only the server's count includes the overhead of a message.
    parts = sum([item.part_tokens(part) for part, _ in item.active_parts()])
    return item.tokens >= parts + MESSAGE_OVERHEAD_TOKENS


def ranked_values(
    old: Sequence[ListEntry], lost: Sequence[MessageItem], count: CountText | None
) -> list[ListEntry]:
    """Rank the identifiers that could be kept, most important first and without duplicates. They
    come from the previously saved entries `old`, and from the removed or edited messages `lost`."""
    weights = Counter({entry.value: entry.weight * KEPT_PERCENT // 100 for entry in old})
    entries = {entry.value: entry for entry in old}
    fresh: Counter[str] = Counter()
    mentioned: set[str] = set()
    for item in sorted(searched(lost, Item.is_results_alone), key=attrgetter("seq")):
        for part, info in zip(searched_parts(item), item.parts, strict=False):
            in_part = find_identifiers(part, item.role)
            counted = _identifier_costs(item, info, in_part, count)
            mentioned.update(_mentioned_values(part, item.role))
            for at, (found, weight) in enumerate(_weighed(in_part)):
                if found.key in COUNTED_KINDS and not found.is_named:
                    weights[found.value] += weight
                fresh[found.value] = max(fresh[found.value], weight)
                known = entries.get(found.value)
                if known is None or (found.is_named and weight >= known.weight):
                    # A JSON field name is more informative than a kind such as `id`.
                    costs = found_costs(found, at, counted)
                    key_weight = weight if found.is_named else 0
                    entries[found.value] = ListEntry(
                        item.seq, found.key, found.value, *costs, key_weight
                    )
    weights |= fresh  # Keeps the higher weight of each value.
    for value in mentioned & entries.keys():
        # A value that appears only in a model's text may be invented, so it is not listed. But a
        # mention shows which of the known values matter.
        weights[value] = max(weights[value], WEIGHT_UNIT * CHOSEN_FACTOR * 4)
    ranked = sorted(entries.values(), key=lambda each: (-weights[each.value], -each.seq))
    return [replace(each, weight=weights[each.value]) for each in ranked[:CANDIDATES_MAX]]


def _identifier_costs(
    item: MessageItem, info: PartInfo, found: Sequence[Found], count: CountText | None
) -> bytes:
    """Return the token counts of a part's identifiers, or no bytes if the stored counts are
    outdated: counted by another tokenizer, or for the identifiers that an older release found."""
    costs = count_identifiers(found, count) if count else info.identifier_tokens
    return b"" if item.counts is not None or len(costs) != 2 * len(found) else costs


def _mentioned_values(part: Mapping[str, Any], role: str) -> list[str]:
    """Return the identifiers in a part if it is text that the model wrote."""
    if part["type"] == "text" and role == "assistant":
        return [found.value for found in in_text(part["text"])]
    return []


def searched(lost: Sequence[MessageItem], comes_later: Callable[[Item], bool]) -> list[MessageItem]:
    """Choose which removed messages to search for details worth keeping, up to `SEARCHED_BYTES_MAX`
    in total. Newer messages are preferred. Messages for which `comes_later` is true get the lowest
    priority."""
    chosen: dict[int, MessageItem] = {}
    free_bytes = SEARCHED_BYTES_MAX
    for item in sorted(lost, key=lambda item: (comes_later(item), -item.seq)):
        if free_bytes > 0 and item.seq not in chosen:
            chosen[item.seq] = item
            free_bytes -= min(len(item.original), JSON_CHARS_MAX)
    return [*chosen.values()]


def searched_parts(item: MessageItem) -> list[Mapping[str, Any]]:
    """Return the parts of a message that are searched for details."""
    stored = msgspec.json.decode(item.original)["parts"]
    # Only a leader of feature level 5 marks a model's output, so earlier entries apply as before.
    parts = [
        with_model_output(part) if info.compressed else part
        for part, info in zip(stored, item.parts, strict=True)
    ]
    return parts[:LARGE_PARTS_MAX] if len(item.original) > SEARCHED_BYTES_MAX else parts


def _weighed(found: Sequence[Found]) -> Iterator[tuple[Found, int]]:
    crowds = Counter((each.key, each.is_output) for each in found)
    for each in found:
        weight = WEIGHT_UNIT * each.strength * (1 if each.is_output else CHOSEN_FACTOR)
        yield each, weight * CROWD_SIZE // max(CROWD_SIZE, crowds[each.key, each.is_output])


def chosen_values(
    ranked: Sequence[ListEntry],
    window: Sequence[Item],
    quotes: Sequence[ListEntry],
    tokens_max: int,
) -> tuple[ListEntry, ...]:
    """Choose which identifiers from removed messages, such as ids and paths, to repeat to the model
    within `tokens_max`. `ranked` has the most important first; the result is in chronological
    order.

    An identifier is hidden if it does not fit, or if the model already sees it in `window` or in
    the repeated user messages `quotes`. Up to `HIDDEN_MAX` of these are returned with `is_shown`
    false.
    """
    # Ignore the last question. An app may shorten it in the next call, which must produce the same
    # list.
    window = window[:-1] if window and window[-1].is_question() else window
    text = b"\n".join([_newest_text(window), *[quote.value.encode() for quote in quotes]])
    free_tokens = tokens_max - HEADING_TOKENS
    keys: dict[str, int] = {}
    shown: list[ListEntry] = []
    hidden: list[ListEntry] = []
    for entry in ranked:
        cost = entry.value_tokens + max(0, entry.key_tokens - keys.get(entry.key, 0))
        if cost <= free_tokens and not _has_word(text, entry.value.encode()):
            shown.append(replace(entry, is_shown=True))
            keys[entry.key] = max(entry.key_tokens, keys.get(entry.key, 0))
            free_tokens -= cost
        elif len(hidden) < HIDDEN_MAX:
            hidden.append(replace(entry, is_shown=False))
    return tuple(sorted([*shown, *hidden], key=lambda entry: entry.seq))


def _newest_text(items: Sequence[Item]) -> bytes:
    """Return the JSON of the newest items' parts, up to `COMPARED_BYTES_MAX`. Metadata is omitted,
    because no model reads it."""
    texts, free_bytes = [], COMPARED_BYTES_MAX
    for item in reversed(items):
        if len(item.body) <= free_bytes:
            texts.append(item.parts_json())
        if (free_bytes := free_bytes - len(item.body)) <= 0:
            break
    return b"\n".join(texts)


def _has_word(text: bytes, word: bytes) -> bool:
    """Whether `text` contains `word` as a whole word. Only the first eight occurrences are
    checked."""
    for start in islice(_occurrences(text, word), 8):
        around = text[max(0, start - 1) : start] + text[start + len(word) : start + len(word) + 1]
        if not _WORD_BYTE.search(around):
            return True
    return False


def _occurrences(text: bytes, word: bytes) -> Iterator[int]:
    start = -1
    while (start := text.find(word, start + 1)) >= 0:
        yield start
