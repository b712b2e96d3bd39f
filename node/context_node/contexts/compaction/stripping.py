"""Takes media out of the items of a window, for `clear_media` and for the limit of its bytes."""

from collections import defaultdict
from collections.abc import Iterable, Sequence

from context_node.contexts.window.items import LIVE, Item, edited
from context_node.contexts.window.units import Analysis
from context_node.messages.media import GENERATED_IMAGE
from context_node.messages.parts import REASONING

PartPosition = tuple[int, int]
"""The position of an item, and that of one of its parts."""


def find_media(items: Sequence[Item]) -> list[PartPosition]:
    """The parts whose media can be replaced by a note, oldest first."""
    return [
        (position, part)
        for position, item in enumerate(items)
        if item.kind == LIVE
        for part, info in item.active_parts()
        if info.bare_tokens and not (info.fixed or part in item.stripped or part in item.cleared)
    ]


def stripped(
    items: Sequence[Item], analysis: Analysis, chosen: Iterable[PartPosition]
) -> list[Item]:
    """The items without the media of these parts."""
    parts: dict[int, list[int]] = defaultdict(list)
    thoughts: dict[int, list[int]] = {}
    for position, part in chosen:
        parts[position].append(part)
        if items[position].parts[part].type == GENERATED_IMAGE:
            # OpenAI refuses reasoning without the item that it led to.
            for before in analysis.unit_of[position].positions:
                if before < position and items[before].kind == LIVE:
                    infos = items[before].active_parts()
                    thoughts[before] = [at for at, info in infos if info.kind == REASONING]
    new = []
    for position, item in enumerate(items):
        if position in parts or position in thoughts:
            item = edited(item, stripped=parts[position], skipped=thoughts.get(position, ()))
            if item.is_blank():
                continue
        new.append(item)
    return new


def without_oldest_files(
    items: Sequence[Item], analysis: Analysis, excess: int
) -> list[Item] | None:
    """The items without so many of their oldest files that their size falls by `excess`, or as near
    as possible. None if no file can leave."""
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
