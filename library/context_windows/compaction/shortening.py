"""Makes the messages of a window smaller, by truncating long parts and removing media.

A truncation, or *cut*, removes the middle of a part, and a greater *depth* removes more. The token
count at each depth is stored in the part's `PartInfo`, so no tokenizer is needed here.
`messages.cuts` defines the truncated text. Media is removed by the option `clear_media`, and when a
window exceeds its size limit in bytes.
"""

from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from heapq import heapify, heappop, heappush
from typing import NamedTuple

from context_windows.compaction.user_requests import typed_texts
from context_windows.messages.cuts import WHOLE_TOKENS_MAX
from context_windows.messages.media import GENERATED_IMAGE
from context_windows.messages.parts import (
    CALL,
    CALL_AND_RESULT,
    REASONING,
    RESULT,
    STEP_START,
    TEXT,
    UNSEEN,
    PartInfo,
)
from context_windows.window.items import Item, MessageItem, as_message, edited
from context_windows.window.units import Analysis

LEFT_OUT = -1
"""The value in `Shortening.depths` that means that a message part is removed completely instead of
being truncated."""


class Shortening(NamedTuple):
    """A set of truncations that were chosen, but not yet applied."""

    depths: Mapping[int, Mapping[int, int]]
    """How much to truncate each affected part, as `depths[item position][part position]`. Level 1
    removes the least, and `LEFT_OUT` removes the whole part."""
    tokens: int
    """The total tokens of all items that were passed to `shorten`, after the truncations."""

    def applied(self, items: Sequence[Item]) -> list[Item]:
        """Return a copy of the items with the truncations applied."""
        new = list(items)
        for position, depths in self.depths.items():
            skipped = [part for part, depth in depths.items() if depth == LEFT_OUT]
            new[position] = edited(
                as_message(items[position]), skipped=skipped, cuts=depths.items()
            )
        return new


def shorten(
    items: Sequence[Item],
    positions: Iterable[int],
    tokens_max: int,
    whole_calls: Container[str] = (),
) -> Shortening:
    """Choose truncations that shrink the items at `positions` to `tokens_max`, or as near as
    possible.

    The largest parts are truncated first, so small parts stay intact. The tool calls with ids in
    `whole_calls`, and their results, are not changed.
    """
    # If even the deepest truncation would leave more than half of `tokens_max`, a message that
    # contains several agent steps first loses its oldest steps.
    given = {position: items[position] for position in positions}
    tokens = sum([item.tokens for item in given.values()])
    chosen: dict[int, dict[int, int]] = {}
    messages = {position: item for position, item in given.items() if type(item) is MessageItem}
    gains = {
        (position, part): _gain(item, part)
        for position, item in messages.items()
        for part, info in item.active_parts()
        if info.call_id not in whole_calls
    }
    tokens_min = tokens - sum(gains.values())
    for position, step in _earlier_steps(messages):
        if tokens <= tokens_max or tokens_min <= tokens_max // 2:
            break
        for part in step:
            if (position, part) in gains:
                tokens -= messages[position].part_tokens(part)
                tokens_min -= messages[position].part_tokens(part) - gains.pop((position, part))
                chosen.setdefault(position, {})[part] = LEFT_OUT
    tokens -= _cut_largest_first(messages, gains, tokens - tokens_max, chosen)
    return Shortening(chosen, tokens)


class Steps(NamedTuple):
    """The agent steps of one message, which the AI SDK separates by `step-start` parts."""

    position: int
    """The position of the message in the window."""
    earlier: Sequence[Sequence[int]]
    """The positions of the parts of each step that may be dropped, oldest first. The last step is
    never among them."""

    def other_tokens(self, items: Sequence[Item]) -> int:
        """Return the tokens that the message has without its `earlier` steps."""
        item = as_message(items[self.position])
        return item.tokens - sum([item.part_tokens(part) for step in self.earlier for part in step])

    def cut_last(
        self, items: Sequence[Item], tokens_max: int, whole_calls: Container[str]
    ) -> Shortening:
        """Choose truncations that shrink the parts outside the `earlier` steps to `tokens_max`."""
        item, chosen = as_message(items[self.position]), dict[int, dict[int, int]]()
        spared = {part for step in self.earlier for part in step}
        gains = {
            (self.position, part): _gain(item, part)
            for part, info in item.active_parts()
            if part not in spared and info.call_id not in whole_calls
        }
        excess_tokens = self.other_tokens(items) - tokens_max
        saved = _cut_largest_first({self.position: item}, gains, excess_tokens, chosen)
        return Shortening(chosen, item.tokens - saved)

    def drop_oldest(self, items: Sequence[Item], tokens_max: int) -> Shortening:
        """Choose the oldest steps to drop, so that the message has at most `tokens_max`."""
        item = as_message(items[self.position])
        tokens, dropped = item.tokens, dict[int, int]()
        for step in self.earlier:
            if tokens <= tokens_max:
                break
            tokens -= sum(map(item.part_tokens, step))
            dropped |= dict.fromkeys(step, LEFT_OUT)
        return Shortening({self.position: dropped} if dropped else {}, tokens)


def find_steps(
    items: Sequence[Item], positions: Sequence[int], whole_calls: Container[str]
) -> Steps | None:
    """Return the steps of the last item at `positions`, or None if it has no step to drop. A step
    stays if it has a tool call whose id is in `whole_calls`, or a reply that the user wrote."""
    item = items[positions[-1]]
    if type(item) is not MessageItem or not item.has_links():
        return None
    if not any(info.type == STEP_START for info in item.parts):
        return None  # Its calls may be parallel, so the model may not have read their results.
    ids = Counter(info.call_id for at in positions for _, info in items[at].active_parts())
    kept = {part for part, info in enumerate(item.parts) if info.call_id in whole_calls}
    typed = typed_texts([item], reads_authors=False)
    kept.update(each.part for each in typed if each.is_certain)
    earlier = [step for step in _steps_before_last(item, ids) if step and kept.isdisjoint(step)]
    return Steps(positions[-1], earlier) if earlier else None


def with_earlier_edits(
    item: MessageItem, former: MessageItem, former_parts: Sequence[PartInfo]
) -> MessageItem:
    """Return the next revision of a growing message with agent steps, with the edits that
    compactions made to its `former` revision. `former_parts` are that revision's stored parts.

    Otherwise each new step would bring the dropped steps back and cause another compaction, which
    invalidates the provider's prompt cache. A part that has changed is complete again.
    """
    kinds = {info.kind for info in former_parts}
    if CALL_AND_RESULT not in kinds or not kinds.isdisjoint((CALL, RESULT)):
        return item
    unchanged = {
        part
        for part, (old, new) in enumerate(zip(former_parts, item.parts, strict=False))
        if _identity(old) == _identity(new)
    }
    if not unchanged.issuperset(former.skipped):
        return item  # Only whole steps may be missing.
    cuts = [(part, depth) for part, depth in former.cuts if part in unchanged]
    new_item = edited(item, skipped=former.skipped, cuts=cuts)
    return item if new_item.is_blank() else new_item


def _identity(info: PartInfo) -> tuple[object, ...]:
    return info.type, info.call_id, info.ended, info.tokens


def _cut_largest_first(
    items: Mapping[int, MessageItem],
    gains: Mapping[tuple[int, int], int],
    excess_tokens: int,
    chosen: dict[int, dict[int, int]],
) -> int:
    """Repeatedly truncate the largest message part a little more, until `excess_tokens` are saved
    or no part can shrink. Returns the tokens saved.

    `gains` maps each candidate, as (item position, part position), to the most tokens that it can
    save. The chosen truncation levels are written to `chosen`.
    """
    saved = 0
    # Token counts are negated, because the heap returns its smallest entry.
    largest = [
        (-items[at].part_tokens(part), at, part, dict(items[at].cuts).get(part, 0))
        for (at, part), gain in gains.items()
        if gain
    ]
    heapify(largest)
    while largest and saved < excess_tokens:
        negative, position, part, depth = heappop(largest)
        deeper = enumerate(items[position].parts[part].cut_tokens[depth:], depth + 1)
        depth, cost = next((each for each in deeper if each[1] < -negative), (0, 0))
        if depth:
            saved += -negative - cost
            chosen.setdefault(position, {})[part] = depth
            heappush(largest, (-cost, position, part, depth))
    return saved


def _gain(item: MessageItem, part: int) -> int:
    """Return the tokens that truncating a part as far as possible would save."""
    costs = item.parts[part].cut_tokens
    if not costs or part in item.cleared or part in item.stripped:
        return 0
    return max(0, item.part_tokens(part) - min(costs))


def _earlier_steps(items: Mapping[int, Item]) -> Iterator[tuple[int, list[int]]]:
    """Yield the older steps that can be dropped from messages which contain a whole series of tool
    calls and results, as the AI SDK's messages do.

    Each step is one response of the model, given as (item position, part positions). The last step
    of a message is never yielded.
    """
    ids = Counter(info.call_id for item in items.values() for _, info in item.active_parts())
    for position, item in items.items():
        calls = [info for _, info in item.active_parts() if info.kind == CALL_AND_RESULT]
        # If the calls are small, truncating their outputs is enough.
        if sum([info.tokens - info.output_tokens for info in calls]) > WHOLE_TOKENS_MAX:
            yield from ((position, step) for step in _steps_before_last(item, ids))


def _steps_before_last(item: Item, id_counts: Counter[str]) -> Iterator[list[int]]:
    """Yield the positions of the removable parts of each step except the last. `id_counts` is the
    number of parts with each call id."""
    parts = list(item.active_parts())
    starts = _step_starts(parts, [at for at, info in parts if info.kind == CALL_AND_RESULT])
    step: list[int] = []
    for part, info in parts:
        if part in starts:
            yield step
            step = []
        if _is_self_contained(info, id_counts):
            step.append(part)


def _step_starts(parts: Sequence[tuple[int, PartInfo]], calls: Iterable[int]) -> set[int]:
    """Return the part positions at which a new response of the model begins, within a message that
    contains several. `calls` are the positions of the message's tool calls."""
    # A step begins at a `step-start` part, or after each call if the message has no such part.
    # Trailing parts that a model does not read begin no step.
    starts = {at for at, info in parts if info.type == STEP_START} or {at + 1 for at in calls}
    last_visible = max([at for at, info in parts if not info.is_unseen()], default=0)
    return {start for start in starts if start <= last_visible}


def _is_self_contained(part: PartInfo, id_counts: Counter[str]) -> bool:
    """Whether the part can be dropped without separating a tool call from its result (W2).
    `id_counts` is the number of parts with each call id."""
    if part.kind == CALL_AND_RESULT:
        return part.ended and id_counts[part.call_id] == 1
    return part.kind in (TEXT, REASONING, UNSEEN)


PartPosition = tuple[int, int]
"""The location of a part: the item's position in the window, and the part's position in the
item."""


def find_media(items: Sequence[Item]) -> list[PartPosition]:
    """Return (item position, part position) for each part whose images or other media may be
    removed to save space, oldest first."""
    return [
        (position, part)
        for position, item in enumerate(items)
        if type(item) is MessageItem
        for part, info in item.active_parts()
        if info.bare_tokens and info.kind != TEXT
        if not (info.fixed or part in item.stripped or part in item.cleared)
    ]


def stripped(
    items: Sequence[Item], analysis: Analysis, chosen: Iterable[PartPosition]
) -> list[Item]:
    """Return the items with the media in the `chosen` parts replaced by a short text such as `[old
    image cleared]`. For an image that the model generated, the reasoning that led to it is removed
    too."""
    parts: dict[int, list[int]] = defaultdict(list)
    thoughts: dict[int, list[int]] = {}
    for position, part in chosen:
        parts[position].append(part)
        if items[position].parts[part].type == GENERATED_IMAGE:
            # OpenAI rejects reasoning without the output that it led to.
            for before in analysis.unit_of[position].positions:
                if before < position and type(items[before]) is MessageItem:
                    infos = items[before].active_parts()
                    thoughts[before] = [at for at, info in infos if info.kind == REASONING]
    new = []
    for position, item in enumerate(items):
        if position in parts or position in thoughts:
            skipped = thoughts.get(position, ())
            item = edited(as_message(item), stripped=parts[position], skipped=skipped)
            if item.is_blank():
                continue
        new.append(item)
    return new


def without_oldest_files(
    items: Sequence[Item], analysis: Analysis, excess: int
) -> list[Item] | None:
    """Return the items with their oldest files replaced by a short text, until `excess` bytes are
    saved or no removable file remains. Returns None if no file can be removed."""
    chosen: list[PartPosition] = []
    for position, part in find_media(items):
        item = items[position]
        is_new = not chosen or chosen[-1][0] != position
        if is_new and excess <= 0:
            break
        if item.file_weight and not analysis.unit_of[position].floor:
            chosen.append((position, part))
            excess -= item.file_weight if is_new else 0
    return stripped(items, analysis, chosen) if chosen else None
