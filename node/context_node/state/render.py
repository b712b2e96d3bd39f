"""Renders a window as the JSON response of `GET /contexts/{id}/context`.

Equal windows must always give identical bytes, as docs/promises.md guarantees.
"""

from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Any

import msgspec
from msgspec import UNSET

from context_node.state.api.views import Segment, WindowMetadata
from context_node.state.window.stored_items import passages_extent
from context_windows.compaction.plan import Plan, needs_compaction, over_budget_reason
from context_windows.messages.parts import encode_json
from context_windows.window.extents import Extent, Summary, held_ranges, to_extents
from context_windows.window.items import Item
from context_windows.window.preambles import NO_PREAMBLE, Preamble
from context_windows.window.window import Window


def render_window(
    metadata: WindowMetadata, items: Sequence[Item], preamble: Preamble = NO_PREAMBLE
) -> bytes:
    """Render a window as a JSON object with its messages, instructions, tools and metadata."""
    messages = [msgspec.Raw(item.body) for item in items]
    settings = {name: msgspec.Raw(json) for name, json in preamble_settings(preamble).items()}
    return encode_json({"messages": messages, **settings, **msgspec.to_builtins(metadata)})


def preamble_settings(preamble: Preamble) -> dict[str, bytes]:
    """Return a context's instructions and tool definitions as `{"instructions": json, "tools":
    json}`, omitting any that is not set."""
    settings = {"instructions": preamble.instructions, "tools": preamble.tools}
    return {name: json for name, json in settings.items() if json}


def window_metadata(
    window: Window,
    plan: Plan,
    *,
    version: int,
    last_seq: int,
    head_seq: int | None = None,
    tokenizer: str = "o200k_base",
    about_model: Mapping[str, Any] | None = None,
    extra_tokens: int = 0,
    preamble: Preamble = NO_PREAMBLE,
    has_segments: bool = True,
) -> WindowMetadata:
    """Build the fields that describe a window in a response, such as its version and token count.

    `extra_tokens` is the size of everything in a model request other than messages, such as
    instructions and tools. The caller must already have subtracted it from `plan.budget`.
    """
    used_tokens = max(0, window.tokens + extra_tokens)
    reason = over_budget_reason(window, plan)
    if preamble.sizes.tokens >= plan.budget + extra_tokens:
        reason = "instructions_and_tools"
    digest = window.prefix_hash().hex()
    # A provider's cached prefix includes the instructions and tools, so the hash must too.
    if preamble:
        digest = sha256(preamble.digest() + digest.encode()).hexdigest()
    extents = window.extents or to_extents(window.items)
    passages = passages_extent(extents)
    return WindowMetadata(
        version=version,
        last_seq=last_seq,
        head_seq=last_seq if head_seq is None else head_seq,
        token_budget=plan.budget + extra_tokens,
        used_tokens=used_tokens,
        tokenizer=tokenizer,
        token_count=used_tokens,
        needs_compaction=needs_compaction(window, plan),
        over_budget=reason is not None,
        segments=segments(extents, last_seq) if has_segments else [],
        prefix_hash=digest,
        stable_through_seq=window.stable_seq,
        rewritten_version=window.rewritten_version,
        rewrites=window.rewrites or UNSET,
        over_budget_reason=reason or UNSET,
        forced=window.forced or UNSET,
        instructions_tokens=preamble.sizes.instructions if preamble.instructions else UNSET,
        tools_tokens=preamble.sizes.tools if preamble.tools else UNSET,
        passages_tokens=passages.tokens if passages else UNSET,
        **(about_model or {}),
    )


def segments(extents: Sequence[Extent], last_seq: int) -> list[Segment]:
    """Describe which parts of a chat a window contains, as seq ranges from 1 to `last_seq`.

    Each range is `live` (in the window), `summary` (replaced by a summary) or `gap` (left out).
    `extents` lists the window's contents.
    """
    summaries = (extent for extent in extents if isinstance(extent, Summary))
    covers = sorted({(each.first, each.last) for each in summaries if each.last >= each.first > 0})
    result: list[Segment] = []
    reached = 0
    for first, last in [*held_ranges(extents), (last_seq + 1, last_seq)]:
        if first > reached + 1:
            covers = _fill(result, covers, reached + 1, first - 1)
        if last >= first:
            result.append(Segment("live", first, last))
        reached = last
    return result


def _fill(
    result: list[Segment], covers: list[tuple[int, int]], first: int, last: int
) -> list[tuple[int, int]]:
    """Label the seqs `first` to `last`, which have left the window, as summarized or dropped.
    Appends the labelled ranges to `result`.

    `covers` lists the summarized ranges. For example, seqs 1-9 with `covers=[(1, 5)]` give
    `summary` 1-5 and `gap` 6-9.

    Returns the ranges in `covers` that extend past `last`, for the next call.
    """
    reached = first - 1
    used = 0
    for start, end in covers:
        if start > last:
            break
        used += 1
        start, end = max(start, reached + 1), min(end, last)
        if start > end:
            continue
        if start > reached + 1:
            result.append(Segment("gap", reached + 1, start - 1))
        result.append(Segment("summary", start, end))
        reached = end
    if reached < last:
        result.append(Segment("gap", reached + 1, last))
    return [cover for cover in covers[:used] if cover[1] > last] + covers[used:]
