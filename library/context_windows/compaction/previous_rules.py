"""How release 0.2 made windows, wherever that differs from the present rules.

A cluster follows these rules until its upgrade is finalized. They must never change, not even to
fix a bug. The next release deletes this module, and each branch that uses it.
"""

import re
from collections.abc import Iterator, Sequence
from operator import attrgetter

from context_windows.compaction.kept_units import TASK_SHARE, KeptUnits
from context_windows.compaction.list_builder import (
    CountText,
    ListRoom,
    chosen_values,
    is_counted_by_server,
    ranked_values,
    renewed_entries,
)
from context_windows.compaction.revisions import OLDEST_REVISION
from context_windows.compaction.user_requests import OPENING_MAX, Turn, find_turns, typed_texts
from context_windows.messages.file_stubs import SIGN
from context_windows.window.items import Item, MessageItem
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
from context_windows.window.notes import may_retract
from context_windows.window.units import Unit, find_provider_summary

CACHE_LIFETIME_MS = 300_000
"""`auto` compacted after a pause of this length, unless its config named another."""

QUOTES_SHARE = 0.15
"""Maximum fraction of the tokens available for messages that may be spent on repeating the text of
evicted user messages."""
NEWEST_QUOTES = 3
"""When the window repeats the text of evicted user messages, this many of the newest get space
first, because they may state the current task."""
DENIAL_DIVISOR = 4
"""Favours user messages that forbid or retract something, when choosing which evicted messages to
repeat in the window. The shortest messages are chosen first, and the length of such a message is
divided by this number."""

SHORT_REQUEST_CHARS = 200
"""The length in characters up to which an earlier user request may always be evicted. Such a
request is short enough to be copied into the window's list of past user messages."""

_COMMAND = re.compile(rb"```|Action:|</\w")
"""Matches a command in the answer of an agent that writes its commands as text, not as tool
calls."""


def apply_to(revision: int) -> bool:
    """Whether a window of this revision is made by the rules of 0.2."""
    return revision == OLDEST_REVISION


class KeptByLength(KeptUnits):
    """Keeps the newest request, and each earlier one that is longer than all later ones
    together."""

    def keep_for_auto(self) -> None:
        self.keep_opening()
        turns = find_turns(self.items, self.analysis)
        self.keep_first_answers(turns)
        self.keep_task(turns)
        self.keep_plans(0.15)

    def keep_task(self, turns: Sequence[Turn]) -> None:
        """Exempt from eviction the user requests that may state the current task: the newest
        request, and earlier long requests together with the model's last response to each."""
        # A provider's summary replaces everything before it.
        start, _ = find_provider_summary(self.items) or (0, 0)
        requests = [turn for turn in turns if turn.request and turn.request.positions[0] >= start]
        later, later_chars = set[str](), 0
        for turn in reversed(requests):
            assert turn.request is not None
            if not later:
                self._keep([turn.request], TASK_SHARE)
            elif len(turn.text) > max(SHORT_REQUEST_CHARS, later_chars):
                self._keep([turn.request, *self._last_step(turn)], TASK_SHARE)
            later_chars += 0 if turn.text in later else len(turn.text)
            later.add(turn.text)
        first = requests[0].request if requests and self._has_bare_outputs(turns) else None
        if first and self.items[first.positions[0]].seq <= OPENING_MAX:
            self._keep([first, *self._last_step(requests[0])], TASK_SHARE)

    def _has_bare_outputs(self, turns: Sequence[Turn]) -> bool:
        """Whether the agent seems to write commands as plain text and to receive their output as
        ordinary user messages. In such a conversation, only the first user message is the real
        task."""
        steps = [step for turn in turns for step in turn.steps]
        if any(len(step) > 1 or len(step[0].positions) > 1 for step in steps):
            return False
        bodies = (self.items[step[0].positions[0]].body for step in steps)
        commands = [body for body in bodies if _COMMAND.search(body)]
        return 4 * len(commands) > 3 * len(steps)

    def _last_step(self, turn: Turn) -> list[Unit]:
        return turn.steps[-1] if turn.steps else []


def entries_with_quotes(
    old: Sequence[ListEntry],
    lost: Sequence[MessageItem],
    after: Sequence[Item],
    room: ListRoom,
    count: CountText | None,
) -> tuple[ListEntry, ...]:
    """As `renewed_entries`, for the single list in which `auto` quoted the user's messages."""
    if not room.quotes:
        return renewed_entries(old, lost, after, room, count)
    present = {item.seq for item in after}
    removed = [item for item in lost if item.seq not in present]
    kept = [each for each in old if each.is_note and each.key == QUOTE and each.seq not in present]
    quotes = _best_quotes([*kept, *_new_quotes(removed)], room)
    tokens_max = min(room.values, room.notes - (list_tokens(quotes) - HEADING_TOKENS))
    if tokens_max <= 0:
        return quotes
    values = ranked_values([entry for entry in old if not entry.is_note], lost, count)
    return *chosen_values(values, after, quotes, tokens_max), *quotes


def _new_quotes(removed: Sequence[MessageItem]) -> Iterator[ListEntry]:
    """Yield a list entry with the full text of each removed user message, so that the window can
    repeat it. Text that an app or a tool may have generated is skipped."""
    for item, part, typed, is_certain, _ in typed_texts(removed):
        if is_certain and SIGN not in typed:
            text = typed.replace(QUOTES_END, f"({QUOTES_END[1:-1]})")
            cost = token_bound(text)
            # Trust only the server's count. A client's count may be too low, and a provider's
            # summary sets earlier counts to 0.
            if item.parts[part].tokens and (item.counts or is_counted_by_server(item)):
                cost = min(cost, item.parts[part].tokens)
            weight = cost // DENIAL_DIVISOR if may_retract(text[:1_000]) else cost
            yield ListEntry(
                item.seq, QUOTE, text, LINE_TOKENS[QUOTE], cost + 2, weight, is_note=True
            )


def _best_quotes(quotes: Sequence[ListEntry], room: ListRoom) -> tuple[ListEntry, ...]:
    """Choose which evicted user messages to repeat in the window: the newest few, and then the
    shortest that fit. Returns them in chronological order, without duplicates."""
    in_order = sorted(quotes, key=attrgetter("seq"))
    newest_first = [*{entry.value: entry for entry in in_order}.values()]
    newest_first.sort(key=lambda entry: -entry.seq)
    older = sorted(newest_first[NEWEST_QUOTES:], key=attrgetter("weight"))
    free_tokens, kept = (
        min(room.quotes, room.notes - HEADING_TOKENS - NOTES_HEADING_TOKENS),
        set[int](),
    )
    for number, entry in enumerate([*newest_first[:NEWEST_QUOTES], *older]):
        cost = entry.key_tokens + entry.value_tokens
        # One long message must not push out all short ones.
        if cost <= (free_tokens // 2 if number < NEWEST_QUOTES and older else free_tokens):
            kept.add(id(entry))
            free_tokens -= cost
    return tuple([entry for entry in in_order if id(entry) in kept])
