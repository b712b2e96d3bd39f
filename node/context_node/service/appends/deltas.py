"""Lets clients of release 0.2 save a streaming message by sending only its new text (a delta).
Newer clients are served by `service.answers`.

The leader adds the text to the stored message, and writes the whole message to the Raft log,
because the Raft command for deltas (`GrowMessage`) is being retired.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, cast

import msgspec

from context_node.cluster.replication.command_needs import id_rows
from context_node.service.appends.appends import Appends
from context_node.service.lookups import find_context
from context_node.service.routing import RETRIES_MAX, On, Operations, write
from context_node.state.api.errors import (
    IdempotencyConflict,
    InvalidRequest,
    TooLarge,
    Unavailable,
    Unprocessable,
    VersionConflict,
)
from context_node.state.api.requests import Append, Delta
from context_node.state.api.results import Appended
from context_node.state.apply.deltas import check_base
from context_node.state.shard.message_ids import DIGEST_BYTES
from context_windows import formats
from context_windows.messages.file_stubs import STUB_CHARS, parse_stub
from context_windows.messages.parts import check_part, encode_json
from context_windows.preparation.new_messages import NewMessage


@dataclass(kw_only=True, eq=False)
class Deltas(Operations):
    """Lets clients of release 0.2 save a streaming message by sending only its new text."""

    appends: Appends

    @write(On.SHARD_LEADER)
    async def append_delta(self, context_id: str, delta: Delta) -> Appended:
        """Add text to a stored message that is still streaming. Safe to retry.

        Raises the same errors as appending a message, and also:

        - `MessageNotFound` if the message does not exist.
        - `VersionConflict` if it is finished, or has changed since the client last saved it.
        - `Unprocessable` if `delta` adds text to a field that is not a string.
        - `TooLarge` if the message would exceed its size limit.
        """
        # The idempotency key is derived from the delta, so that a retry cannot add its text twice.
        asked = msgspec.msgpack.encode([delta.base_version, delta.changes, delta.open])
        digest = blake2b(asked, digest_size=DIGEST_BYTES).digest()
        key = "delta " + blake2b(delta.message_id.encode(), key=digest, digest_size=16).hexdigest()
        for _ in range(RETRIES_MAX):
            replica, context = await find_context(self.shards, context_id)
            if known := context.fresh_keys.get(key) or replica.store.key(context.ordinal, key):
                return cast(Appended, known.result)
            row = id_rows(context, [delta.message_id], replica.store).get(delta.message_id)
            now_ms = replica.machine.clock_ms
            if first := check_base(context, row, delta.base_version, digest, now_ms):
                return first  # A leader of 0.2 has applied it.
            assert row is not None
            message = _grown(msgspec.json.decode(context.recent_row(row.seq)[1]), delta)
            request = Append([message], if_version=context.meta.version, key=key)
            with suppress(VersionConflict, IdempotencyConflict):  # Another write came first.
                return await self.appends.append(context_id, request)
        raise Unavailable("Other writes keep changing the context; retry.", retry_after_s=1)


def _grown(stored: dict[str, Any], delta: Delta) -> NewMessage:
    """Return a stored streaming message with the new text in `delta` added. Raises an `ApiError` if
    the result is invalid or too large."""
    if sum([len(change.text) for change in delta.changes]) > delta.message_bytes_max:
        raise _too_large("message", delta.message_bytes_max)
    try:
        parts, metadata, source = _changed(stored, delta)
        for index, part in enumerate(parts):
            check_part(part, f"message.parts[{index}]")
    except formats.FormatError as error:
        raise InvalidRequest(str(error), field="changes") from None
    if len(encode_json(metadata)) > delta.metadata_bytes_max:
        raise _too_large("message.metadata", delta.metadata_bytes_max)
    if len(encode_json((parts, metadata, source))) > delta.message_bytes_max:
        raise _too_large("message", delta.message_bytes_max)
    return NewMessage(
        stored["role"],
        parts,
        metadata,
        id=delta.message_id,
        source=source,
        window_version=delta.window_version if stored["role"] == "assistant" else None,
        open=delta.open,
        file_key=stored.get("file_key", ""),
    )


def _changed(stored: dict[str, Any], delta: Delta) -> tuple[Any, Any, Any]:
    """Add newly streamed text (`delta`) to a stored message.

    Returns the updated `(content blocks, metadata, source)`. `source` describes the format in which
    the client sent the message, such as OpenAI's, and may be None.
    """
    # The paths in a delta refer to the message as the client sent it, for example in OpenAI's
    # format.
    source = stored.get("source")
    original = {"parts": stored["parts"], "metadata": stored["metadata"]}
    if source is not None:
        original = formats.as_it_came(stored)
    for index, change in enumerate(delta.changes):
        path = change.path
        if source is None and list(path) == ["content"]:
            path = ["parts", 0, "text"]  # A role and a text need no source.
        try:
            original = _with_text(original, path, change.text)
        except LookupError:
            name = f"changes[{index}].path"
            raise Unprocessable(
                f"{name} leads to no string of the message; append the whole message.", field=name
            ) from None
    if source is None:
        return original["parts"], original["metadata"], None
    (read,) = formats.read(original, source["format"])
    if (read.id, read.role) != (delta.message_id, stored["role"]):
        raise Unprocessable("A delta cannot change the id or the role.", field="changes")
    return read.parts, read.metadata, read.source


def _too_large(name: str, bytes_max: int) -> TooLarge:
    return TooLarge(
        f"With this delta, {name} would have more than {bytes_max} bytes.",
        field=name,
        bytes_max=bytes_max,
    )


def _with_text(value: Any, path: Sequence[str | int], text: str) -> Any:
    """Return a copy of a JSON value with `text` appended to the string at `path`.

    Raises `LookupError` if there is no such string, or if it stands for an attached file rather
    than text.
    """
    if not path and type(value) is str and not parse_stub(value[-STUB_CHARS:]):
        return value + text
    if not path or (type(value), type(path[0])) not in ((dict, str), (list, int)):
        raise LookupError(path)
    copy = value.copy()
    copy[path[0]] = _with_text(value[path[0]], path[1:], text)
    return copy
