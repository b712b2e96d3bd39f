"""The items of a window: messages, edited messages, summaries, and markers for missing results.

Invariants: an item in a window never changes (an edit makes a new item); `tokens` is the cost of
its parts plus its overhead.
"""

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any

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
    TEXT,
    PartInfo,
    marker_part,
    saved_tokens,
    shown_part,
    with_compressed,
    with_placeholder,
)
from context_windows.window.lists import ListEntry, list_text, list_tokens

LIVE, SUMMARY, MARKER = range(3)
"""A message of the history; an item that a rewrite put in place of others; the replacement for a
result that never came."""

RECALLED = 3
"""A block that quotes earlier messages for the question behind it; see `blocks`. One with seq 0 has
notes from other contexts, for all questions."""

Sources = tuple[tuple[str, tuple[int, ...]], ...]
"""The ids of other contexts, each with ascending seqs of its messages."""

LIST = 4
"""The list of what remains of messages that have left; see `lists`. It has seq 0, and counts with
the pinned prefix."""

SYSTEM_ROLES = frozenset({"system", "developer"})

MESSAGE_OVERHEAD_TOKENS = 4
"""The cost of a message in addition to its parts (role and separators)."""

PLACEHOLDER_TOKENS = 72
"""The cost of a cleared result, revision 1. It is an upper bound for the compact JSON of a result
with `PLACEHOLDER_TEXT`, any seq, and an id of OpenAI, Anthropic, vLLM or a UUID, in o200k_base and
cl100k_base, including the AI SDK's longer form (measured: at most 72)."""

MARKER_TOKENS = 64
"""The cost of a marker with its message overhead, revision 1 (measured with the same ids: at most
54 + 4)."""

FILE_WEIGHT_DIVISOR = 16
"""The base64 of stored files counts with this share in the size of a window, revision 1. It is
sent, but never kept in memory."""

_json = msgspec.json.Encoder()


_LINKING = frozenset({CALL, RESULT, CALL_AND_RESULT, REASONING, PROVIDER_SUMMARY})


class Item(msgspec.Struct, frozen=True, gc=False, eq=False):
    """One item of a window. Use the functions below to create items: they set the derived fields.
    Items are compared by identity."""

    kind: int
    seq: int
    """The seq of a message; for a summary the first seq that it covers (0 if none); for a marker
    the seq of its call; for a block the seq of its question."""
    role: str
    body: bytes
    """The item's JSON object."""
    tokens: int
    parts: tuple[PartInfo, ...]
    to_seq: int
    """The last seq that the item stands for."""
    original: bytes
    """The JSON object as the history has it."""
    is_plain: bool
    """Whether no part can link the item to another one."""
    in_prefix_itself: bool
    """Whether the item itself belongs to the pinned prefix, not only through its unit (W3): a
    pinned message, a system message at the beginning, or one of a whole replacement."""
    pinned: bool = False
    skipped: tuple[int, ...] = ()
    """Positions of parts that are left out."""
    cleared: tuple[int, ...] = ()
    """Positions of parts whose result is replaced by a placeholder."""
    counts: tuple[int, ...] | None = None
    """Part costs from a recount, which replace the first ones."""
    origin: tuple[int, int] = (0, 0)
    """For a summary: the version of its rewrite, and its position in the replacement. For a block:
    the version of its append, and 0."""
    call_id: str = ""
    """For a marker."""
    is_prompt: bool = False
    """See `Info`."""
    cuts: tuple[tuple[int, int], ...] = ()
    """Positions of the parts that have lost their middle, each with the depth of its cut."""
    stripped: tuple[int, ...] = ()
    """Positions of parts whose media is replaced by a note."""
    file_weight: int = 0
    """What its stored files add to the size of a window, in bytes."""
    quoted: tuple[tuple[int, int], ...] = ()
    """For a block: its messages, as ascending ranges."""
    entries: tuple[ListEntry, ...] = ()
    """Of the list."""
    precedes: int = 0
    """See `Info`."""
    sources: Sources = ()
    """For a block: what it quotes of other contexts."""

    def info(self) -> "Info":
        """Of an unchanged message: the `Info` from which `live_item` makes the item again."""
        tokens = self.tokens + saved_tokens(self.parts)
        return Info(self.role, tokens, self.parts, 0, self.is_prompt, precedes=self.precedes)

    def is_message(self, seq: int) -> bool:
        """Whether the item is message `seq`, or some of its parts."""
        return self.seq == seq and self.kind == LIVE

    def is_notes_block(self) -> bool:
        return self.kind == RECALLED and not self.seq

    def is_edited(self) -> bool:
        """Whether a live item differs from the message in the history. Its record entry then
        contains the edits."""
        return self.pinned or self.is_changed()

    def is_changed(self) -> bool:
        """Whether a live item has other parts or costs than the message in the history."""
        edits = self.skipped or self.cleared or self.cuts or self.stripped
        return bool(edits) or self.counts is not None

    def part_tokens(self, part: int) -> int:
        """The cost of the part at this position, with its edits."""
        depth = next((depth for position, depth in self.cuts if position == part), 0)
        edits = part in self.cleared, depth, part in self.stripped
        return cost(self.parts[part], *edits)

    def active_parts(self) -> Iterable[tuple[int, PartInfo]]:
        """The parts that are still in the item, with their positions."""
        if not self.skipped:
            return enumerate(self.parts)
        return (
            (position, part)
            for position, part in enumerate(self.parts)
            if position not in self.skipped
        )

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
        if not self.skipped and (first := self.parts[0]).kind != kind and not first.blank:
            return False  # The usual case. It halves the time to link a window.
        for _, part in self.active_parts():
            if part.kind != kind and not part.is_unseen():
                return False
        return True

    def is_question(self) -> bool:
        """Whether the item is a message that a user has written, or the block before one."""
        return self.role == "user" and self.kind in (LIVE, RECALLED) and not self.is_results_alone()

    def is_blank(self) -> bool:
        """Whether no part is left that a model gets. A window has no such items."""
        if self.parts and not self.skipped and not self.parts[0].blank:
            return False
        return all(part.is_unseen() for _, part in self.active_parts())


def _is_plain(parts: tuple[PartInfo, ...]) -> bool:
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
    """For a late answer: the question that came while the model wrote it. A window has the answer
    before that question."""

    @property
    def first_version(self) -> int:
        return self.opened_version or self.version


def are_alone(infos: Iterable[Info]) -> bool:
    """Whether each of these messages adds itself to a window, and nothing else, wherever it joins:
    it has no links, and something for a model."""
    for info in infos:
        parts = info.parts
        if not parts or parts[0].blank or info.precedes or not _is_plain(parts):
            return False
    return True


info_encoder = msgspec.msgpack.Encoder()
info_decoder = msgspec.msgpack.Decoder(Info)

recent_info = lru_cache(maxsize=512)(info_decoder.decode)
"""As `info_decoder.decode`, for messages that are read twice in a row: the leader examines them for
a switch of the branch, and then the state machine does."""


def stored_tokens(info: bytes) -> int:
    """The cost of a stored message in tokens."""
    return info_decoder.decode(info).tokens


def timestamp(at_ms: int) -> str:
    """RFC 3339 in UTC with milliseconds and `Z`. `at_ms` counts from the Unix epoch."""
    second, millisecond = divmod(at_ms, 1000)
    return _second_text(second) + _MILLISECONDS[millisecond]


@lru_cache(maxsize=16)
def _second_text(second: int) -> str:
    # strftime costs more than the rest of an append, and most messages share their second.
    return datetime.fromtimestamp(second, tz=UTC).strftime("%Y-%m-%dT%H:%M:%S")


_MILLISECONDS = tuple(f".{millisecond:03d}Z" for millisecond in range(1000))


def live_item(seq: int, body: bytes, info: Info, pinned: bool = False) -> Item:
    """The item for an unchanged message."""
    parts, is_prompt = info.parts, info.is_prompt
    is_plain = _is_plain(parts)
    shown, tokens = body, info.tokens
    if not is_plain and any(
        (part.blank and part.kind == RESULT) or part.compressed for part in parts
    ):
        tokens -= saved_tokens(parts)
        shown = _edited_body(with_compressed(msgspec.json.decode(body), parts), (), (), tokens)
    return Item(
        LIVE,
        seq,
        info.role,
        shown,
        tokens,
        parts,
        seq,
        body,
        is_plain,
        pinned or is_prompt,
        pinned,
        is_prompt=is_prompt,
        file_weight=_file_weight(shown) if may_have_files(shown) else 0,
        precedes=info.precedes,
    )


def _file_weight(body: bytes) -> int:
    keys = file_keys([body])
    return inline_bytes(body, keys) // FILE_WEIGHT_DIVISOR if keys else 0


def position_after(items: Sequence[Item], seq: int) -> int:
    """The position of the first item that is later than message `seq`; the end if none is."""
    later = (at for at, item in enumerate(items) if item.seq > seq and item.kind != MARKER)
    return next(later, len(items))


def window_bytes(items: Iterable[Item]) -> int:
    """What items add to the size of a window."""
    return sum([len(item.body) + item.file_weight for item in items])


def edited(
    item: Item,
    *,
    skipped: Iterable[int] = (),
    cleared: Iterable[int] = (),
    cuts: Iterable[tuple[int, int]] = (),
    stripped: Iterable[int] = (),
    counts: tuple[int, ...] | None = None,
    cut_tokens: Sequence[tuple[int, ...]] = (),
    bare_tokens: Sequence[int] = (),
    pinned: bool | None = None,
) -> Item:
    """A copy of a live item with further edits: parts at `skipped` are left out, results at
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
    others = {*skip, *clear, *bare}
    depths = {
        part: depth
        for part, depth in dict([*item.cuts, *cuts]).items()
        if part not in others and 0 < depth <= len(parts[part].cut_tokens)
    }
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
    body = _edited_body(_with_cuts(full, depths), skip, clear, tokens)
    return replace(
        item,
        body=body,
        tokens=tokens,
        parts=parts,
        is_plain=_is_plain(tuple(info for at, info in enumerate(parts) if at not in skip)),
        in_prefix_itself=in_prefix,
        pinned=pin,
        skipped=skip,
        cleared=clear,
        counts=new_counts,
        cuts=cut,
        stripped=bare,
        file_weight=_file_weight(body),
    )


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


def _with_cuts(full: dict[str, Any], depths: Mapping[int, int]) -> dict[str, Any]:
    """A message with its parts cut at these depths, by position."""
    if not depths:
        return full
    parts = list(full["parts"])
    for position, depth in depths.items():
        parts[position] = cut_part(shown_part(parts[position]), depth, full["seq"])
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


def own_body(role: str, part: Mapping[str, Any], metadata: Mapping[str, Any], tokens: int) -> bytes:
    """The JSON of an item that the store has written itself. It has no seq."""
    return _json.encode(
        {"seq": None, "role": role, "parts": [part], "metadata": metadata, "token_count": tokens}
    )


def marker_item(call_seq: int, call_id: str) -> Item:
    """The replacement for the missing result of the call `call_id` in message `call_seq`. Providers
    refuse a call without a result (W2)."""
    part = marker_part(call_id)
    info = PartInfo(RESULT, part["type"], MARKER_TOKENS - MESSAGE_OVERHEAD_TOKENS, call_id)
    body = own_body("tool", part, {"marker": True}, MARKER_TOKENS)
    return Item(
        MARKER,
        call_seq,
        "tool",
        body,
        MARKER_TOKENS,
        (info,),
        call_seq,
        body,
        False,
        False,
        call_id=call_id,
    )


def list_item(entries: tuple[ListEntry, ...]) -> Item:
    """The item with these entries."""
    kinds = {"notes" if each.is_note else "identifiers" for each in entries if each.is_shown}
    text, tokens = list_text(entries), list_tokens(entries)
    metadata = dict.fromkeys(sorted(kinds), True)
    body = own_body("user", {"type": "text", "text": text}, metadata, tokens)
    parts = (PartInfo(TEXT, "text", tokens - MESSAGE_OVERHEAD_TOKENS),)
    return Item(LIST, 0, "user", body, tokens, parts, 0, body, True, True, entries=entries)


def summary_item(
    covers: tuple[int, int],
    prepared_fields: bytes,
    role: str,
    tokens: int,
    parts: tuple[PartInfo, ...],
    origin: tuple[int, int],
) -> Item:
    """An item that a rewrite puts in place of the messages `covers` (inclusive; (0, 0) for none).
    `origin` is the version of the rewrite and the position in the replacement."""
    body = b'{"seq":null,"covers":[%d,%d],%b}' % (*covers, prepared_fields)
    return stored_summary(covers, body, role, tokens, parts, origin)


def stored_summary(
    covers: tuple[int, int],
    body: bytes,
    role: str,
    tokens: int,
    parts: tuple[PartInfo, ...],
    origin: tuple[int, int],
) -> Item:
    """The item for a summary in a record."""
    in_prefix = role in SYSTEM_ROLES
    first, last = covers
    return Item(
        SUMMARY,
        first,
        role,
        body,
        tokens,
        parts,
        last,
        body,
        _is_plain(parts),
        in_prefix,
        origin=origin,
        file_weight=_file_weight(body),
    )


def stored_block(
    seq: int,
    body: bytes,
    tokens: int,
    quoted: tuple[tuple[int, int], ...],
    origin: tuple[int, int],
    sources: Sources,
) -> Item:
    """The item for the block of the question `seq`."""
    parts = (PartInfo(TEXT, "text", max(0, tokens - MESSAGE_OVERHEAD_TOKENS)),)
    return Item(
        RECALLED, seq, "user", body, tokens, parts, seq, body, True, False,
        origin=origin, quoted=quoted, sources=sources,
    )  # fmt: skip


def recounted_summary(item: Item, counts: tuple[int, ...]) -> Item:
    """A summary or a block with new part costs."""
    tokens = MESSAGE_OVERHEAD_TOKENS + sum(counts) if any(counts) else 0
    body = _json.encode({**msgspec.json.decode(item.body), "token_count": tokens})
    if item.kind == RECALLED:
        return stored_block(item.seq, body, tokens, item.quoted, item.origin, item.sources)
    return stored_summary(
        (item.seq, item.to_seq), body, item.role, tokens, recounted(item.parts, counts), item.origin
    )
