"""Messages of a history as the SDK of a client takes them, from the JSON that the service
returns."""

from collections.abc import Sequence

import msgspec

from context_node import formats
from context_node.contexts.api.errors import InvalidRequest
from context_node.service.streams.message_frames import shown

_decode = msgspec.json.Decoder().decode
_encode = msgspec.json.Encoder().encode


def check_format(format: str, field: str = "format") -> None:
    """Raise `InvalidRequest`, with the list of all formats, if there is no such format."""
    if format not in formats.FORMATS:
        raise InvalidRequest(
            f"{field} must be one of {', '.join(formats.FORMATS)}.",
            field=field,
            formats=list(formats.FORMATS),
        )


def history_as(messages: Sequence[bytes], format: str) -> list[bytes]:
    """The JSON of each message in another format. One message may become several."""
    stored = _decode(b"[%b]" % b",".join(messages))
    return [_encode(message) for message in formats.write_history(stored, format)]


def page_as(messages: Sequence[bytes], format: str) -> bytes:
    """The members `messages`, `seqs` and `metadata` of a page in another format, as JSON without
    braces."""
    stored = _decode(b"[%b]" % b",".join(messages))
    traced = formats.trace_history(stored, format)
    page = {
        "messages": [each.message for each in traced],
        "seqs": [each.origin["seq"] for each in traced],
        "metadata": {each["seq"]: each["metadata"] for each in stored if each.get("metadata")},
    }
    if erased := [each["seq"] for each in stored if each.get("erased")]:
        page["erased"] = erased
    return _encode(page)[1:-1]


def message_as(message: bytes, format: str) -> bytes:
    """The JSON of one stored message in another format: `{"seq", "messages"}`, with
    `revision` if the message has grown."""
    return _encode(shown(message, format))
