"""Renders a window as the JSON object of GET `/contexts/{id}/context`, from the JSON of its items.

Invariant: equal windows give equal bytes (W5).
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from hashlib import sha256

from context_node.contexts.compaction.plan import Plan, needs_compaction, over_budget_reason
from context_node.contexts.window.extents import (
    Edited,
    Extent,
    Identifiers,
    Marker,
    Recalled,
    Summary,
    to_extents,
)
from context_node.contexts.window.items import Item
from context_node.contexts.window.preambles import NO_PREAMBLE, Preamble
from context_node.contexts.window.window import Window
from context_node.messages.parts import encode_json


@dataclass(frozen=True, slots=True)
class Rendered:
    """A window's JSON object, and the values that callers need separately."""

    body: bytes
    used_tokens: int
    over_budget: bool


def render_window(facts: Rendered, items: Sequence[Item]) -> Rendered:
    """The window's JSON object: `messages`, and then the `facts`."""
    messages = b",".join([item.body for item in items])
    return replace(facts, body=b'{"messages":[%b],%b' % (messages, facts.body[1:]))


def render_facts(
    window: Window,
    plan: Plan,
    *,
    version: int,
    last_seq: int,
    head_seq: int | None = None,
    tokenizer: str = "o200k_base",
    about_model: Mapping[str, object] | None = None,
    extra_tokens: int = 0,
    preamble: Preamble = NO_PREAMBLE,
) -> Rendered:
    """The window's JSON object without `messages`. Providers count `extra_tokens` more than its
    messages, with the `preamble`. The budget of `plan` leaves room for them."""
    used_tokens = max(0, window.tokens + extra_tokens)
    reason = over_budget_reason(window, plan)
    if preamble.sizes.tokens >= plan.budget + extra_tokens:
        reason = "instructions_and_tools"
    flags = b""
    if reason is not None:
        flags += b'"over_budget_reason":"%b",' % reason.encode()
    if window.forced:
        flags += b'"forced":true,'
    if about_model:
        flags += b"%b," % encode_json(about_model)[1:-1]
    sizes, digest = preamble.sizes, window.prefix_hash().hex()
    if preamble.instructions:
        flags += b'"instructions":%b,' % preamble.instructions
        flags += b'"instructions_tokens":%d,' % sizes.instructions
    if preamble.tools:
        flags += b'"tools":%b,"tools_tokens":%d,' % (preamble.tools, sizes.tools)
    if preamble:
        digest = sha256(preamble.digest() + digest.encode()).hexdigest()
    body = (
        b'{"version":%d,"last_seq":%d,"head_seq":%d,"token_budget":%d,"used_tokens":%d,'
        b'"tokenizer":"%b","token_count":%d,'
        b'"needs_compaction":%b,"over_budget":%b,%b"segments":%b,"prefix_hash":"%b","stable_through_seq":%d,"rewritten_version":%d}'
    ) % (
        version,
        last_seq,
        last_seq if head_seq is None else head_seq,
        plan.budget + extra_tokens,
        used_tokens,
        tokenizer.encode(),
        used_tokens,
        b"true" if needs_compaction(window, plan) else b"false",
        b"true" if reason is not None else b"false",
        flags,
        encode_json(segments(window.extents or to_extents(window.items), last_seq)),
        digest.encode(),
        window.stable_seq,
        window.rewritten_version,
    )
    return Rendered(body, used_tokens, reason is not None)


def segments(extents: Sequence[Extent], last_seq: int) -> list[dict[str, object]]:
    """The segments of the history: each seq is `live`, covered by a `summary`, or in a `gap`. They
    are contiguous from 1 to `last_seq`. A message that remains inside a summarized range is
    live."""
    live: list[list[int]] = []
    summaries: set[tuple[int, int]] = set()
    end = -1
    is_sorted = True
    for extent in extents:
        if isinstance(extent, Summary):
            if extent.last >= extent.first > 0:
                summaries.add((extent.first, extent.last))
        elif not isinstance(extent, Identifiers | Marker | Recalled):
            first, last = (
                (extent.seq, extent.seq)
                if isinstance(extent, Edited)
                else (extent.first, extent.last)
            )
            if first == end + 1 and live:
                live[-1][1] = last
            else:
                is_sorted = is_sorted and first > end
                live.append([first, last])
            end = last
    spans = live if is_sorted else _merged(live)
    covers = sorted(summaries)
    result: list[dict[str, object]] = []
    reached = 0
    for first, last in [*spans, [last_seq + 1, last_seq]]:
        if first > reached + 1:
            covers = _fill(result, covers, reached + 1, first - 1)
        if last >= first:
            result.append({"type": "live", "from_seq": first, "to_seq": last})
        reached = last
    return result


def _merged(spans: list[list[int]]) -> list[list[int]]:
    """The spans in order, with touching ones merged. A late result stands earlier in the window
    than its seq, and its message may be at two positions."""
    merged: list[list[int]] = []
    for first, last in sorted(spans):
        if merged and first <= merged[-1][1] + 1:
            merged[-1][1] = max(last, merged[-1][1])
        else:
            merged.append([first, last])
    return merged


def _fill(
    result: list[dict[str, object]], covers: list[tuple[int, int]], first: int, last: int
) -> list[tuple[int, int]]:
    """Append the summaries and gaps for the seqs from `first` to `last`, where no message is live.
    Returns the covers that later seqs may need."""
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
            result.append({"type": "gap", "from_seq": reached + 1, "to_seq": start - 1})
        result.append({"type": "summary", "from_seq": start, "to_seq": end})
        reached = end
    if reached < last:
        result.append({"type": "gap", "from_seq": reached + 1, "to_seq": last})
    return [cover for cover in covers[:used] if cover[1] > last] + covers[used:]
