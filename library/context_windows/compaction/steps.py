"""Decides the order in which the strategy `auto` evicts an agent's old tool calls and outputs.

One action of the model with its output is called a *step*. A step is evicted whole rather than
truncated, because the model needs a file's exact lines to edit it. Steps that read or write a file
are kept longer than searches and commands, because they supply nearly all the text that later file
edits need (docs/design/windows.md).
"""

import re
from collections.abc import Iterable, Sequence

from context_windows.compaction.user_requests import Turn, find_turns
from context_windows.window.items import Item
from context_windows.window.units import Analysis, Unit

Group = list[Unit]
"""A batch of messages that are evicted together, such as a tool call and its output."""

NEWEST_SHARE = 0.07
"""The fraction of the evictable tokens whose tool calls count as recent. Recent calls are evicted
last. Among older calls, those that read or write no file are evicted first."""

_WITH_FILE = re.compile(
    rb'"(?:file_?[pP]ath|path|file)":"[^"]{0,300}\.\w{1,10}"|\b(?:sed -n|cat|nl) |Begin Patch'
)
"""Matches, in the JSON of a tool call, an argument that names a file or a command that shows or
changes a file."""
SEARCHED_BYTES_MAX = 16_384


def step_order(
    items: Sequence[Item], analysis: Analysis, by_turn: Iterable[Group], thinned_turns: int
) -> list[Group]:
    """Return the evictable messages in batches, in the order in which the strategy `auto` evicts
    them. A user's request is evicted together with the model's last response to it.

    `by_turn` is the default eviction order. It supplies the summaries, which belong to no turn. All
    but the newest `thinned_turns` turns leave first, in their order.
    """
    *earlier, last = map(_groups_of, find_turns(items, analysis))
    groups = [group for turn in earlier for group in turn]
    in_turns = {unit for group in (*groups, *last) for unit in group}
    others = [[unit for unit in group if unit not in in_turns] for group in by_turn]
    replaced_turns = [group for group in others if len(group) > 1]
    summaries = [group for group in others if len(group) == 1]
    by_age = [*replaced_turns, *groups, *summaries, *last]
    old = sum(map(len, [*earlier, last][:-thinned_turns]))
    return [*by_age[:old], *_files_last(items, by_age[old:])]


def is_step(items: Sequence[Item], group: Group) -> bool:
    """Whether this batch of messages is an action of the agent, which ends with a tool call, a tool
    result or a command's output. Such a batch is evicted whole rather than truncated."""
    last = items[group[-1].positions[-1]]
    return last.has_links() or (len(group) > 1 and last.role == "user")


def _groups_of(turn: Turn) -> list[Group]:
    request = [] if turn.request is None else [turn.request]
    groups = [*turn.steps[:-1], [*request, *(turn.steps[-1] if turn.steps else ())]]
    return [
        evictable for group in groups if (evictable := [unit for unit in group if not unit.floor])
    ]


def _files_last(items: Sequence[Item], groups: list[Group]) -> list[Group]:
    """Reorder the batches of messages so that old tool calls which read or write no file are
    evicted first. The order is unchanged if no old call involves a file."""
    sizes = [sum([unit.tokens for unit in group]) for group in groups]
    count, free_tokens = len(groups), int(NEWEST_SHARE * sum(sizes))
    while count and (free_tokens := free_tokens - sizes[count - 1]) >= 0:
        count -= 1
    with_file = [_has_file(items, group) for group in groups[:count]]
    if not any(with_file):
        return groups
    stays = [
        has_file or not is_step(items, group) or items[group[0].positions[0]].is_question()
        for has_file, group in zip(with_file, groups, strict=False)
    ]
    return [*(groups[at] for at in sorted(range(count), key=stays.__getitem__)), *groups[count:]]


def _has_file(items: Sequence[Item], group: Group) -> bool:
    group_items = (items[position] for unit in group for position in unit.positions)
    calls = (item for item in group_items if item.role == "assistant" and not item.is_plain)
    return any(_WITH_FILE.search(item.parts_json(), 0, SEARCHED_BYTES_MAX) for item in calls)
