"""Puts a note wherever the strategy `auto` has evicted messages, so that the rest does not read as
an unbroken conversation. `window.list_entries` shows such a note.

Invariants: each gap has a marker, if there is any room. A user's message, kept or quoted, comes
with the end of the message to which it replied. A note is never the last item, and never separates
a tool call from its result. A quote that finds no room for a while is hidden, and not lost.
"""

from bisect import bisect, bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, chain
from operator import attrgetter
from typing import NamedTuple

from msgspec.structs import replace

from context_windows.compaction import excerpts
from context_windows.compaction.list_builder import (
    NOTES_TOKENS_MAX,
    RARE_MAX,
    CountText,
    chosen_values,
    ranked_values,
)
from context_windows.compaction.user_requests import OPENING_MAX, Typed, speaker_name, typed_texts
from context_windows.messages.parts import OTHER
from context_windows.window.identifiers import EXACT, in_text
from context_windows.window.items import SYSTEM_ROLES, Item, MessageItem, message_items
from context_windows.window.list_entries import (
    ASKED,
    CALLED,
    DATA,
    ELLIPSIS_TOKENS,
    EXCERPTS_TOKENS,
    GAP,
    MARKER_LINE_TOKENS,
    MARKUP_TOKENS,
    QUOTE,
    SAID,
    STEPS,
    ListEntry,
    list_tokens,
)
from context_windows.window.notes import WORD_BYTES, WORD_WEIGHT, is_question, may_retract, words_in
from context_windows.window.synthetic_items import list_entries, list_item
from context_windows.window.units import find_claude_summary, link

NOTE_TOKENS_MIN = MARKUP_TOKENS + 2 * MARKER_LINE_TOKENS
"""The room that is enough to say that messages have left, and to carry the hidden quotes."""
QUOTES_SHARE, CALLS_SHARE, CALLS_TOKENS_MIN, CALLS_TOKENS_MAX = 0.2, 0.05, 60, 600
"""The fractions of the room for quotes with their questions, and for calls. Calls have a limit in
tokens too, because the notes are stored with every record of the context."""
NEWEST_QUOTES_FIRST = 3
"""This many of the newest quotes get room first, because they may state the present task."""
RARE_WORDS_MAX, QUOTE_TOKENS_MIN, KIND_FACTOR = 4, 40, 4
"""Other quotes are ranked by their rare words, of which `RARE_WORDS_MAX` count. Only above
`QUOTE_TOKENS_MIN` does a quote's size count against it. A prohibition, a correction or an id counts
`KIND_FACTOR` times as much as a statement, and a statement that much more than a question."""
RANKED_CHARS_MAX, THREAD_MAX = 500, 3
POSTSCRIPT_TOKENS_MAX = 24
"""If an answer has several messages, and the last is this short, the one before is quoted too."""
NEW_CALLS_MAX = 500
"""Maximum number of messages whose calls one compaction reads. It bounds the time."""


class NoteRoom(NamedTuple):
    """The limits for all gap notes of a window."""

    room: int
    """The tokens of the whole window, without its system and pinned messages."""
    free: int
    """The tokens that the messages leave free. Markers, and questions of kept replies, may use
    all."""
    wanted: int
    """The tokens up to which quotes, calls and values are added."""
    values: int
    """Maximum tokens for identifiers."""
    notes_max: int
    """Maximum number of notes."""


def longest_quote(room: int) -> int:
    """Return the tokens of the longest message for which a quote is sure to be considered."""
    return _quote_tokens(room) // 3


def has_calls(items: Sequence[Item], entries: Iterable[ListEntry]) -> bool:
    """Whether a window, or the entries of its notes, show that the app uses real tool calls."""
    return any(item.has_links() for item in items) or bool(with_key(entries, CALLED))


def with_key(entries: Iterable[ListEntry], *keys: str) -> list[ListEntry]:
    """Return the markers or excerpts with one of these keys."""
    return [entry for entry in entries if entry.is_note and entry.key in keys]


def with_gap_notes(
    before: Sequence[Item], after: Sequence[Item], room: NoteRoom, count: CountText | None
) -> list[Item]:
    """Return the compacted items `after` with their notes. `before` are the items before the
    compaction, including the earlier notes. For `count`, see `Plan.count_text`."""
    left = _LeftOut(before, after, count)
    layout = _Layout(after, left.requests, left.entries, room)
    if not layout.has_room:
        return list(after)
    endings = {entry.seq: entry for entry in with_key(left.entries, ASKED)}
    needed = [_thread(seq, endings) for seq in reversed(left.answered)]
    said = with_key(left.entries, SAID)
    quoted = {each.seq: [*_thread(each.weight, endings), each] for each in said}
    quotes_max = _quote_tokens(room.room)
    quotes = _fitting(
        [quoted[each.seq] for each in _ranked_quotes(said, endings, quotes_max)], quotes_max
    )
    calls_max = min(int(CALLS_SHARE * room.room), CALLS_TOKENS_MAX)
    # Without its request, a call could read as if the model had acted against an earlier one.
    calls = [
        [call] if call.weight in left.present_turns else [*quoted[call.weight], call]
        for call in _ranked_calls(with_key(left.entries, CALLED), left.present_turns)
        if call.weight in left.present_turns or call.weight in quoted
    ]
    calls = _fitting(calls, max(calls_max, CALLS_TOKENS_MIN), paid=chain(*quotes))
    for group in needed:
        layout.add(group, room.free)
    # Many gaps must not take all the room of the quotes.
    wanted = max(room.wanted, min(room.free, layout.tokens + room.wanted // 2))
    values = left.values() if room.values else []
    # A model invents an id that it cannot see, so ids may take room that would otherwise stay free.
    for_values = min(room.values, _cost(values) + NOTE_TOKENS_MIN) if values else 0
    for_values = min(for_values, (room.free - layout.tokens) * 2 // 3)
    for group in (*calls[:1], *quotes, *calls[1:]):
        layout.add(group, min(wanted, room.free - for_values))
    values_max = min(room.values, max(for_values, wanted - layout.tokens) - MARKUP_TOKENS)
    layout.add_values(chosen_values(values, after, layout.shown(), values_max))
    return layout.items()


def _quote_tokens(room: int) -> int:
    return min(int(QUOTES_SHARE * room), NOTES_TOKENS_MAX)


def _marker(seq: int, key: str) -> ListEntry:
    return ListEntry(seq, key, "", 0, 0, 0, is_note=True)


class _LeftOut:
    """Collects all that could be said about the messages that have left, now or earlier."""

    def __init__(
        self, before: Sequence[Item], after: Sequence[Item], count: CountText | None
    ) -> None:
        self._count, self._old = count, list_entries(before)
        self._messages, self._after = message_items(before), message_items(after)
        self._present = {item.seq for item in self._after}
        self.requests: set[int] = set()
        """The sequence numbers of the user's requests before the compaction."""
        self.answered: list[int] = []
        """The sequence numbers of the messages to which the remaining requests replied."""
        self.present_turns: set[int] = set()
        """The sequence numbers of the requests, evicted or not, of the remaining messages."""
        self.entries = [*self._carried_over()]
        self._questions = {at.seq: at.weight for at in with_key(self.entries, SAID, ASKED)}
        """For each message that needs the one before it to be understood, that one's number."""
        self._read_conversation(has_calls(before, self._old))
        self._read_steps(before)
        if summary := find_claude_summary(after):  # It stands for all before it.
            self.entries = [each for each in self.entries if each.seq > after[summary[0]].seq]
        self.entries.sort(key=attrgetter("seq"))

    def values(self) -> list[ListEntry]:
        """Rank the identifiers of the steps that were evicted or truncated."""
        staying = set(self._after)
        lost = [at for at in self._messages if at not in staying and at.seq not in self.requests]
        if not any(item.has_links() or item.role in ("user", "tool") for item in lost):
            lost = []  # These are answers of a plain chat.
        return ranked_values([each for each in self._old if not each.is_note], lost, self._count)

    def _carried_over(self) -> Iterator[ListEntry]:
        read_again = {item.seq for item in self._messages}
        for entry in with_key(self._old, GAP, STEPS, SAID, ASKED, CALLED, QUOTE):
            if entry.seq in read_again:
                continue
            if entry.key == QUOTE:
                yield _marker(entry.seq, GAP)
                text, cost = f"user: {entry.value}", entry.value_tokens + excerpts.LABEL_TOKENS
                entry = ListEntry(entry.seq, SAID, text, ELLIPSIS_TOKENS, cost, 0, is_note=True)
            yield _marker(entry.seq, entry.key) if entry.is_marker else entry

    def _read_conversation(self, with_calls: bool) -> None:
        """Add the quotes of the evicted requests, and the ends of the messages before requests."""
        questions = self._questions
        for item, quotable, question in self._requests(with_calls):
            self.requests.add(item.seq)
            questions[item.seq] = question
            if item.seq in self._present:
                self.answered.append(question)
            elif quotable:
                self.entries.append(excerpts.quote(quotable, question))
        needed = set(questions.values()) - self._present
        for item in {each.seq: each for each in self._messages if each.seq in needed}.values():
            if excerpts.last_text(item) is not None:
                self.entries.append(excerpts.ending(item, questions.get(item.seq, 0), self._count))

    def _requests(self, with_calls: bool) -> Iterator[tuple[MessageItem, list[Typed], int]]:
        """Yield each request with its quotable texts, and the sequence number of its *question*:
        the last message of another speaker. That number is 0 if there is no such text."""
        earlier = with_key(self.entries, GAP, STEPS, SAID, ASKED)
        earlier.sort(
            key=lambda entry: (entry.seq, entry.is_excerpt, entry.key == ASKED), reverse=True
        )
        question = previous = 0
        speaker: str | None = None  # the name of the user who spoke last, if a user did
        for item in self._messages:
            while earlier and earlier[-1].seq < item.seq:
                entry = earlier.pop()
                if entry.key != STEPS or speaker is not None:
                    previous, speaker = entry.seq if entry.key == ASKED else entry.weight, None
            text_at = excerpts.last_text(item)
            if item.role == "assistant" and any(info.kind != OTHER for info in item.parts):
                previous, speaker = previous if speaker is None else 0, None
                if text_at is not None:
                    if item.tokens <= POSTSCRIPT_TOKENS_MAX and previous == item.seq - 1:
                        self._questions[item.seq] = previous
                    previous = item.seq
            elif item.is_question() and (
                typed := [*typed_texts([item], with_calls, reads_authors=True)]
            ):
                if (name := speaker_name(item)) != speaker:
                    question, speaker = previous, name
                quotable = [each for each in typed if each.is_quotable]
                previous = item.seq if quotable and quotable[-1].part == text_at else 0
                yield item, quotable, question

    def _read_steps(self, before: Sequence[Item]) -> None:
        """Add a marker for each evicted message, and a line for each call that has left."""
        requests = sorted({0, *self.requests, *[at.seq for at in with_key(self.entries, GAP)]})
        self.present_turns = {requests[bisect(requests, seq) - 1] for seq in self._present}
        shown = {(item.seq, at) for item in self._after for at, _ in item.active_parts()}
        unread = NEW_CALLS_MAX
        for unit in reversed(link(before).units):
            step, remarks = message_items([before[at] for at in unit.positions]), None
            for item in step:
                calls = [
                    at
                    for at, info in enumerate(item.parts)
                    if excerpts.is_call(info) and (item.seq, at) not in shown
                ]
                if item.seq not in self._present and item.seq in self.requests:
                    self.entries.append(_marker(item.seq, GAP))
                elif calls or not (
                    item.seq in self._present
                    or item.is_reasoning_alone()
                    or item.is_results_alone()
                ):
                    self.entries.append(_marker(item.seq, STEPS))
                if calls and (unread := unread - 1) >= 0:
                    remarks = excerpts.outcomes(step) if remarks is None else remarks
                    request = requests[bisect(requests, item.seq) - 1]
                    self.entries += excerpts.calls(item, calls, remarks, request, self._count)


def _thread(question: int, endings: Mapping[int, ListEntry]) -> list[ListEntry]:
    """Return the end of a question. In a group, that may itself be a reply, and so on."""
    thread: list[ListEntry] = []
    while question in endings and len(thread) < THREAD_MAX:
        thread.append(endings[question])
        question = endings[question].weight
    return thread


def _ranked_quotes(
    quotes: Sequence[ListEntry], endings: Mapping[int, ListEntry], tokens_max: int
) -> list[ListEntry]:
    """Return the quotes, best first, without those that would crowd out all others."""
    quotes = [
        each for each in quotes if each.value_tokens <= tokens_max // 2 or each.seq <= OPENING_MAX
    ]
    texts = {each.seq: each.value[:RANKED_CHARS_MAX].partition(": ")[2] for each in quotes}
    distinct = sorted({text: seq for seq, text in texts.items()}.values())
    first = {*distinct[-NEWEST_QUOTES_FIRST:], *[seq for seq in [*texts][:1] if seq <= OPENING_MAX]}
    # A kept question would look open without its reply.
    first.update(each.seq for each in quotes if each.weight and each.weight not in endings)
    repeated, scores = texts.keys() - distinct, _scores(quotes, texts)
    return sorted(quotes, key=lambda at: (at.seq not in first, at.seq in repeated, -scores[at.seq]))


def _scores(quotes: Sequence[ListEntry], texts: Mapping[int, str]) -> dict[int, int]:
    """Return the worth of each quote per token, by sequence number. The oldest quote comes
    first."""
    words = {text: words_in([text]) for text in texts.values()}
    uses = Counter(word for each in words.values() for word in each)
    scores, last_use = dict[int, int](), dict[bytes, int]()
    for quote in quotes:
        text = texts[quote.seq]
        rare = sum([WORD_WEIGHT * min(len(word), WORD_BYTES) // uses[word] for word in words[text]])
        has_id = any(found.strength == EXACT for found in in_text(text))
        kind = 2 if has_id or may_retract(text) else 0 if is_question(text) else 1
        worth = min(rare // WORD_BYTES, RARE_WORDS_MAX * WORD_WEIGHT) * KIND_FACTOR**kind
        # A later statement on the same subject may correct an earlier one, so it outranks that.
        subject = [
            word
            for word in words[text]
            if kind and len(word) >= WORD_BYTES and uses[word] <= RARE_MAX
        ]
        shared = Counter(last_use[word] for word in subject if word in last_use)
        corrected = [scores[seq] + 1 for seq, count in shared.items() if 3 * count >= len(subject)]
        scores[quote.seq] = max([worth // max(QUOTE_TOKENS_MIN, quote.value_tokens), *corrected])
        last_use |= dict.fromkeys(subject, quote.seq)
    return scores


def _ranked_calls(calls: Sequence[ListEntry], present_turns: set[int]) -> list[ListEntry]:
    """Return the calls, best first. Each tool of each turn is named before any is named
    again, so that one payment outlasts a hundred reads. The turns in the window come first."""
    runs = defaultdict[tuple[int, str], list[ListEntry]](list)
    for call in calls:
        runs[call.weight, "".join(call.value.split(" ", 3)[:3])].append(call)
    ranks = {}
    for (turn, _), run in runs.items():
        for at, call in enumerate(run):
            round = min(len(run) - 1 - at, 2 * at + 1)  # the last ones, and some of the first
            ranks[call] = round if turn in present_turns else 4 * round + 1, -call.seq
    return sorted(ranks, key=ranks.__getitem__)


def _fitting(
    groups: Iterable[list[ListEntry]], free_tokens: int, paid: Iterable[ListEntry] = ()
) -> list[list[ListEntry]]:
    """Return the first groups that fit. An entry costs only once, and nothing if it is in
    `paid`."""
    kept, known = [], set(paid)
    for group in groups:
        if (cost := _cost(entry for entry in group if entry not in known)) <= free_tokens:
            kept.append(group)
            known.update(group)
            free_tokens -= cost
    return kept


def _cost(entries: Iterable[ListEntry]) -> int:
    return sum([entry.key_tokens + entry.value_tokens for entry in entries])


class _Layout:
    """Decides where the notes stand, and fills them."""

    def __init__(
        self,
        items: Sequence[Item],
        requests: set[int],
        entries: Sequence[ListEntry],
        room: NoteRoom,
    ) -> None:
        self._items, self._entries = items, entries
        self._places = _places(items)
        self._notes = defaultdict[int, list[ListEntry]](list)
        """The markers and values of each note, by the position of the item that follows it."""
        self._is_shown: dict[ListEntry, bool] = {}
        self._with_excerpts: set[int] = set()
        self.tokens, self.has_room = 0, False
        if not self._places or room.notes_max < 1:
            return
        self._seqs = [*accumulate([items[at].seq for at in self._places], max)]
        markers = self._needed_markers(with_key(entries, GAP, STEPS))
        # A user's text between two steps would begin a new turn, and some models then forget their
        # reasoning. So the steps that a turn has lost are all named at its beginning.
        beside_request = [
            at for at in self._places if {items[at].seq, items[at - 1].seq} & requests
        ]
        exact = [self._place(entry) for entry in with_key(entries, GAP, SAID, ASKED)]
        self._anchors = sorted({self._places[0], *beside_request, *exact})
        self._place_markers(markers)
        if self._notes and (self.tokens > room.free or len(self._notes) > room.notes_max):
            self._anchors = [max(exact, default=min(self._notes))]
            self._place_markers(markers)
        self.has_room = self.tokens <= room.free

    def add(self, group: Sequence[ListEntry], tokens_max: int) -> None:
        """Show these excerpts if all notes then have at most `tokens_max`, or else hide them."""
        new = [entry for entry in group if not self._is_shown.get(entry)]
        anchors = {self._anchor(entry) for entry in new} - self._with_excerpts
        cost = _cost(new) + EXCERPTS_TOKENS * len(anchors)
        if fits := self.tokens + cost <= tokens_max:
            self.tokens += cost
            self._with_excerpts |= anchors
        self._is_shown |= dict.fromkeys(new, fits)

    def shown(self) -> list[ListEntry]:
        return [entry for entry, is_shown in self._is_shown.items() if is_shown]

    def add_values(self, values: Sequence[ListEntry]) -> None:
        """Add identifiers to the first note. Truncated steps leave no gap, and so need a new
        note."""
        if self._notes:
            self._notes[min(self._notes)] += values
        elif any(entry.is_shown for entry in values):
            self._notes[self._anchor(values[0])] = [_marker(values[-1].seq, DATA), *values]

    def items(self) -> list[Item]:
        """Return the window's items with the notes among them."""
        quoted = {entry.seq for entry in with_key(self.shown(), SAID)}
        for entry in sorted(self._entries, key=lambda entry: (entry.seq, entry.key != CALLED)):
            if (is_shown := self._is_shown.pop(entry, None)) is not None:
                is_repeated = entry.key == ASKED and entry.seq in quoted
                note = self._notes[self._anchor(entry)]
                note.append(replace(entry, is_shown=is_shown and not is_repeated))
        items, first = list(self._items), min(self._notes, default=0)
        for position in sorted(self._notes, reverse=True):
            is_first = int(position == first)
            note = [
                replace(at, weight=is_first) if at.is_marker else at for at in self._notes[position]
            ]
            items.insert(position, list_item(tuple(note)))
        return items

    def _needed_markers(self, markers: Sequence[ListEntry]) -> list[ListEntry]:
        """Return the first and the last marker of each gap, preferring those of requests."""
        # An excerpt outlives its marker if that message is hidden, or returns to the window.
        implied = [
            _marker(at.seq, GAP if at.key == SAID else STEPS)
            for at in self._entries
            if at.is_excerpt
        ]
        by_gap = defaultdict[int, list[ListEntry]](list)
        for marker in sorted([*markers, *implied], key=attrgetter("seq")):
            by_gap[self._place(marker)].append(marker)
        runs = [with_key(run, GAP) or run for run in by_gap.values()]
        return [marker for run in runs for marker in dict.fromkeys((run[0], run[-1]))]

    def _place_markers(self, markers: Iterable[ListEntry]) -> None:
        self._notes.clear()
        for marker in markers:
            self._notes[self._anchor(marker)].append(marker)
        self.tokens = sum(map(list_tokens, self._notes.values()))

    def _place(self, entry: ListEntry) -> int:
        """Return the position at which the entry's message is missing."""
        return self._places[min(bisect_left(self._seqs, entry.seq), len(self._places) - 1)]

    def _anchor(self, entry: ListEntry) -> int:
        """Return the position of the entry's note."""
        return self._anchors[max(0, bisect(self._anchors, self._place(entry)) - 1)]


def _places(items: Sequence[Item]) -> list[int]:
    """Return the positions of the items before which a note may stand."""
    reach, _ = find_claude_summary(items) or (-1, 0)
    places: list[int] = []
    for position, unit in enumerate(link(items).unit_of):
        # A user's text ends the system prompt, and the wait for a tool's result.
        if position > reach and (places or items[position].role not in SYSTEM_ROLES):
            places.append(position)
        if unit.waiting:
            break
        reach = max(reach, unit.positions[-1])
    return places
