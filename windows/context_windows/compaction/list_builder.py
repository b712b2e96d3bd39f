"""Chooses the identifiers and notes that a window keeps of what has left it, and places their list.

Invariants: a window has at most one list after a compaction; the list stands before a message, and
outside all units; each entry is from one message, so that an erasure finds it. The work is bounded
for a window of any size. docs/design/windows.md has the reasons.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby, islice
from operator import attrgetter
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from context_windows.compaction.user_requests import typed_texts
from context_windows.messages.file_stubs import SIGN
from context_windows.window.identifiers import (
    JSON_CHARS_MAX,
    Found,
    find_identifiers,
    found_costs,
    in_text,
)
from context_windows.window.items import MESSAGE_OVERHEAD_TOKENS, SYSTEM_ROLES, Item, MessageItem
from context_windows.window.list_entries import (
    HEADING_TOKENS,
    LINE_TOKENS,
    NOTES_HEADING_TOKENS,
    QUOTE,
    QUOTES_END,
    ListEntry,
    list_tokens,
    token_bound,
)
from context_windows.window.notes import (
    ROLES,
    USER_WEIGHT,
    WORD_BYTES,
    find_sentences,
    may_retract,
    note_weight,
    words_in,
)
from context_windows.window.synthetic_items import ListItem, RecalledItem, list_item
from context_windows.window.units import Analysis

VALUES_SHARE, VALUES_TOKENS_MAX = 0.3, 1_000
"""Identifiers take at most this share of the room, and this many tokens."""
NOTES_SHARE, NOTES_TOKENS_MAX = 0.5, 8_000
"""The same for a list with notes. Each record of the context has the list."""

QUOTES_SHARE = 0.15
"""Quotes of the user's messages take at most this share of the room."""
NEWEST_QUOTES = 3
"""So many of the newest messages are quoted first. One of them may be the present task."""
DENIAL_DIVISOR = 4
"""A message that forbids or retracts something is chosen as if it were so much shorter."""

HIDDEN_MAX = 48
"""Maximum number of entries that are kept without being shown."""

CANDIDATES_MAX = 600
SEARCHED_BYTES_MAX = 2 * JSON_CHARS_MAX
"""Size of the messages that one compaction searches: users' texts and calls first, then results,
each from the newest on."""
LARGE_PARTS_MAX = 4
"""Number of parts that are searched in a message that is larger than that."""
NEW_NOTES_MAX = 2_000
"""Number of sentences at which one compaction searches no more parts."""
RARE_MAX, COMPARED_NOTES_MAX = 4, 64
"""A word is rare if at most so many notes have it. Of a common one only the newest count."""
COMPARED_BYTES_MAX = 65_536
"""Size of the newest items whose values need not be shown."""

CHOSEN_FACTOR = 6
"""A value that a person or a model wrote weighs this much more than one that a tool returned."""
COUNTED_KINDS = ("name", "path")
"""These weigh by their uses. An id that many results repeat is not more likely to be needed."""
CROWD_SIZE = 6
"""More values with one key in one part share their weight, as in the results of a search."""
WEIGHT_UNIT = 64
KEPT_PERCENT = 80
"""What an entry keeps of its weight at each compaction."""

_WORD_BYTE = re.compile(rb"\w")


class ListRoom(NamedTuple):
    """The tokens that a list may take: with its identifiers alone, and with its notes too. 0 leaves
    that kind out."""

    values: int
    notes: int
    quotes: int = 0
    """If not 0, the notes are whole messages of the user, which take at most so much."""


def without_lists(items: Sequence[Item]) -> list[Item]:
    """All other items."""
    return [item for item in items if type(item) is not ListItem]


def with_list(
    before: Sequence[Item], after: Sequence[Item], room: ListRoom, analysis: Analysis
) -> list[Item]:
    """`after` with a list. It has the entries of the list in `before`, and those of the messages
    there that have left or lost something since. `analysis` is that of `after`."""
    lists = [item for item in before if type(item) is ListItem]
    staying = set(after)
    lost = [item for item in before if type(item) is MessageItem and item not in staying]
    if _position(after, analysis, ()) is None:
        return list(after)
    if not lost and len(lists) == 1 and lists[0].tokens <= max(room):
        return _with_list_item(after, analysis, lists[0])
    old = [entry for item in lists for entry in item.entries]
    held = {item.seq for item in after}
    gone = [item for item in lost if item.seq not in held]
    notes = [entry for entry in old if entry.is_note and entry.seq not in held]
    quotes: tuple[ListEntry, ...] = ()
    if room.quotes:
        quotes = _best_quotes([*(e for e in notes if e.key == QUOTE), *_new_quotes(gone)], room)
        left = room.notes - (list_tokens(quotes) - HEADING_TOKENS)
        room = ListRoom(max(0, min(room.values, left)), 0)
    entries: tuple[ListEntry, ...] = ()
    if room.values:
        values = _ranked([entry for entry in old if not entry.is_note], lost)
        entries = _chosen(values, after, quotes, room.values)
    if room.notes:
        notes = [entry for entry in notes if entry.key != QUOTE]
        notes += _new_notes(notes, gone)
        entries += _best_notes(notes, room.notes - list_tokens(entries) - NOTES_HEADING_TOKENS)
    if not any(entry.is_shown for entry in (*entries, *quotes)):
        return list(after)
    return _with_list_item(after, analysis, list_item((*entries, *quotes)))


def _with_list_item(items: Sequence[Item], analysis: Analysis, listed: ListItem) -> list[Item]:
    position = _position(items, analysis, listed.entries)
    return [*items[:position], listed, *items[position:]]


def _position(
    items: Sequence[Item], analysis: Analysis, entries: Sequence[ListEntry]
) -> int | None:
    """After the system messages and the first messages, which thus stay in a prompt cache, but
    before a kept request that is newer than all quotes. None if nothing follows those messages."""
    quoted = max([entry.seq for entry in entries if entry.key == QUOTE], default=None)
    for position, item in enumerate(items):
        if type(item) is RecalledItem or not item.is_plain:
            return position
        is_first = analysis.unit_of[position] in analysis.first
        if item.role not in SYSTEM_ROLES and not (is_first and (not quoted or item.seq < quoted)):
            return position
    return None


def _new_quotes(gone: Sequence[MessageItem]) -> Iterator[ListEntry]:
    """An entry for each text that the user has written in these messages."""
    for item, part, typed, is_certain in typed_texts(gone):
        if is_certain and SIGN not in typed:
            text = typed.replace(QUOTES_END, f"({QUOTES_END[1:-1]})")
            cost = token_bound(text)
            # Otherwise the part's cost is a client's, or was set to 0 by a provider's summary.
            if item.parts[part].tokens and (item.counts or _has_own_count(item)):
                cost = min(cost, item.parts[part].tokens)
            weight = cost // DENIAL_DIVISOR if may_retract(text[:1_000]) else cost
            yield ListEntry(
                item.seq, QUOTE, text, LINE_TOKENS[QUOTE], cost + 2, weight, is_note=True
            )


def _has_own_count(item: MessageItem) -> bool:
    """Whether the server has counted a message. A client's count has no overhead."""
    parts = sum([item.part_tokens(part) for part, _ in item.active_parts()])
    return item.tokens >= parts + MESSAGE_OVERHEAD_TOKENS


def _best_quotes(quotes: Sequence[ListEntry], room: ListRoom) -> tuple[ListEntry, ...]:
    """The newest few and then the shortest, as far as they fit, in the order of their messages. Of
    equal texts the newest counts. A quote's `weight` is its length, so a lower one is better."""
    in_order = sorted(quotes, key=attrgetter("seq"))
    newest_first = [*{entry.value: entry for entry in in_order}.values()]
    newest_first.sort(key=lambda entry: -entry.seq)
    older = sorted(newest_first[NEWEST_QUOTES:], key=attrgetter("weight"))
    left, kept = min(room.quotes, room.notes - HEADING_TOKENS - NOTES_HEADING_TOKENS), set[int]()
    for number, entry in enumerate([*newest_first[:NEWEST_QUOTES], *older]):
        cost = entry.key_tokens + entry.value_tokens
        # One long message must not push out all short ones.
        if cost <= (left // 2 if number < NEWEST_QUOTES and older else left):
            kept.add(id(entry))
            left -= cost
    return tuple([entry for entry in in_order if id(entry) in kept])


def _ranked(old: Sequence[ListEntry], lost: Sequence[MessageItem]) -> list[ListEntry]:
    """One entry for each value, the heaviest first."""
    weights = Counter({entry.value: entry.weight * KEPT_PERCENT // 100 for entry in old})
    entries = {entry.value: entry for entry in old}
    fresh: Counter[str] = Counter()
    mentioned: set[str] = set()
    for item in sorted(_searched(lost, Item.is_results_alone), key=attrgetter("seq")):
        for part, info in zip(_parts(item), item.parts, strict=False):
            in_part, counted = find_identifiers(part, item.role), info.identifier_tokens
            # The costs may be those of another tokenizer, or of what an older release has found.
            if item.counts is not None or len(counted) != 2 * len(in_part):
                counted = b""
            if part["type"] == "text" and item.role == "assistant":
                mentioned.update(found.value for found in in_text(part["text"]))
            for at, (found, weight) in enumerate(_weighed(in_part)):
                if found.key in COUNTED_KINDS and not found.is_named:
                    weights[found.value] += weight
                fresh[found.value] = max(fresh[found.value], weight)
                known = entries.get(found.value)
                if known is None or (found.is_named and weight >= known.weight):
                    # A name from JSON says more than the kind that a text gives.
                    named = *found[:2], *found_costs(found, at, counted), weight * found.is_named
                    entries[found.value] = ListEntry(item.seq, *named)
    weights |= fresh  # the higher of each
    for value in mentioned & entries.keys():
        # What a model only wrote may be invented. But it shows which known values matter.
        weights[value] = max(weights[value], WEIGHT_UNIT * CHOSEN_FACTOR * 4)
    ranked = sorted(entries.values(), key=lambda each: (-weights[each.value], -each.seq))
    return [replace(each, weight=weights[each.value]) for each in ranked[:CANDIDATES_MAX]]


def _searched(
    lost: Sequence[MessageItem], comes_later: Callable[[Item], bool]
) -> list[MessageItem]:
    """The messages to search, the most important first."""
    chosen: dict[int, MessageItem] = {}
    left = SEARCHED_BYTES_MAX
    for item in sorted(lost, key=lambda item: (comes_later(item), -item.seq)):
        if left > 0 and item.seq not in chosen:
            chosen[item.seq] = item
            left -= min(len(item.original), JSON_CHARS_MAX)
    return [*chosen.values()]


def _parts(item: MessageItem) -> list[dict[str, Any]]:
    parts: list[dict[str, Any]] = msgspec.json.decode(item.original)["parts"]
    return parts[:LARGE_PARTS_MAX] if len(item.original) > SEARCHED_BYTES_MAX else parts


def _new_notes(old: Sequence[ListEntry], gone: Sequence[MessageItem]) -> list[ListEntry]:
    """An entry for each sentence of these messages that is no note yet, in order."""
    earlier: Counter[bytes] = Counter()
    for _, own in groupby(old, lambda entry: entry.seq):
        earlier.update(words_in([entry.value for entry in own]))
    known, new = {entry.value for entry in old}, []
    for item, sentences in sorted(_sentences(gone).items(), key=lambda each: each[0].seq):
        for text, counted in sentences.items():
            if text not in known:
                known.add(text)
                weight = note_weight(text, item.role, counted or token_bound(text) // 4, earlier)
                costs = LINE_TOKENS[item.role], counted or _bound(item, text)
                new.append(ListEntry(item.seq, item.role, text, *costs, weight, is_note=True))
        earlier.update(words_in(sentences))
    return _with_retractions(old, new)


def _with_retractions(old: Sequence[ListEntry], new: list[ListEntry]) -> list[ListEntry]:
    """A user's denial has few new words, but must stay as long as what it denies. So it weighs more
    than the earlier notes that have a third of its words, among them a rare one."""
    denials = [at for at, each in enumerate(new) if each.key == "user" and may_retract(each.value)]
    notes = [*old, *new] if denials else []
    users: defaultdict[bytes, list[int]] = defaultdict(list)
    for position, note in enumerate(notes):
        for word in words_in([note.value] if note.key == "user" else []):
            if len(word) >= WORD_BYTES:
                users[word].append(position)
    for at in denials:
        own, words = len(old) + at, [*filter(users.__contains__, words_in([new[at].value]))]
        shared = Counter(each for word in words for each in users[word][-COMPARED_NOTES_MAX:])
        rare = {each for word in words if len(users[word]) <= RARE_MAX for each in users[word]}
        denied = [each for each in rare if each < own and 3 * shared[each] >= len(words)]
        most = max([notes[each].weight for each in denied], default=0)
        if (weight := most + (most - USER_WEIGHT) // 4 + 1) > new[at].weight:
            notes[own] = new[at] = replace(new[at], weight=weight)
    return new


def _sentences(gone: Sequence[MessageItem]) -> dict[MessageItem, dict[str, int]]:
    """The sentences of each message with their costs; 0 where the leader has not counted them."""
    found: dict[MessageItem, dict[str, int]] = {}
    left, said = NEW_NOTES_MAX, [item for item in gone if item.role in ROLES]
    for item in _searched(said, lambda item: item.role != "user" or item.is_results_alone()):
        for part, info in zip(_parts(item), item.parts, strict=False):
            sentences, costs = find_sentences(part, item.role), info.sentence_tokens
            if item.counts is not None or len(costs) != len(sentences):
                costs = bytes(len(sentences))
            found.setdefault(item, {}).update(zip(sentences, costs, strict=True))
            if (left := left - len(sentences)) <= 0:
                return found
    return found


def _bound(item: MessageItem, sentence: str) -> int:
    """The most that a sentence costs: its bytes, or its message if that costs what the server has
    counted for the whole of it."""
    size = token_bound(sentence) + 2
    counted = sum(item.counts or [part.tokens for part in item.parts])
    if item.tokens < counted + MESSAGE_OVERHEAD_TOKENS:
        return size
    return min(size, item.tokens + sentence.count("\n"))


def _best_notes(notes: Sequence[ListEntry], tokens_max: int) -> tuple[ListEntry, ...]:
    """The notes that weigh most and fit, in the order of their messages. Of equal ones the newer
    stay."""
    kept, lines = [], set()
    for at in sorted(range(len(notes)), key=lambda at: (-notes[at].weight, -at)):
        note = notes[at]
        if (cost := note.value_tokens + note.key_tokens * (note.line not in lines)) <= tokens_max:
            kept.append(at)
            lines.add(note.line)
            tokens_max -= cost
    return tuple([notes[at] for at in sorted(kept, key=lambda at: (notes[at].seq, at))])


def _weighed(found: Sequence[Found]) -> Iterator[tuple[Found, int]]:
    crowds = Counter((each.key, each.is_output) for each in found)
    for each in found:
        weight = WEIGHT_UNIT * each.strength * (1 if each.is_output else CHOSEN_FACTOR)
        yield each, weight * CROWD_SIZE // max(CROWD_SIZE, crowds[each.key, each.is_output])


def _chosen(
    ranked: Sequence[ListEntry],
    window: Sequence[Item],
    quotes: Sequence[ListEntry],
    tokens_max: int,
) -> tuple[ListEntry, ...]:
    """The entries to keep, in the order of their messages. Values that the window or the quotes
    have are not shown."""
    # The last question may be shorter in the next call, which must find the same list.
    window = window[:-1] if window and window[-1].is_question() else window
    text = b"\n".join([_newest_text(window), *[quote.value.encode() for quote in quotes]])
    left = tokens_max - HEADING_TOKENS
    keys: dict[str, int] = {}
    shown: list[ListEntry] = []
    hidden: list[ListEntry] = []
    for entry in ranked:
        cost = entry.value_tokens + max(0, entry.key_tokens - keys.get(entry.key, 0))
        if cost <= left and not _has_word(text, entry.value.encode()):
            shown.append(replace(entry, is_shown=True))
            keys[entry.key] = max(entry.key_tokens, keys.get(entry.key, 0))
            left -= cost
        elif len(hidden) < HIDDEN_MAX:
            hidden.append(replace(entry, is_shown=False))
    return tuple(sorted([*shown, *hidden], key=lambda entry: entry.seq))


def _newest_text(items: Sequence[Item]) -> bytes:
    """The JSON of the parts of the newest items. Metadata, which no model gets, is left out."""
    texts, left = [], COMPARED_BYTES_MAX
    for item in reversed(items):
        if len(item.body) <= left:
            texts.append(item.parts_json())
        if (left := left - len(item.body)) <= 0:
            break
    return b"\n".join(texts)


def _has_word(text: bytes, word: bytes) -> bool:
    """Whether one of the first occurrences of `word` is no part of a longer word."""
    for start in islice(_occurrences(text, word), 8):
        around = text[max(0, start - 1) : start] + text[start + len(word) : start + len(word) + 1]
        if not _WORD_BYTE.search(around):
            return True
    return False


def _occurrences(text: bytes, word: bytes) -> Iterator[int]:
    start = -1
    while (start := text.find(word, start + 1)) >= 0:
        yield start
