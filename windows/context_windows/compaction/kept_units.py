"""Protects from eviction what a model cannot read again: its current task, its plan and loaded
skills.

No rule can tell a new task from "Go on." in every language. So the user's newest request is kept,
and so is each earlier request that is longer than all later requests together. Short requests need
no protection, because `list_builder` quotes them. docs/design/windows.md gives the reasons.

A *share* of the window is the largest of three fractions: of the tokens that are available for
messages, of the maximum number of items, and of the maximum size in bytes.
"""

import re
from collections import Counter
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass

from context_windows.compaction.shortening import shorten
from context_windows.compaction.user_requests import OPENING_MAX, Turn, find_opening
from context_windows.window.items import Item, window_bytes
from context_windows.window.units import Analysis, Unit, find_provider_summary

TASK_SHARE = 0.4
"""Maximum fraction of the window for the messages that are exempt from eviction because they
describe the current task: user requests, their answers, and plans. Each message is measured at its
shortest truncated size."""
PLANS_SHARE = 0.15
"""Maximum fraction of the window for the plans and to-do lists that are exempt from eviction. It is
part of `TASK_SHARE`, not in addition to it."""
TOOLS_SHARE = 0.5
"""Maximum fraction of the window for the tool calls and results that are exempt from eviction
because their tool is listed in the option `exclude_tools`."""

SHORT_REQUEST_CHARS = 200
"""The length in characters up to which an earlier user request may always be evicted. Such a
request is short enough to be copied into the window's list of past user messages."""

_COMMAND = re.compile(rb"```|Action:|</\w")
"""Matches a command in the answer of an agent that writes its commands as text, not as tool
calls."""

_PLAN_TOOL = re.compile(
    r"todo_?write|(?:write|update|set|manage)_?(?:todo|plan)|exit_?plan|task_?(?:list|tracker)"
    r"|^(?:todo_?list|todos?|plan|planning)$",
    re.ASCII | re.IGNORECASE,
)
"""Matches the names of tools that write or show a whole plan or to-do list. Only the newest call of
such a tool matters."""
_ITEM_TOOL = re.compile(r"task_?create|(?:add|create)_?todo", re.ASCII | re.IGNORECASE)
"""Matches the names of tools that add one item to a plan or to-do list."""


@dataclass(slots=True)
class KeptUnits:
    """Exempts important messages from eviction, such as the user's task and the agent's plan, by
    marking them in `analysis`. `room` is the number of tokens available for messages, and must be
    positive."""

    items: Sequence[Item]
    analysis: Analysis
    room: int
    items_max: int
    bytes_max: int
    _task_share: float = 0.0

    def keep_results(self, tools: Container[str]) -> None:
        """Protect the calls and results of these tools from eviction and truncation, up to
        `TOOLS_SHARE` of the window. The newest call of each tool has priority."""
        counts: Counter[str] = Counter()
        found = []
        for unit, calls in self._calls():
            if names := {call_id: name for call_id, name in calls.items() if name in tools}:
                found.append((min([counts[name] for name in names.values()]), unit, names))
                counts.update(names.values())
        free_share = TOOLS_SHARE
        for _, unit, names in sorted(found, key=lambda each: each[0]):
            if (share := self._least_share(unit, names)) <= free_share:
                free_share -= share
                self.analysis.keep(unit)
                self.analysis.whole_calls.update(names)

    def keep_opening(self) -> None:
        """Exempt the conversation's first messages from eviction if an app uses them for background
        material, such as project rules or file contents."""
        if opening := find_opening(self.items):
            units = [self.analysis.unit_of[self.items.index(item)] for item in opening]
            self._keep([*dict.fromkeys(units)], TASK_SHARE)

    def keep_first_answers(self, turns: Sequence[Turn]) -> None:
        """Exempt from eviction the model's answer to each earlier user request that is itself
        exempt. Without its answer, an old request would look like a part of the next request."""
        for turn in turns[:-1]:
            if turn.steps and turn.request in self.analysis.first:
                self._keep(turn.steps[-1][:1], TASK_SHARE)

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

    def keep_plans(self) -> None:
        """Exempt the agent's current plan from eviction: the newest call of each planning or to-do
        tool, and then, as far as they fit, the newest calls that add single to-do items."""
        share_max = min(TASK_SHARE, self._task_share + PLANS_SHARE)
        seen: set[str] = set()
        plans, single_items = [], []
        for unit, calls in self._calls():
            for call_id, name in calls.items():
                if name not in seen and _PLAN_TOOL.search(name):
                    seen.add(name)
                    plans.append((unit, call_id))
                elif _ITEM_TOOL.search(name):
                    single_items.append((unit, call_id))
        for unit, call_id in (*plans, *single_items):
            # The newest step is never evicted anyway, and must stay truncatable if it is too large.
            fits = not unit.floor or self._least_share(unit, [call_id]) <= PLANS_SHARE
            if fits and self._keep([unit], share_max, [call_id]):
                self.analysis.whole_calls.add(call_id)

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

    def _calls(self) -> Iterator[tuple[Unit, dict[str, str]]]:
        """Yield each group of messages that contains tool calls, newest first, together with a dict
        from call id to tool name."""
        for unit in reversed(self.analysis.units):
            linked = [item for at in unit.positions if not (item := self.items[at]).is_plain]
            parts = [info for item in linked for _, info in item.active_parts()]
            if calls := {info.call_id: info.name for info in parts if info.name}:
                yield unit, calls

    def _keep(self, units: list[Unit], share_max: float, whole_calls: Container[str] = ()) -> bool:
        """Exempt these groups of messages from eviction, and return True. Does nothing and returns
        False if the messages kept for the task would then exceed the fraction `share_max` of the
        window."""
        new = [self._least_share(each, whole_calls) for each in units if not each.floor]
        if new and self._task_share + sum(new) > share_max:
            return False
        self._task_share += sum(new)
        for unit in units:
            self.analysis.keep(unit)
        return True

    def _least_share(self, unit: Unit, whole_calls: Container[str] = ()) -> float:
        """Return the fraction of the window that a group of messages takes when it is truncated as
        far as possible. The results of the tool calls with ids in `whole_calls` are measured in
        full."""
        tokens = shorten(self.items, unit.positions, 0, whole_calls).tokens
        size = window_bytes([self.items[position] for position in unit.positions])
        return max(tokens / self.room, len(unit.positions) / self.items_max, size / self.bytes_max)
