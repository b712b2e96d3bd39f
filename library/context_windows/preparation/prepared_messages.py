"""Defines prepared messages: counted and encoded, but still without a sequence number or timestamp.

This is the form that is written to the Raft log. The node that proposes an append does the
preparation, so replicas can apply it without a tokenizer and without parsing the message.
"""

import re
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from operator import attrgetter

import msgspec

from context_windows.formats.reading.usage import TokenUsage
from context_windows.formats.turns import sets_output_config
from context_windows.messages.file_stubs import by_digests, key_field
from context_windows.messages.parts import (
    CALL_AND_RESULT,
    TOOL_CHANGES,
    Compressed,
    PartInfo,
    describe_part,
    encode_json,
    is_refused,
    saved_tokens,
)
from context_windows.preparation.new_messages import NewMessage, Part
from context_windows.window.items import MESSAGE_OVERHEAD_TOKENS, FileRef

COPY_OF = b'"copy_of":%d,'
"""The first of a copy's `fields`, where a replica finds it without parsing the message."""
_COPY_OF = re.compile(rb'"copy_of":(\d+),')
_STORED_COPY = re.compile(rb'{(?:"(?:seq|revision|parent)":\d+,)*"copy_of":')

_part_type = attrgetter("type")


class PreparedMessage(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A message that has been validated, counted and encoded, and is ready to be appended."""

    role: str
    fields: bytes
    """The message's JSON fields without the enclosing braces. `seq` and `inserted_at` are added
    when it is appended."""
    tokens: int
    parts: tuple[PartInfo, ...]
    digest: bytes
    """A 16-byte hash of the message, to tell a retry from a different message with the same id. It
    does not depend on the server's token counts. It may be empty if the message has no id and its
    request no idempotency key."""
    id: str | None = None
    pinned: bool = False
    window_version: int | None = None
    """The version of the window that the model had read when it wrote this message."""
    open: bool = False
    """Whether the message is marked as unfinished, so that an append with the same id replaces it
    while it is the newest message. `stays_open` also covers messages that wait for a tool
    result."""
    files: tuple[FileRef, ...] = ()
    """The stored files that the message refers to, without duplicates."""
    usage: TokenUsage | None = None
    """The token usage that the provider reported. It is kept apart from the encoded JSON in
    `fields`, so that it can be carried over when an update of the message has no usage."""
    at_ms: int = 0
    """The client's timestamp for the message in Unix milliseconds; 0 if not given. It is ignored
    when retries are detected, because a retry may carry a later time."""
    hidden: bool = False
    sources: tuple[tuple[str, int], ...] | None = None
    """The stored messages that this one was made from, as a history tool's result is. Each is
    `(context id, seq)`, with an empty id for its own context. None if they were not looked for."""
    checks: int = 0
    """A bit for each of the app's checks that it has to pass, because a user has sent it."""

    @property
    def copy_of(self) -> int:
        """See `NewMessage.copy_of`."""
        found = _COPY_OF.match(self.fields)
        return 0 if found is None else int(found[1])

    def stays_open(self) -> bool:
        """Whether an append with the same id may replace this message while it is the newest: it is
        marked `open`, or it has a tool part that is still waiting for its result."""
        if self.open:
            return True
        if self.id is None:
            return False
        for part in self.parts:  # noqa: SIM110 - any() is slower, and every append needs this
            if part.kind == CALL_AND_RESULT and not part.ended:
                return True
        return False


def names_origin(body: bytes) -> bool:
    """Whether the JSON of a stored message has `copy_of`."""
    return _STORED_COPY.match(body) is not None


def prepare_message(
    message: NewMessage,
    part_tokens: Sequence[int],
    output_tokens: Mapping[int, int] | None = None,
    needs_digest: bool = True,
    cut_tokens: Sequence[tuple[int, ...]] = (),
    bare_tokens: Sequence[int] = (),
    compressed: Sequence[Compressed | None] = (),
) -> PreparedMessage:
    """Encode a message and combine it with its token counts, ready to be appended.

    A message that adds or removes tools is pinned, because the change must outlive its turn.

    Args:
        part_tokens: The tokens of each part: our counts, or shares of the client's `token_count`.
        output_tokens: By part index, the tokens of the output alone, for parts that hold both a
            tool call and its result.
        needs_digest: May be False if the message has no id and the request no idempotency key.
        cut_tokens: The tokens of each part's truncated forms; empty if no part has any.
        bare_tokens: The tokens of each part without its media; empty if no part has any.
        compressed: The compressed output of each part, or None. All counts of a compressed part
            must refer to its compressed form.
    """
    parts = message.parts
    if len(parts) == 1:
        infos: tuple[PartInfo, ...] = (
            describe_part(parts[0], part_tokens[0], output_tokens[0] if output_tokens else 0),
        )
    else:
        infos = _describe_parts(parts, part_tokens, output_tokens)
    if (
        infos
        and infos[0].blank
        and sets_output_config({"role": message.role, "source": message.source})
    ):
        infos = (msgspec.structs.replace(infos[0], blank=False), *infos[1:])
    if cut_tokens or bare_tokens:
        infos = _with_shortened_costs(infos, cut_tokens, bare_tokens)
    tokens = message.token_count
    if tokens is None:
        tokens = MESSAGE_OVERHEAD_TOKENS + sum(part_tokens)
    if compressed:
        infos = _with_compressed(infos, compressed)
        tokens += saved_tokens(infos)
    id_field = b'"id":%b,' % encode_json(message.id) if message.id is not None else b""
    content = _content_fields(message)
    digest = _digest(message, id_field, content) if needs_digest else b""
    if message.file_key:
        content += key_field(message.file_key)
    if message.window_version is not None:
        # Not part of the digest: a retry may have read the window again.
        content += b',"window_version":%d' % message.window_version
    if message.step_of is not None:
        content += b',"step_of":%b' % encode_json(message.step_of)
    origin_field = COPY_OF % message.copy_of if message.copy_of else b""
    return PreparedMessage(
        message.role,
        b'%b%b%b,"token_count":%d' % (origin_field, id_field, content, tokens),
        tokens,
        infos,
        digest,
        message.id,
        message.pinned or not TOOL_CHANGES.isdisjoint(map(_part_type, infos)),
        message.window_version,
        message.open or (message.id is not None and any(map(is_refused, parts))),
        usage=message.usage,
        at_ms=message.at_ms,
        hidden=message.hidden,
    )


def _describe_parts(
    parts: Sequence[Part], part_tokens: Sequence[int], output_tokens: Mapping[int, int] | None
) -> tuple[PartInfo, ...]:
    outputs = output_tokens or {}
    return tuple(
        describe_part(part, part_tokens[position], outputs.get(position, 0))
        for position, part in enumerate(parts)
    )


def _with_shortened_costs(
    infos: tuple[PartInfo, ...], cut_tokens: Sequence[tuple[int, ...]], bare_tokens: Sequence[int]
) -> tuple[PartInfo, ...]:
    if cut_tokens:
        infos = tuple(
            msgspec.structs.replace(info, cut_tokens=costs)
            for info, costs in zip(infos, cut_tokens, strict=True)
        )
    if bare_tokens:
        infos = tuple(
            msgspec.structs.replace(info, bare_tokens=bare)
            for info, bare in zip(infos, bare_tokens, strict=True)
        )
    return infos


def _with_compressed(
    infos: tuple[PartInfo, ...], compressed: Sequence[Compressed | None]
) -> tuple[PartInfo, ...]:
    return tuple(
        msgspec.structs.replace(info, compressed=form)
        for info, form in zip(infos, compressed, strict=True)
    )


def _content_fields(message: NewMessage) -> bytes:
    """The JSON fields that hold the message's content, without the enclosing braces."""
    content = b'"role":"%b","parts":%b,"metadata":%b' % (
        message.role.encode(),
        encode_json(message.parts),
        encode_json(message.metadata) if message.metadata else b"{}",
    )
    if not message.parts:
        content += b',"erased":true'
    if message.source is not None:
        content += b',"source":%b' % encode_json(message.source)
    return content


def _digest(message: NewMessage, id_field: bytes, content: bytes) -> bytes:
    """Compute `PreparedMessage.digest`, which tells a retry from a different message."""
    hashed = b"%b%b|%d|%d%b" % (
        id_field,
        by_digests(content) if message.file_key else content,
        -1 if message.token_count is None else message.token_count,
        message.pinned,
        b"|open" if message.open else b"",
    )
    if message.open and message.usage is not None:
        # Usage counts only for open messages, because apps resend finished messages without it.
        hashed += message.usage.as_json()
    return blake2b(hashed, digest_size=16).digest()
