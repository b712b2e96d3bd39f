"""The items of a window: what all kinds share, and the item for a message of the history.

The other kinds are in `synthetic_items`.

Invariants: an item in a window never changes (an edit makes a new item); `tokens` is the cost of
its parts plus its overhead.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any, ClassVar, final

import msgspec
from msgspec.structs import replace

from context_windows.messages.cuts import cut_part, cut_source
from context_windows.messages.file_stubs import file_keys, inline_bytes, may_have_files
from context_windows.messages.outputs import without_media
from context_windows.messages.parts import (
    CALL,
    CALL_AND_RESULT,
    PROVIDER_SUMMARY,
    REASONING,
    RESULT,
    PartInfo,
    saved_tokens,
    shown_part,
    with_compressed,
    with_placeholder,
)

SYSTEM_ROLES = frozenset({"system", "developer"})

MESSAGE_OVERHEAD_TOKENS = 4
"""The cost of a message in addition to its parts (role and separators)."""

PLACEHOLDER_TOKENS = 72
"""The cost of a cleared result. It is an upper bound for the compact JSON of a result
with `PLACEHOLDER_TEXT`, any seq, and an id of OpenAI, Anthropic, vLLM or a UUID, in o200k_base and
cl100k_base, including the AI SDK's longer form (measured: at most 72)."""

FILE_WEIGHT_DIVISOR = 16
"""The base64 of stored files counts with this share in the size of a window. It is
sent, but never kept in memory."""

_json = msgspec.json.Encoder()


_LINKING = frozenset({CALL, RESULT, CALL_AND_RESULT, REASONING, PROVIDER_SUMMARY})


class Item(msgspec.Struct, frozen=True, gc=False, eq=False):
    """One item of a window. Create items with functions such as `live_item`: they set the derived
    fields. Items are compared by identity.

    Each kind is a final class. Test for it with `type(item) is MessageItem`: `isinstance` is slow
    for a struct of another class."""

    kind: ClassVar[int]
    """The number of the class in replicated commands, so it must not change."""

    seq: int
    """The item's position in the history: the first message that it belongs to; 0 if none."""
    to_seq: int
    """The last message that it belongs to. Only a summary belongs to several."""
    role: str
    body: bytes
    """The item's JSON object."""
    tokens: int
    parts: tuple[PartInfo, ...]
    is_plain: bool
    """Whether no part can link the item to another one."""
    in_prefix_itself: bool
    """Whether the item itself belongs to the pinned prefix, not only through its unit (W3). True
    for a pinned message, a system message at the beginning or in a replacement, and the list."""
    file_weight: int
    """The bytes that the item's stored files add to the size of a window."""

    def is_message(self, seq: int) -> bool:
        """Whether the item is message `seq`, or some of its parts."""
        return False

    def is_profile(self) -> bool:
        return False

    def is_question(self) -> bool:
        """Whether the item is a message that a user has written, or the block before one."""
        return False

    def unedited_body(self) -> bytes:
        """The item's JSON object before any edit of its parts."""
        return self.body

    def active_parts(self) -> Iterable[tuple[int, PartInfo]]:
        """The parts that are still in the item, with their positions."""
        return enumerate(self.parts)

    def has_links(self) -> bool:
        """Whether the item has a call or a result."""
        return not self.is_plain and any(
            part.kind in (CALL, RESULT, CALL_AND_RESULT) for _, part in self.active_parts()
        )

    def call_ids(self) -> set[str]:
        """The ids of its calls."""
        parts = self.active_parts()
        return {part.call_id for _, part in parts if part.kind in (CALL, CALL_AND_RESULT)}

    def is_answer(self) -> bool:
        """Whether the last part that a model gets is no call, result or reasoning."""
        kinds = [part.kind for _, part in self.active_parts() if not part.is_unseen()]
        return _LINKING.isdisjoint(kinds[-1:])

    def parts_json(self) -> bytes:
        """The parts as they stand in `body`, without its metadata."""
        return self.body.partition(b'"parts":')[2].partition(b'],"metadata":')[0]

    def is_reasoning_alone(self) -> bool:
        """Whether a model gets nothing of the item but reasoning."""
        return not self.is_plain and self._has_only(REASONING)

    def is_results_alone(self) -> bool:
        """Whether a model gets nothing of the item but results."""
        return not self.is_plain and self._has_only(RESULT)

    def _has_only(self, kind: int) -> bool:
        for _, part in self.active_parts():
            if part.kind != kind and not part.is_unseen():
                return False
        return True

    def is_blank(self) -> bool:
        """Whether no part is left that a model gets. A window has no such items."""
        return all(part.is_unseen() for _, part in self.active_parts())


@final
class MessageItem(Item, frozen=True):
    """Message `seq` of the history, with its edits."""

    kind: ClassVar[int] = 0

    original: bytes
    """The JSON object as the history has it."""
    is_prompt: bool
    """See `Info`."""
    precedes: int
    """See `Info`."""
    pinned: bool
    skipped: tuple[int, ...] = ()
    """Positions of parts that are left out."""
    cleared: tuple[int, ...] = ()
    """Positions of parts whose result is replaced by a placeholder."""
    counts: tuple[int, ...] | None = None
    """Part costs from a recount, which replace the first ones."""
    cuts: tuple[tuple[int, int], ...] = ()
    """Positions of the parts that have lost their middle, each with the depth of its cut."""
    stripped: tuple[int, ...] = ()
    """Positions of parts whose media is replaced by a note."""

    def info(self) -> "Info":
        """The `Info` from which `live_item` makes this item again. The item must be unchanged."""
        tokens = self.tokens + saved_tokens(self.parts)
        return Info(self.role, tokens, self.parts, 0, self.is_prompt, precedes=self.precedes)

    def is_message(self, seq: int) -> bool:
        return self.seq == seq

    def is_question(self) -> bool:
        return self.role == "user" and not self.is_results_alone()

    def unedited_body(self) -> bytes:
        return self.original

    def is_edited(self) -> bool:
        """Whether the item is pinned or changed. If so, a record of the window stores its edits."""
        return self.pinned or self.is_changed()

    def is_changed(self) -> bool:
        """Whether the item has other parts or costs than the message in the history."""
        edits = self.skipped or self.cleared or self.cuts or self.stripped
        return bool(edits) or self.counts is not None

    def part_tokens(self, part: int) -> int:
        """The cost of the part at this position, with its edits."""
        depth = next((depth for position, depth in self.cuts if position == part), 0)
        edits = part in self.cleared, depth, part in self.stripped
        return cost(self.parts[part], *edits)

    def active_parts(self) -> Iterable[tuple[int, PartInfo]]:
        if not self.skipped:
            return enumerate(self.parts)
        return (
            (position, part)
            for position, part in enumerate(self.parts)
            if position not in self.skipped
        )

    def _has_only(self, kind: int) -> bool:
        if not self.skipped and (first := self.parts[0]).kind != kind and not first.blank:
            return False  # The usual case. It halves the time to link a window.
        return Item._has_only(self, kind)

    def is_blank(self) -> bool:
        if self.parts and not self.skipped and not self.parts[0].blank:
            return False
        return Item.is_blank(self)


def are_plain(parts: tuple[PartInfo, ...]) -> bool:
    """Whether none of the parts can link its item to another one."""
    for part in parts:  # noqa: SIM110 - a loop costs half of any() here, on every append
        if part.kind in _LINKING:
            return False
    return True


class FileRef(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A file of a message. Its content is stored outside the message, once for each digest."""

    digest: bytes
    """The SHA-256 of the content: 32 bytes."""
    size_bytes: int
    media_type: str
    """As the content or its message states it, so not to be trusted."""


class Info(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Stored with a message's body, so that a window can be read back without parsing bodies.
    `version` is the context's version after the last save of the message."""

    role: str
    tokens: int
    parts: tuple[PartInfo, ...]
    version: int
    is_prompt: bool = False
    """Whether it is a system message before the first message of another role (W3)."""
    files: tuple[FileRef, ...] = ()
    """The files that the body refers to, each once."""
    opened_version: int = 0
    """The version after its first save; 0 if it had only one."""
    precedes: int = 0
    """If a question arrived while the model wrote this answer, the seq of that question; else 0. A
    window puts the answer before the question."""

    @property
    def first_version(self) -> int:
        return self.opened_version or self.version


def timestamp(at_ms: int) -> str:
    """RFC 3339 in UTC with milliseconds and `Z`. `at_ms` counts from the Unix epoch."""
    second, millisecond = divmod(at_ms, 1000)
    return _second_text(second) + _MILLISECONDS[millisecond]


@lru_cache(maxsize=16)
def _second_text(second: int) -> str:
    # strftime costs more than the rest of an append, and most messages share their second.
    return datetime.fromtimestamp(second, tz=UTC).strftime("%Y-%m-%dT%H:%M:%S")


_MILLISECONDS = tuple(f".{millisecond:03d}Z" for millisecond in range(1000))


def live_item(seq: int, body: bytes, info: Info, pinned: bool = False) -> MessageItem:
    """The item for an unchanged message."""
    parts, is_prompt = info.parts, info.is_prompt
    is_plain = are_plain(parts)
    shown, tokens = body, info.tokens
    if not is_plain and any(
        (part.blank and part.kind == RESULT) or part.compressed for part in parts
    ):
        tokens -= saved_tokens(parts)
        shown = _edited_body(with_compressed(msgspec.json.decode(body), parts), (), (), tokens)
    return MessageItem(
        seq,
        seq,
        info.role,
        shown,
        tokens,
        parts,
        is_plain,
        pinned or is_prompt,
        weigh_files(shown) if may_have_files(shown) else 0,
        body,
        is_prompt,
        info.precedes,
        pinned,
    )


def weigh_files(body: bytes) -> int:
    """The `file_weight` of an item with this body."""
    keys = file_keys([body])
    return inline_bytes(body, keys) // FILE_WEIGHT_DIVISOR if keys else 0


def message_items(items: Iterable[Item]) -> list[MessageItem]:
    """The items that are messages of the history, in order."""
    return [item for item in items if type(item) is MessageItem]


def as_message(item: Item) -> MessageItem:
    """The same item, for a caller that knows it to be a message."""
    assert type(item) is MessageItem
    return item


def window_bytes(items: Iterable[Item]) -> int:
    """What items add to the size of a window."""
    return sum([len(item.body) + item.file_weight for item in items])


def edited(
    item: MessageItem,
    *,
    skipped: Iterable[int] = (),
    cleared: Iterable[int] = (),
    cuts: Iterable[tuple[int, int]] = (),
    stripped: Iterable[int] = (),
    counts: tuple[int, ...] | None = None,
    cut_tokens: Sequence[tuple[int, ...]] = (),
    bare_tokens: Sequence[int] = (),
    pinned: bool | None = None,
) -> MessageItem:
    """A copy of the item with further edits: parts at `skipped` are left out, results at
    `cleared` are replaced by a placeholder, parts at `stripped` lose their media, and `cuts` gives
    parts a new depth, unless they have another edit. `counts`, `cut_tokens` and
    `bare_tokens` are new costs by position. The result depends only on the message in the history
    and the sum of all edits, not on their order, because a record stores only the sum."""
    skip = tuple(sorted({*item.skipped, *skipped}))
    clear = tuple(sorted({*item.cleared, *cleared} - set(skip)))
    bare = tuple(sorted({*item.stripped, *stripped} - {*skip, *clear}))
    new_counts = item.counts if counts is None else counts
    pin = item.pinned if pinned is None else pinned
    in_prefix = pin or item.is_prompt
    parts = item.parts if counts is None else recounted(item.parts, counts, cut_tokens, bare_tokens)
    depths = _valid_depths([*item.cuts, *cuts], parts, {*skip, *clear, *bare})
    cut = tuple(sorted(depths.items()))
    old = item.skipped, item.cleared, item.cuts, item.stripped, item.counts, item.parts
    if (skip, clear, cut, bare, new_counts, parts) == old:
        return replace(item, pinned=pin, in_prefix_itself=in_prefix)
    full = with_compressed(msgspec.json.decode(item.original), parts)
    # A client's own token_count is spread completely over the parts. Only the server's count has an
    # overhead.
    overhead = MESSAGE_OVERHEAD_TOKENS
    if new_counts is None:
        overhead = full["token_count"] - saved_tokens(parts) - sum(info.tokens for info in parts)
    tokens = overhead + sum(
        cost(info, position in clear, depths.get(position, 0), position in bare)
        for position, info in enumerate(parts)
        if position not in skip
    )
    if new_counts is not None and not any(new_counts):
        tokens = 0  # No model reads the message, so it has no overhead and no placeholders.
    for position in bare:
        full["parts"][position] = without_media(full["parts"][position], item.seq)
    body = _edited_body(_with_cuts(full, depths, parts), skip, clear, tokens)
    return replace(
        item,
        body=body,
        tokens=tokens,
        parts=parts,
        is_plain=are_plain(tuple(info for at, info in enumerate(parts) if at not in skip)),
        in_prefix_itself=in_prefix,
        pinned=pin,
        skipped=skip,
        cleared=clear,
        counts=new_counts,
        cuts=cut,
        stripped=bare,
        file_weight=weigh_files(body),
    )


def _valid_depths(
    cuts: Iterable[tuple[int, int]], parts: Sequence[PartInfo], otherwise_edited: Container[int]
) -> dict[int, int]:
    """Return the truncation depth of each part, by position. The last entry of `cuts` for a part
    wins. It is ignored if the part has another edit, or cannot be truncated to that depth."""
    return {
        part: depth
        for part, depth in dict(cuts).items()
        if part not in otherwise_edited and 0 < depth <= len(parts[part].cut_tokens)
    }


def recounted(
    parts: Sequence[PartInfo],
    counts: Sequence[int],
    cut_tokens: Sequence[tuple[int, ...]] = (),
    bare_tokens: Sequence[int] = (),
) -> tuple[PartInfo, ...]:
    """The parts with new costs. The share of the output keeps its proportion."""
    return tuple(
        replace(
            part,
            tokens=count,
            output_tokens=part.output_tokens * count // max(1, part.tokens),
            cut_tokens=cut_tokens[position] if cut_tokens else (),
            bare_tokens=bare_tokens[position] if bare_tokens else part.bare_tokens,
        )
        for position, (part, count) in enumerate(zip(parts, counts, strict=True))
    )


def cost(part: PartInfo, is_cleared: bool, depth: int = 0, is_stripped: bool = False) -> int:
    """The cost of a part: unchanged, with its result cleared, cut, or without its media."""
    if depth:
        return part.cut_tokens[depth - 1]
    if is_cleared and part.kind != CALL_AND_RESULT:
        return PLACEHOLDER_TOKENS
    tokens = part.bare_tokens if is_stripped else part.tokens
    return tokens - part.output_tokens + PLACEHOLDER_TOKENS if is_cleared else tokens


def _with_cuts(
    full: dict[str, Any], depths: Mapping[int, int], infos: Sequence[PartInfo]
) -> dict[str, Any]:
    """A message with its parts cut at these depths, by position."""
    if not depths:
        return full
    parts = list(full["parts"])
    for position, depth in depths.items():
        counted = len(infos[position].cut_tokens)
        parts[position] = cut_part(shown_part(parts[position]), depth, full["seq"], counted)
    cut = {**full, "parts": parts, "shortened": True}
    if source := full.get("source"):
        cut["source"] = cut_source(source)
    return cut


def _edited_body(
    full: dict[str, Any], skip: tuple[int, ...], clear: tuple[int, ...], tokens: int
) -> bytes:
    parts = [
        with_placeholder(part, full["seq"]) if position in clear else shown_part(part)
        for position, part in enumerate(full["parts"])
        if position not in skip
    ]
    return _json.encode({**full, "parts": parts, "token_count": tokens})
