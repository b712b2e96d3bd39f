"""A simple and slow implementation of the window rules, for comparison with `contexts/`.

It is written from the specification and shares no code with `contexts/`. A window is a list of
`Entry`, and every query is computed from this list. It supports the strategies `last_n` and
`manual`. Ratios are exact fractions. Its messages have no text to shorten:
tests/contexts/test_shortening.py checks that with real texts.
"""

from dataclasses import dataclass, field, replace
from fractions import Fraction

from support.contexts.window_messages import Message, Part, part_json

ENDED = ("output-available", "output-error", "output-denied")
MARKER_TOKENS = 64
NOTHING = {"blank", "mark"}
"""Parts that a model never gets."""


class Refused(Exception):
    """The command is refused and changes nothing. `args[0]` is the error code."""


@dataclass(eq=False)
class Entry:
    """An entry of a window: a message (or some of its parts), a replacement, or the marker of a
    call without a result."""

    kind: str
    seq: int
    to_seq: int
    role: str
    parts: dict[int, Part]
    tokens: int
    pinned: bool = False
    origin: tuple[int, int] = (-1, 0)
    """Of a replacement of the whole window: the version before it, and the entry's position."""

    @property
    def kinds(self) -> set[str]:
        """The kinds of the parts that a model gets."""
        return {part[0] for part in self.parts.values()} - NOTHING

    @property
    def content(self) -> list[object]:
        return [part_json(part) for part in self.parts.values()]

    @property
    def is_question(self) -> bool:
        return self.role == "user" and not self.kinds <= {"result", "failed", "running"}

    @property
    def is_answer(self) -> bool:
        last = [part[0] for part in self.parts.values() if part[0] not in NOTHING][-1]
        return last not in ("call", "result", "failed", "running", "ui", "reasoning", "compaction")

    @property
    def ends_waiting(self) -> bool:
        links = self.kinds & {"call", "result", "failed", "running", "ui"}
        return (
            self.role != "system"
            and self.kind != "marker"
            and not links
            and self.kinds != {"reasoning"}
        )


@dataclass
class Call:
    entry: Entry
    part: int
    id: str
    marker: Entry | None = None


@dataclass
class Result:
    """The last result with its id in a window."""

    caller: Entry
    entry: Entry
    position: int

    @property
    def may_leave(self) -> bool:
        """Whether a further result takes its place. Otherwise both stay."""
        is_final = self.entry.parts[self.position][0] in ("result", "failed")
        return self.entry.kind == "live" and not self.entry.pinned and is_final


def size(unit: list[Entry]) -> int:
    return sum(entry.tokens for entry in unit)


def is_result(part: Part) -> bool:
    return part[0] in ("result", "failed", "running")


def is_ended(part: Part) -> bool:
    return part[0] == "ui" and part[2] in ENDED


def calls_something(part: Part) -> bool:
    return part[0] == "call" or (part[0] == "ui" and not is_ended(part))


def answers(part: Part, open_calls: list[Call]) -> Call | None:
    """The call that a part is the result of: the latest call with its id that has no result."""
    if not is_result(part) and part[0] != "ui":
        return None
    latest = next((call for call in reversed(open_calls) if call.id == part[1]), None)
    if latest is not None and part[0] == "ui" and latest.marker is not None:
        return None
    return latest


def read(entries: list[Entry]) -> tuple[list[list[Entry]], list[Call]]:
    """The units of a window, and its calls without a result. The entries of a unit stay or leave
    together."""
    bonds, open_calls, _ = pair(entries)
    loose: dict[str, Entry] = {}
    for entry in entries:
        if entry.role in loose and entry.kind != "marker":
            bonds.append((loose.pop(entry.role), entry))
        if entry.kinds == {"reasoning"}:
            loose[entry.role] = entry
    units = [[entry] for entry in entries]
    for left, right in bonds:
        first = next(unit for unit in units if left in unit)
        second = next(unit for unit in units if right in unit)
        if first is not second:
            units.remove(second)
            first += second
    for unit in units:
        unit.sort(key=entries.index)
    units.sort(key=lambda unit: entries.index(unit[0]))
    return units, open_calls


def pair(
    entries: list[Entry],
) -> tuple[list[tuple[Entry, Entry]], list[Call], dict[str, Result]]:
    """The entries of calls with those of their results and markers, the calls without a result, and
    the last result with each id."""
    pairs: list[tuple[Entry, Entry]] = []
    open_calls: list[Call] = []
    results: dict[str, Result] = {}
    for entry in entries:
        if entry.kind == "marker":
            call = [
                each for each in open_calls if each.id == entry.parts[0][1] and each.marker is None
            ][-1]
            call.marker = entry
            pairs.append((call.entry, entry))
            continue
        for position, part in entry.parts.items():
            call_or_none = answers(part, open_calls)
            caller = entry
            if call_or_none is not None:
                open_calls.remove(call_or_none)
                caller = call_or_none.entry
            elif is_result(part) and part[1] in results:
                caller = results[part[1]].caller
            pairs.append((caller, entry))
            if is_result(part) or is_ended(part):
                results[part[1]] = Result(caller, entry, position)
            if calls_something(part):
                open_calls.append(Call(entry, position, part[1]))
    return pairs, open_calls, results


def piece(seq: int, message: Message, positions: list[int]) -> Entry:
    """Some parts of a message as an entry. A client's count belongs to the first part."""
    if message.token_count is not None:
        tokens = message.token_count if 0 in positions else 0
    else:
        tokens = 4 + sum(int(message.parts[position][-1]) for position in positions)
    parts = {position: message.parts[position] for position in positions}
    return Entry("live", seq, seq, message.role, parts, tokens, message.pinned)


@dataclass
class Model:
    """One context. `window` is the expected window. `changed` is true if the last command changed
    the window other than at its end."""

    budget: int = 8192
    given_trigger: Fraction | None = None
    target: Fraction | None = None
    limit: int | None = None
    manual: bool = False
    items_max: int = 10_000
    version: int = 0
    history: list[Message] = field(default_factory=list)
    window: list[Entry] = field(default_factory=list)
    changed: bool = False
    rewrites: list[tuple[int, int, int]] = field(default_factory=list)
    kept: int = 0
    """The number of entries before the message that has just grown."""
    open_seq: int = 0
    """The message that may still grow, if it is the newest."""
    path: list[int] = field(default_factory=list)
    """The messages of the active branch."""
    branches: dict[int, tuple[list[int], list[Entry]]] = field(default_factory=dict)
    """By message: the path and the window of the last time when it was the head."""
    pins: set[int] = field(default_factory=set)
    """The pinned messages of other branches."""
    hidden: set[int] = field(default_factory=set)
    """The messages that were taken out without a replacement."""

    @property
    def trigger(self) -> Fraction:
        if self.given_trigger is not None:
            return self.given_trigger
        return Fraction(7, 10) if self.manual else Fraction(1)

    # --- contents of the window ---------------------------------------------------------------

    @property
    def last_seq(self) -> int:
        return len(self.history)

    @property
    def head(self) -> int:
        return self.path[-1] if self.path else 0

    @property
    def tokens(self) -> int:
        return sum(entry.tokens for entry in self.window)

    @property
    def has_open(self) -> bool:
        """Whether the newest message may still grow."""
        return 0 < self.open_seq == self.last_seq

    def is_open(self, entry: Entry) -> bool:
        return self.has_open and entry.kind == "live" and entry.seq == self.open_seq

    def linked(self) -> set[int]:
        """The messages with calls or results."""
        return {
            seq
            for seq, message in enumerate(self.history, 1)
            if any(is_result(part) or part[0] in ("call", "ui") for part in message.parts)
        }

    def in_prefix(self, entry: Entry) -> bool:
        """Whether an entry is pinned or a system message at the beginning, of the history or of a
        replacement."""
        if entry.pinned or entry.role != "system" or entry.kind == "summary":
            return entry.pinned or entry.role == "system"
        seen = [
            piece(0, message, list(range(len(message.parts))))
            for message in (self.history[seq - 1] for seq in self.path if seq <= entry.seq)
        ]
        return {each.role for each in seen if each.kinds} == {"system"}

    def prefix(self) -> list[Entry]:
        units, _ = read(self.window)
        kept = [unit for unit in units if any(self.in_prefix(each) for each in unit)]
        return [entry for unit in kept for entry in unit]

    def last_user(self) -> Entry | None:
        """The question: the last user message, or the last summary in its place."""
        users = [entry for entry in self.window if entry.kind != "marker" and entry.is_question]
        live = [entry for entry in users if entry.kind == "live"]
        found = live or users
        return found[-1] if found else None

    def floor(self) -> list[Entry]:
        units, open_calls = read(self.window)
        real = [entry for entry in self.window if entry.kind != "marker"]
        newest = max((entry.to_seq for entry in real), default=0)
        waiting = [call.entry for call in open_calls if call.marker is None]
        user = self.last_user()
        held = [
            unit
            for unit in units
            if any(
                self.in_prefix(entry)
                or entry in waiting
                or entry is user
                or (entry in real and entry.to_seq == newest)
                for entry in unit
            )
        ]
        return [entry for unit in held for entry in unit]

    def counted(self) -> int:
        prefix = self.prefix()
        return sum(
            1 for entry in self.window if entry not in prefix and entry is not self.last_user()
        )

    # --- joining ------------------------------------------------------------------------------

    def join(self, seq: int, message: Message) -> None:
        mine, taken = self.own_parts(seq, message)
        for position, earlier in taken.items():
            del mine.parts[position]
            self.replace_part(earlier, piece(seq, message, [position]))
        _, open_calls = read(self.window)
        late: dict[int, Call] = {}
        for position, part in list(mine.parts.items()):
            call = answers(part, open_calls)
            if call is not None:
                open_calls.remove(call)
                if call.marker is not None:
                    late[position] = call
                    del mine.parts[position]
            if calls_something(part):
                open_calls.append(Call(mine, position, part[1]))
        if mine.kinds:
            mine = piece(seq, message, list(mine.parts))
            if mine.ends_waiting:
                _, open_calls = read(self.window)
                self.mark([call for call in open_calls if call.marker is None])
            self.window.append(mine)
        for position, call in late.items():
            assert call.marker is not None
            self.window[self.window.index(call.marker)] = piece(seq, message, [position])
            self.note_change(call.entry)

    def own_parts(self, seq: int, message: Message) -> tuple[Entry, dict[int, Result]]:
        """The message without results that have no call and without those that a later part of it
        replaces, and the earlier results in the window that its parts replace."""
        mine = piece(seq, message, [])
        taken: dict[int, Result] = {}
        for position, part in enumerate(message.parts):
            _, open_calls, results = pair([*self.window, mine])
            if is_result(part) and answers(part, open_calls) is None:
                earlier = results.get(part[1])
                if earlier is None:
                    continue
                if earlier.may_leave and earlier.entry is mine:
                    del mine.parts[earlier.position]
                    if earlier.position in taken:
                        taken[position] = taken.pop(earlier.position)
                elif earlier.may_leave:
                    taken[position] = earlier
            mine.parts[position] = part
        return mine, taken

    def replace_part(self, earlier: Result, answer: Entry) -> None:
        """Put a further result in the place of an earlier one. Other parts of the earlier message
        stay before and after it."""
        seq, message = earlier.entry.seq, self.history[earlier.entry.seq - 1]
        old = next(
            entry
            for entry in self.window
            if entry.kind == "live" and entry.seq == seq and earlier.position in entry.parts
        )
        at = self.window.index(old)
        before = [position for position in old.parts if position < earlier.position]
        after = [position for position in old.parts if position > earlier.position]
        new = [piece(seq, message, before), answer, piece(seq, message, after)]
        new[0].pinned = new[2].pinned = False
        self.window[at : at + 1] = [entry for entry in new if entry.kinds]
        self.note_change(earlier.caller)

    def note_change(self, caller: Entry) -> None:
        self.changed = True
        self.rewrites.append((self.version, caller.seq, caller.seq))

    def return_calls(self, messages: list[Message]) -> None:
        """Bring back the units of calls that left the window, if a message has results for them."""
        called: set[str] = set()
        for part in [part for message in messages for part in message.parts]:
            here = [each for entry in self.window for each in entry.parts.values()]
            called |= {each[1] for each in here if each[0] in ("call", "ui")}
            if part[0] in ("call", "ui"):
                called.add(part[1])
            elif is_result(part) and part[1] not in called:
                self.return_call(part[1])

    def return_call(self, call_id: str) -> None:
        """Bring back the unit of the latest call with this id, as the history alone defines it."""
        past = Model(history=self.history, path=self.path)
        for seq in self.path:
            if seq not in self.hidden:
                past.join(seq, replace(self.history[seq - 1], pinned=False))
        callers = [
            entry
            for entry in past.window
            if any(
                part[0] in ("call", "ui") and part[1] == call_id for part in entry.parts.values()
            )
        ]
        if not callers:
            return
        caller = max(callers, key=lambda entry: entry.seq)
        unit = next(unit for unit in read(past.window)[0] if caller in unit)
        past.window = [entry for entry in unit if entry.kind != "marker"]
        past.mark([call for call in read(past.window)[1] if call.marker is None])
        pinned = {entry.seq for entry in self.window if entry.pinned}
        for entry in past.window:
            entry.pinned = entry.kind == "live" and entry.seq in pinned
        first = min(entry.seq for entry in past.window)
        rest = self.without(past.window)
        later = [
            rest.index(unit[0])
            for unit in read(rest)[0]
            if unit[0].seq > first and unit[0].kind != "marker"
        ]
        position = min(later, default=len(rest))
        new = [*rest[:position], *past.window, *rest[position:]]
        stays = set(rest)
        pairs = [
            {both for both in pair(each)[0] if set(both) & stays} for each in (self.window, new)
        ]
        if pairs[0] != pairs[1]:
            return
        self.window = new
        self.note_change(caller)

    def without(self, others: list[Entry]) -> list[Entry]:
        """The window without parts that are in `others` too, and without their markers."""
        parts = {
            (entry.seq, position)
            for entry in others
            if entry.kind == "live"
            for position in entry.parts
        }
        same = [
            entry
            for entry in self.window
            if entry.kind == "live"
            and any((entry.seq, position) in parts for position in entry.parts)
        ]
        markers = [call.marker for call in read(self.window)[1] if call.entry in same]
        return [entry for entry in self.window if entry not in same and entry not in markers]

    def mark(self, waiting: list[Call]) -> None:
        for call in sorted(waiting, key=lambda call: (self.window.index(call.entry), call.part)):
            # Among calls with equal ids, the latest gets the first marker.
            owner = [each for each in waiting if each.id == call.id and each.marker is None]
            owner.sort(key=lambda each: (self.window.index(each.entry), each.part))
            marker = Entry(
                "marker",
                owner[-1].entry.seq,
                owner[-1].entry.seq,
                "tool",
                {0: ("result", call.id, 60)},
                MARKER_TOKENS,
            )
            owner[-1].marker = marker
            self.window.append(marker)

    # --- compaction ---------------------------------------------------------------------------

    def numbers(self) -> tuple[Fraction, Fraction]:
        room = max(0, self.budget - sum(entry.tokens for entry in self.prefix()))
        target = (
            self.target
            if self.target is not None
            else min(Fraction(1, 2), self.trigger * Fraction(5, 7))
        )
        return self.trigger * room, target * room

    def body(self) -> int:
        return self.tokens - sum(entry.tokens for entry in self.prefix())

    def shrunk(self, count: int) -> int:
        target = (
            self.target
            if self.target is not None
            else min(Fraction(1, 2), self.trigger * Fraction(5, 7))
        )
        return max(1, int(count * target / self.trigger))

    def is_above(self) -> bool:
        too_many = self.limit is not None and self.counted() > self.limit
        return self.body() > self.numbers()[0] or too_many or len(self.window) > self.items_max

    def compact(self) -> None:
        if self.manual and self.tokens <= self.budget and len(self.window) <= self.items_max:
            return
        if not self.is_above():
            return
        most, count, total = self.numbers()[1], self.limit, self.items_max
        if count is not None and self.counted() > count:
            count = self.shrunk(count)
        if len(self.window) > total:
            total = self.shrunk(total)
        target = int(most)
        room = max(0, self.budget - sum(entry.tokens for entry in self.prefix()))
        highest = room if self.manual else int(self.numbers()[0])
        floor = sum(entry.tokens for entry in self.floor() if entry not in self.prefix())
        goal = max(target, min(highest, floor + target // 4))
        groups = self.groups()
        while groups:
            is_few = (count is None or self.counted() <= count) and len(self.window) <= total
            if is_few and self.body() <= goal:
                return
            units = groups.pop(0)
            rest = self.body() - sum(entry.tokens for unit in units for entry in unit)
            is_too_little = is_few and 2 * rest < target
            asked = [unit for unit in units if unit[0].role == "user"]
            said = [unit for unit in units if unit[0].role not in ("user", "system")]
            ends = asked[:1] + said[-1:] or units[-1:]
            if len(units) > len(ends) and (is_too_little or not groups):
                groups[:0] = [*([unit] for unit in units if unit not in ends), ends]
            elif is_too_little and self.body() <= highest:
                return
            elif is_too_little and len(units) == 2 and rest + size(ends[1]) <= highest:
                groups[:0] = [[unit] for unit in ends]
            elif is_too_little and len(units) == 2 and not ends[1][-1].is_answer:
                groups[:0] = [[unit] for unit in reversed(ends)]
            else:
                self.window = [
                    entry for entry in self.window if not any(entry in unit for unit in units)
                ]
                self.changed = True

    def is_of_conversation(self, entry: Entry) -> bool:
        """Whether it is of a replacement with more than two messages besides system messages."""
        same = [each for each in self.window if each.origin[0] == entry.origin[0]]
        systems = sum(each.role == "system" for each in same)
        return entry.kind == "summary" and any(each.origin[1] - systems >= 2 for each in same)

    def groups(self) -> list[list[list[Entry]]]:
        """The groups of units that compaction may remove, in this order: earlier turns,
        summaries, units of the last turn."""
        units, _ = read(self.window)
        floor = self.floor()
        turn_of: dict[int, int] = {}
        turn = 0
        for position, entry in enumerate(self.window):
            unit = next(unit for unit in units if entry in unit)
            started = [
                each
                for each in units
                if self.window.index(each[0]) < position <= self.window.index(each[-1])
            ]
            if entry.kind == "live" and entry.is_question and not started:
                turn += 1
            if unit[0] is entry:
                turn_of[id(unit)] = turn
        free = [unit for unit in units if unit[0] not in floor]
        turns: dict[object, list[list[Entry]]] = {}
        questions = 0
        for unit in free:
            if self.is_of_conversation(unit[0]):
                questions += unit[0].role == "user"
                turns.setdefault((unit[0].origin[0], questions), []).append(unit)
            elif unit[0].kind != "summary" and turn_of[id(unit)] < turn:
                turns.setdefault(turn_of[id(unit)], []).append(unit)
        summaries = [
            unit
            for unit in free
            if unit[0].kind == "summary" and not self.is_of_conversation(unit[0])
        ]
        last = [unit for unit in free if unit[0].kind != "summary" and turn_of[id(unit)] == turn]
        return [*turns.values(), *([unit] for unit in (*summaries, *last))]

    # --- commands -----------------------------------------------------------------------------

    def append(self, messages: list[Message]) -> None:
        self.changed = False
        self.version += 1
        self.leave_head()
        self.return_calls(messages)
        for message in messages:
            self.history.append(message)
            self.path.append(len(self.history))
            self.join(len(self.history), message)
        self.compact()

    def leave_head(self) -> None:
        self.branches[self.head] = self.path[:], [replace(entry) for entry in self.window]

    def all_pins(self) -> set[int]:
        return self.pins | {entry.seq for entry in self.window if entry.pinned}

    def keeps_its_window(self, head: int) -> bool:
        """Whether an earlier head gets the window that it had. Pins, hidden messages and summaries
        that have come since would change it."""
        path, window = self.branches[head]
        live = {entry.seq for entry in window if entry.kind == "live"}
        held = {seq for entry in window for seq in range(entry.seq, entry.to_seq + 1)}
        shared = max({0, *path} & {0, *self.path})
        known = [vars(entry) for entry in window]
        return (
            self.all_pins() & set(path) <= live
            and not held & self.hidden
            and not any(
                entry.kind == "summary" and entry.to_seq <= shared and vars(entry) not in known
                for entry in self.window
            )
        )

    def switch(self, head: int) -> None:
        """Return to an earlier head that `keeps_its_window`."""
        self.leave_head()
        path, window = self.branches[head] if head else ([], [])
        pins, shared = self.all_pins(), max({0, *path} & {0, *self.path})
        self.path, self.pins, self.open_seq = path[:], pins - set(path), 0
        self.window = [
            replace(entry, pinned=entry.kind == "live" and entry.seq in pins) for entry in window
        ]
        self.version += 1
        self.rewrites.append((self.version, shared + 1, self.last_seq))
        self.compact()
        self.changed = True

    def grow(self, message: Message) -> None:
        """Replace the newest message. It must have no results for calls of other messages."""
        self.changed = False
        self.version += 1
        seq = self.last_seq
        old = [entry for entry in self.window if entry.kind == "live" and entry.seq == seq]
        rest = [entry for entry in self.window if entry not in old]
        self.changed = self.window != rest + old
        # Calls that the message stopped from waiting wait again, also if a summary follows it.
        position = self.window.index(old[0]) if old else 0
        while position and rest[position - 1].kind == "marker":
            del rest[(position := position - 1)]
        self.kept = len(rest)
        self.window = rest
        is_pinned = message.pinned or any(entry.pinned for entry in old)
        self.history[-1] = replace(message, pinned=is_pinned)
        self.rewrites.append((self.version, seq, seq))
        self.join(seq, self.history[-1])
        self.compact()

    def configure(
        self,
        budget: int,
        trigger: Fraction | None,
        target: Fraction | None,
        limit: int | None,
        manual: bool,
    ) -> None:
        """Change the configuration. A ratio that is None stays."""
        self.changed = False
        before = self.settings()
        self.budget, self.limit, self.manual = budget, limit, manual
        self.given_trigger = self.given_trigger if trigger is None else trigger
        self.target = self.target if target is None else target
        if before == self.settings():
            return
        self.compact()
        self.version += self.changed

    def settings(self) -> tuple[object, ...]:
        return self.budget, self.given_trigger, self.target, self.limit, self.manual

    def pin(self, seq: int, pinned: bool) -> None:
        """Pin or unpin a message that is in the window."""
        self.changed = False
        here = [entry for entry in self.window if entry.kind == "live" and entry.seq == seq]
        if all(entry.pinned == pinned for entry in here):
            return
        for entry in here:
            entry.pinned = pinned
        self.version += 1
        self.rewrites.append((self.version, seq, seq))
        self.changed = True
        self.compact()

    def works(self, first: int, last: int) -> bool:
        """Whether a range can be replaced: it splits no unit and has no call that still waits for
        its result."""
        if not 1 <= first <= last <= self.head:
            return False
        units, open_calls = read(self.window)
        prefix = self.prefix()
        for unit in units:
            if unit[0] in prefix:
                continue
            inside = all(first <= entry.seq and entry.to_seq <= last for entry in unit)
            touched = any(entry.seq <= last and entry.to_seq >= first for entry in unit)
            waits = any(call.marker is None and call.entry in unit for call in open_calls)
            waits = waits or any(self.is_open(entry) for entry in unit)
            if touched and (not inside or waits):
                return False
        return True

    def replace(
        self, first: int, last: int, messages: list[Message], if_version: int | None
    ) -> None:
        """Replace a range by plain messages."""
        self.changed = False
        if not 1 <= first <= last <= self.last_seq:
            raise Refused("unprocessable")
        if if_version is not None and (
            if_version > self.version
            or any(
                at > if_version and low <= last and high >= first for at, low, high in self.rewrites
            )
        ):
            raise Refused("version_conflict")
        if not self.works(first, last):
            raise Refused("unprocessable")
        prefix = self.prefix()
        covered = [
            entry
            for entry in self.window
            if entry not in prefix
            and (entry.kind != "marker" and first <= entry.seq and entry.to_seq <= last)
        ]
        _, open_calls = read(self.window)
        covered += [
            call.marker for call in open_calls if call.marker is not None and call.entry in covered
        ]
        later = [entry for entry in self.window if entry.seq > first and entry.kind != "marker"]
        stand_in = [
            Entry(
                "summary",
                first,
                last,
                "user" if each.role == "system" else each.role,
                dict(enumerate(each.parts)),
                each.tokens,
            )
            for each in messages
        ]
        anchor = covered[:1] or later[:1]
        if covered:
            anchor = [min(covered, key=self.window.index)]
        position = self.window.index(anchor[0]) if anchor else len(self.window)
        new = [*self.window[:position], *stand_in, *self.window[position:]]
        self.rewrite([entry for entry in new if entry not in covered], first, last, not messages)

    def replace_all(
        self,
        through: int | None,
        messages: list[Message],
        if_version: int | None,
        replace_system: bool,
    ) -> None:
        """Replace all messages, or those up to `through`, by plain messages."""
        self.changed = False
        if if_version is not None and if_version != self.version:
            raise Refused("version_conflict")
        last = self.head if through is None else through
        if not 0 <= last <= self.head:
            raise Refused("unprocessable")
        units, open_calls = read(self.window)
        prefix = self.prefix()
        waiting = [call.entry for call in open_calls if call.marker is None]
        waiting += [entry for entry in self.window if self.is_open(entry)]
        body = [unit for unit in units if unit[0] not in prefix]
        for unit in body:
            if any(entry.seq <= last for entry in unit) and any(
                entry.to_seq > last for entry in unit
            ):
                raise Refused("unprocessable")
        gone = [
            entry
            for unit in body
            if all(entry.to_seq <= last for entry in unit)
            and not any(entry in waiting for entry in unit)
            for entry in unit
        ]
        stand_in = [
            Entry(
                "summary", min(1, last), last, each.role, dict(enumerate(each.parts)), each.tokens
            )
            for each in messages
        ]
        if not replace_system:
            # A system message that stays is not repeated.
            present = [
                entry.content
                for entry in self.window
                if entry.role == "system" and self.in_prefix(entry)
            ]
            stand_in = [
                entry
                for entry in stand_in
                if entry.role != "system" or entry.content not in present
            ]
            for entry in stand_in:
                entry.role = "user" if entry.role == "system" else entry.role
        for position, entry in enumerate(stand_in):
            entry.origin = self.version, position
        systems = [entry for entry in stand_in if entry.role == "system"]
        rest = [entry for entry in stand_in if entry.role != "system"]
        old: list[Entry] = []
        if systems:
            alone = [unit[0] for unit in units if len(unit) == 1]
            old = [
                entry
                for entry in alone
                if entry.role == "system"
                and self.in_prefix(entry)
                and not entry.pinned
                and entry.seq <= last
            ]
        later = [entry for entry in self.window if entry.seq > last and entry.kind != "marker"]
        prefix_position = self.window.index(old[0]) if old else 0
        anchor = min(gone, key=self.window.index) if gone else (later[0] if later else None)
        body_position = max(
            prefix_position, self.window.index(anchor) if anchor is not None else len(self.window)
        )
        new = [
            *self.window[:prefix_position],
            *systems,
            *self.window[prefix_position:body_position],
            *rest,
            *self.window[body_position:],
        ]
        new = [entry for entry in new if entry not in gone and entry not in old]
        self.rewrite(new, 1, last, not messages)

    def rewrite(self, new: list[Entry], first: int, last: int, hides: bool) -> None:
        was_alone = all(entry.role == "system" for entry in self.window)
        is_alone = all(entry.role == "system" for entry in new)
        if not new or (is_alone and not was_alone):
            raise Refused("unprocessable")
        if sum(entry.tokens for entry in new) > self.budget:
            raise Refused("unprocessable")
        if hides:
            staying = {entry.seq for entry in new if entry.kind == "live"}
            self.hidden |= {seq for seq in self.path if first <= seq <= last} - staying
        self.window = new
        self.version += 1
        self.rewrites.append((self.version, first, last))
        self.changed = True
