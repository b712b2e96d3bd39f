"""Validates messages and records from an archive before a restore uses them.

An archive is a database that people can change, so its contents are not trusted (S1). Data that
passes these checks can be stored, read back and rendered by every replica.
"""

from collections.abc import Sequence
from datetime import datetime
from typing import Any, Final

import msgspec

from context_node.contexts.api.errors import Unprocessable
from context_node.contexts.api.requests import TOKEN_BUDGET_MAX, RestoredMessage
from context_node.contexts.shard.changes import SEQ_MASK
from context_node.contexts.shard.context import (
    ACTIVE,
    TOMBSTONED,
    Config,
    ContextMeta,
    DecodedRecord,
    WindowRecord,
    read_record,
)
from context_node.contexts.shard.idempotency import DIGESTS_BYTES_MAX
from context_node.contexts.window.extents import Edited, Marker, Summary, Unchanged
from context_node.contexts.window.items import Info, info_decoder
from context_node.contexts.window.preambles import NO_PREAMBLE, Preamble, decode_preamble

NUMBER_MAX: Final = 2**53 - 1
"""Maximum of versions, token counts and other numbers: every JSON reader and every database stores
integers up to here exactly."""

TIME_MAX_MS: Final = 253_402_300_799_999
"""The end of the year 9999, the latest RFC 3339 timestamp."""

MESSAGE_TOKENS_MAX: Final = 100_000_000_000
"""Maximum number of tokens of one message. Messages that came by HTTP have fewer (at most ten
million per part), and the sum over a window fits in 63 bits."""

WINDOW_ITEMS_MAX: Final = 1_000_000

DEPTH_MAX: Final = 128
"""Maximum nesting of JSON, in levels of objects and arrays: twice the limit for requests, and far
below the decoder's own limit, which differs between replicas."""

MALFORMED: Final = (
    msgspec.MsgspecError,
    LookupError,
    TypeError,
    ValueError,
    AttributeError,
    ArithmeticError,
    RecursionError,
)
"""Exceptions that reading a value of the wrong shape may raise."""


class _Part(msgspec.Struct):
    type: str


class _Body(msgspec.Struct):
    """The JSON members of every message."""

    seq: int
    role: str
    parts: list[_Part]
    metadata: dict[str, Any]
    token_count: int
    inserted_at: datetime
    id: str | None = None


_bodies = msgspec.json.Decoder(_Body)
_objects = msgspec.json.Decoder(dict[str, Any])


def check_messages(first_seq: int, messages: Sequence[RestoredMessage]) -> None:
    """Check that a history can continue with `messages` from `first_seq` on. The leader calls this
    before it proposes. Raises `Unprocessable`."""
    if not 1 <= first_seq <= SEQ_MASK - len(messages):
        raise Unprocessable(f"first_seq {first_seq} is out of range.", field="first_seq")
    for seq, message in enumerate(messages, first_seq):
        try:
            body, info = _bodies.decode(message.body), info_decoder.decode(message.info)
            _check_depth(message.body)
            is_sound = _is_sound(seq, message, body, info)
        except MALFORMED:
            is_sound = False
        if not is_sound:
            raise Unprocessable(
                f"Archived message {seq} is invalid; it is damaged or from another version.",
                seq=seq,
            )


def _is_sound(seq: int, message: RestoredMessage, body: _Body, info: Info) -> bool:
    if (body.seq, body.role, body.token_count, len(body.parts)) != (
        seq,
        info.role,
        info.tokens,
        len(info.marks),
    ):
        return False
    tokens = [
        info.tokens,
        *(number for mark in info.marks for number in (mark.tokens, mark.output_tokens)),
    ]
    if not all(0 <= number <= MESSAGE_TOKENS_MAX for number in tokens):
        return False
    numbers = [info.version, info.bytes_before]
    if message.id is not None:
        name, version, estimate, digest = message.id
        if name != body.id or len(digest) > DIGESTS_BYTES_MAX:
            return False
        numbers += [version, estimate]
    return all(0 <= number <= NUMBER_MAX for number in numbers)


def parse_record(record: bytes) -> DecodedRecord:
    """Read and validate a record. The result depends on the bytes alone. Raises `Unprocessable`."""
    try:
        meta, window = read_record(record)
        problem = (
            _meta_problem(meta) or _config_problem(meta.config) or _window_problem(meta, window)
        )
    except MALFORMED:
        problem = "it cannot be read"
    if problem:
        raise Unprocessable(
            f"The archived record of this context is invalid: {problem}. It is damaged or from"
            " another version."
        )
    return DecodedRecord(meta, window)


def parse_preamble(data: bytes) -> Preamble:
    """Read and validate `RestoreEnd.preamble`. Raises `Unprocessable`."""
    try:
        preamble = decode_preamble(data) if data else NO_PREAMBLE
        for setting in filter(None, (preamble.instructions, preamble.tools)):
            _check_object(b'{"":%b}' % setting)
            msgspec.json.decode(setting)
        if _are_counts(preamble.sizes.instructions, preamble.sizes.tools):
            return preamble
    except MALFORMED:
        pass
    raise Unprocessable(
        "The archived instructions and tools of this context are damaged or from another version."
    )


def _are_counts(*numbers: int) -> bool:
    return all(0 <= number <= MESSAGE_TOKENS_MAX for number in numbers)


def _meta_problem(meta: ContextMeta) -> str:
    if meta.status not in (ACTIVE, TOMBSTONED):
        return "it was archived during a restore"
    if not all(
        0 <= at_ms <= TIME_MAX_MS
        for at_ms in (meta.created_at_ms, meta.updated_at_ms, meta.tombstoned_at_ms or 0)
    ):
        return "a time is out of range"
    if not (
        0 <= meta.version <= NUMBER_MAX
        and 1 <= meta.revision <= NUMBER_MAX
        and 0 <= meta.policy_generation <= NUMBER_MAX
        and 0 <= meta.newest_bytes <= meta.history_bytes <= NUMBER_MAX
        and abs(meta.history_tokens) <= NUMBER_MAX
    ):
        return "a counter is out of range"
    if any(abs(extra) > NUMBER_MAX for extra in meta.extras):
        return "a token count is out of range"
    mark = meta.preamble
    if not (
        _are_counts(mark.sizes.instructions, mark.sizes.tools)
        and mark.version is not None
        and 0 <= mark.version <= meta.version
        and 0 <= meta.preamble_revision <= meta.revision
    ):
        return "the mark of its instructions and tools is out of range"
    if not 0 <= meta.prompt_seq <= meta.last_seq < SEQ_MASK:
        return "last_seq is out of range"
    _check_object(meta.metadata)
    return ""


def _config_problem(config: Config) -> str:
    if not 1 <= config.token_budget <= TOKEN_BUDGET_MAX or not all(
        ratio is None or 0 < ratio <= 1 for ratio in (config.trigger_ratio, config.target_ratio)
    ):
        return "a setting is out of range"
    _check_object(config.policy.config)
    return ""


def _window_problem(meta: ContextMeta, window: WindowRecord) -> str:
    last_seq = meta.last_seq
    numbers = [
        window.rewritten_floor,
        *(number for rewritten in window.rewritten for number in rewritten),
    ]
    count = 0
    for extent in window.extents:
        if isinstance(extent, Unchanged):
            if not 1 <= extent.first <= extent.last <= last_seq:
                return "the window refers to missing messages"
            count += extent.last - extent.first
        elif isinstance(extent, Summary):
            if not (
                0 <= extent.first <= extent.last <= last_seq
                and 0 <= extent.tokens <= MESSAGE_TOKENS_MAX
            ):
                return "a summary is out of range"
            if extent.body is None:
                return "a summary has no text"
            _check_object(extent.body)
            numbers += [
                *extent.origin,
                *(number for mark in extent.marks for number in (mark.tokens, mark.output_tokens)),
            ]
        elif not (0 if isinstance(extent, Marker) else 1) <= extent.seq <= last_seq:
            # A call in a summary before the first message has seq 0.
            return "the window refers to missing messages"
        elif isinstance(extent, Edited):
            numbers += [*extent.skipped, *extent.cleared, *extent.shortened, *(extent.counts or ())]
            numbers += [number for each in (*extent.cuts, *extent.cut_tokens) for number in each]
        count += 1
    if count > WINDOW_ITEMS_MAX:
        return "the window has too many items"
    if not (0 <= window.stable_count <= count and 0 <= window.stable_seq <= last_seq):
        return "the stable part of the window is out of range"
    # Clients chose the ranges in `rewritten`: they may begin at 0, and last_seq is their last end.
    return (
        ""
        if all(0 <= number <= NUMBER_MAX for number in numbers)
        else "a number in the window is out of range"
    )


def _check_object(data: bytes) -> None:
    """Raises one of `MALFORMED` if `data` is not a JSON object."""
    _objects.decode(data)
    _check_depth(data)


def _check_depth(data: bytes) -> None:
    if data.count(b"{") + data.count(b"[") <= DEPTH_MAX:
        return
    level: list[Any] = [msgspec.json.decode(data)]
    for _ in range(DEPTH_MAX + 1):
        level = [
            inner
            for one in level
            if isinstance(one, dict | list)
            for inner in (one.values() if isinstance(one, dict) else one)
        ]
        if not level:
            return
    raise ValueError("nested too deep")
