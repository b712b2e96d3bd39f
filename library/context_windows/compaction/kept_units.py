"""Protects from eviction what a model cannot read again, such as its plan and loaded skills.

`kept_conversation` builds on this, and adds the requests and answers that the strategy `auto`
keeps.

A *share* of the window is the largest of three fractions: of the tokens that are available for
messages, of the maximum number of items, and of the maximum size in bytes.
"""

from collections import Counter
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass

from context_windows.compaction.shortening import shorten
from context_windows.compaction.user_requests import Turn, find_opening
from context_windows.messages.app_marks import ITEM_TOOL, PLAN_TOOL
from context_windows.window.items import Item, window_bytes
from context_windows.window.units import Analysis, Unit

TASK_SHARE = 0.4
"""Maximum fraction of the window for the messages that are exempt from eviction because they
describe the current task: user requests, their answers, and plans. Each message is measured at its
shortest truncated size."""
PLANS_SHARE = 0.2
"""Maximum fraction of the window for the plans and to-do lists that are exempt from eviction. It is
part of `TASK_SHARE`, not in addition to it."""
TOOLS_SHARE = 0.5
"""Maximum fraction of the window for the tool calls and results that are exempt from eviction
because their tool is listed in the option `exclude_tools`."""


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

    def keep_results(self, tools: frozenset[str]) -> None:
        """Protect the calls and results of these tools from eviction and truncation, up to
        `TOOLS_SHARE` of the window. The newest call of each tool has priority."""
        counts: Counter[str] = Counter()
        found = []
        for unit, calls in self._calls() if tools else ():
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

    def keep_plans(self) -> None:
        """Exempt the agent's current plan from eviction: the newest call of each planning or to-do
        tool, and then, as far as they fit, the newest calls that add single to-do items."""
        share_max = min(TASK_SHARE, self._task_share + PLANS_SHARE)
        seen: set[str] = set()
        plans, single_items = [], []
        for unit, calls in self._calls():
            for call_id, name in calls.items():
                if name not in seen and PLAN_TOOL.search(name):
                    seen.add(name)
                    plans.append((unit, call_id))
                elif ITEM_TOOL.search(name):
                    single_items.append((unit, call_id))
        for unit, call_id in (*plans, *single_items):
            # The newest step is never evicted anyway, and must stay truncatable if it is too large.
            fits = not unit.floor or self._least_share(unit, [call_id]) <= PLANS_SHARE
            if fits and self._keep([unit], share_max, [call_id]):
                self.analysis.whole_calls.add(call_id)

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
