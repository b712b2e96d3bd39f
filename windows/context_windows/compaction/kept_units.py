"""Adds to the floor what an agent needs: its present task, and results such as a loaded skill.

No rule can tell a new task from "Go on.", so all of the newest requests stay, each with its answer.
docs/design/windows.md ("The present task stays") has the reasons. Shares are those of the room, and
of the window's limits on items and bytes.
"""

from collections import Counter
from collections.abc import Container, Sequence
from dataclasses import dataclass

from context_windows.compaction.shortening import shorten
from context_windows.window.items import SYSTEM_ROLES, Item, MessageItem, window_bytes
from context_windows.window.synthetic_items import SummaryItem
from context_windows.window.units import Analysis, Unit

REQUESTS_SHARE = 1 / 8
REQUESTS_MAX = 16
"""A request stays until newer ones and their answers fill this share, or reach this number."""

NEWEST_COUNT = 4
OLDER_SHARE, NEWEST_SHARE, LAST_RESORT_SHARE = 0.2, 0.3, 0.4
"""Limits for all that is kept of the task, after the deepest cuts: with an older request, with one
of the `NEWEST_COUNT`, and with a short one or one of those that has lost its last step."""

TURN_SHARE = REQUESTS_SHARE / NEWEST_COUNT
"""A request with its answer is short up to this share. A longer one, such as a pasted log, fills no
more of `REQUESTS_SHARE`, because the task may stand before it."""

TOOLS_SHARE = 1 / 2
"""The calls of `exclude_tools` stay up to this share."""

OPENING_MAX = 4
"""Maximum number of user messages in a row that are the task in a window without tool calls."""


@dataclass(slots=True)
class _Turn:
    request: Unit
    is_interruption: bool
    """Whether the model was at work when the request came."""
    last: Unit | None = None
    """The model's last unit before the next request, or before a gap where one may have been."""
    answer: Unit | None = None
    """The next unit with which the model ended its work. It may be in a later turn."""


@dataclass(slots=True)
class KeptUnits:
    """Extends the floor of `analysis`. `room` is in tokens, and above 0."""

    items: Sequence[Item]
    analysis: Analysis
    room: int
    items_max: int
    bytes_max: int
    _task_share: float = 0.0

    def keep_results(self, tools: Container[str]) -> None:
        """Keep the calls of these tools with their results, the newest of each tool first."""
        counts: Counter[str] = Counter()
        found = []
        for unit in reversed(self.analysis.units):
            parts = [info for at in unit.positions for _, info in self.items[at].active_parts()]
            if names := {info.call_id: info.name for info in parts if info.name in tools}:
                found.append((min([counts[name] for name in names.values()]), unit, names))
                counts.update(names.values())
        left = TOOLS_SHARE
        for _, unit, names in sorted(found, key=lambda each: each[0]):
            if (share := self._least_share(unit, names)) <= left:
                left -= share
                self.analysis.keep(unit)
                self.analysis.whole_calls.update(names)

    def keep_task(self) -> None:
        """Keep the newest requests with their answers."""
        turns = self._turns()
        if turns and not any(item.has_links() for item in self.items):
            turns = self._keep_opening(turns)
        self._keep_newest(turns)
        # Interruptions, such as screenshots that come as user messages, must not displace the task.
        self._keep_newest([turn for turn in turns if not turn.is_interruption])

    def _turns(self) -> list[_Turn]:
        turns: list[_Turn] = []
        unanswered = 0  # the first turn without an answer
        newest: Unit | None = None  # the model's newest unit in the turn
        is_working, end_seq = False, 0
        for unit in self.analysis.units:
            item = self._item(unit)
            if type(item) not in (MessageItem, SummaryItem):
                continue
            if item.role == "user":
                if newest and not is_working:
                    for turn in turns[unanswered:]:
                        turn.answer = newest
                    unanswered = len(turns)
                turns.append(_Turn(unit, is_working))
                newest = None
            elif turns and item.role not in SYSTEM_ROLES:
                if newest is None or (newest is turns[-1].last and item.seq <= end_seq + 1):
                    turns[-1].last = unit
                newest, is_working = unit, not self.items[unit.positions[-1]].is_answer()
            end_seq = max([end_seq, *[self.items[at].to_seq for at in unit.positions]])
        for turn in () if is_working else turns[unanswered:]:
            turn.answer = newest
        return turns

    def _keep_opening(self, turns: list[_Turn]) -> list[_Turn]:
        """Without tool calls, user messages may be the outputs of commands, so the first ones are
        the task. Returns the turns that look like a conversation: short, and without a command."""
        talk = [turn for turn in turns if not turn.last or b"```" not in self._item(turn.last).body]
        for seq, turn in enumerate(turns[:OPENING_MAX], self._item(turns[0].request).seq):
            # By seq, because eviction makes neighbours of user messages that were none.
            if self._item(turn.request).seq == seq:
                self.analysis.keep(turn.request)
                if turn.last and turn in talk:
                    self._keep([turn.last], NEWEST_SHARE)
        return [turn for turn in talk if turn.request.tokens <= REQUESTS_SHARE * self.room]

    def _keep_newest(self, turns: list[_Turn]) -> None:
        texts: set[bytes] = set()
        repeated: set[bytes] = set()  # since the last text that was new
        outcome: list[Unit] = []  # the newest answer to follow-ups that were too long to stay
        filled = 0.0
        for turn in reversed(turns):
            if filled > REQUESTS_SHARE or len(texts) > REQUESTS_MAX:
                break
            # Of a row of "Go on." only the last one stays: its answer says how the task ended.
            if (text := self._item(turn.request).parts_json()) in repeated:
                continue
            repeated = {*repeated, text} if text in texts else set()
            texts.add(text)
            if turn.request is self.analysis.last_user:
                self.analysis.keep(turn.request)
                continue
            is_long_copy = repeated and turn.request.tokens > TURN_SHARE * self.room
            share = None if is_long_copy else self._keep_turn(turn, len(texts) <= NEWEST_COUNT)
            if share is not None:
                filled += min(share, TURN_SHARE)
                self._keep(outcome, LAST_RESORT_SHARE)
                outcome = []
            elif turn.answer and not outcome:
                outcome = [turn.answer]

    def _keep_turn(self, turn: _Turn, is_new: bool) -> float | None:
        """Keep a request with its answer. Returns their share; None if they do not fit."""
        units = [turn.request, turn.answer] if turn.answer else [turn.request]
        # The last step shows how far the model came before it was interrupted.
        step = [turn.last] if turn.last and turn.last is not turn.answer else []
        share = turn.request.tokens / self.room + sum(map(self._least_share, units[1:]))
        share_max = NEWEST_SHARE if is_new else OLDER_SHARE
        if share + sum(map(self._least_share, step)) <= TURN_SHARE:
            share_max = LAST_RESORT_SHARE
        is_kept = self._keep([*units, *step], share_max) or (
            is_new and self._keep(units, LAST_RESORT_SHARE)
        )
        return share if is_kept else None

    def _keep(self, units: list[Unit], share_max: float) -> bool:
        """Keep all of these units, or none if the task would then be above `share_max`."""
        share = self._task_share + sum(
            [self._least_share(each) for each in units if not each.floor]
        )
        if share > share_max:
            return False
        self._task_share = share
        for unit in units:
            self.analysis.keep(unit)
        return True

    def _item(self, unit: Unit) -> Item:
        return self.items[unit.positions[0]]

    def _least_share(self, unit: Unit, whole_calls: Container[str] = ()) -> float:
        """The share of the window that a unit takes after the deepest cuts."""
        tokens = shorten(self.items, unit.positions, 0, whole_calls).tokens
        size = window_bytes([self.items[position] for position in unit.positions])
        return max(tokens / self.room, len(unit.positions) / self.items_max, size / self.bytes_max)
