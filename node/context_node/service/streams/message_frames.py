"""Makes the frames of one stream's messages: whole ones, and deltas of the message that it has.

Invariant: a delta describes the data of the stream's last `message` frame, after the deltas since.
It has no stub, because only whole messages get their files.
"""

from typing import Any

import msgspec

from context_node import formats
from context_node.contexts.api.views import Frame
from context_node.messages.file_stubs import SIGN, may_have_files
from context_node.messages.parts import encode_json

_decode = msgspec.json.Decoder().decode


class MessageFrames:
    """`message` frames have stored messages. `delta` frames describe them as `shown` in
    `format`."""

    def __init__(self, format: str) -> None:
        self._format = format
        self._seq = 0
        self._last: bytes | dict[str, Any] = b""
        """The message with that seq, as the consumer has it. It is decoded when it grows."""

    def forget(self) -> None:
        """Make the next frame a whole message."""
        self._seq, self._last = 0, b""

    def frame(self, seq: int, body: bytes) -> Frame:
        """The next frame of the stream, for this form of a message."""
        last, is_known = self._last, seq == self._seq
        self._seq, self._last = seq, body
        if is_known:
            old = shown(last, self._format) if isinstance(last, bytes) else last
            self._last = new = shown(body, self._format)
            if old.keys() <= new.keys():
                delta = {"seq": seq, "revision": new["revision"], "changes": _changes(old, new, ())}
                data = encode_json(delta)
                if not (may_have_files(body) and SIGN.encode() in data):
                    return Frame("delta", seq, data)
        return Frame("message", seq, body)


def shown(body: bytes, format: str) -> dict[str, Any]:
    """A stored message as JSON. In the format of an SDK: `{"seq", "messages"}`, with `revision` if
    the message has grown, and `erased`."""
    stored: dict[str, Any] = _decode(body)
    if format == formats.PARTS:
        return stored
    position: dict[str, Any] = {
        name: stored[name] for name in ("seq", "revision", "erased") if name in stored
    }
    return {**position, "messages": formats.write_history([stored], format)}


def _changes(old: Any, new: Any, path: tuple[str | int, ...]) -> list[dict[str, Any]]:
    """What makes `old` into `new`: `text` for the end of a string, or a new `value`."""
    if type(old) is type(new):
        if old == new:
            return []
        if type(new) is str and new.startswith(old):
            return [{"path": path, "text": new[len(old) :]}]
        if type(new) is dict and old.keys() <= new.keys():
            pairs = [(name, old.get(name, ...), each) for name, each in new.items()]
            return [change for name, a, b in pairs for change in _changes(a, b, (*path, name))]
        if type(new) is list and len(old) == len(new):
            both = enumerate(zip(old, new, strict=True))
            return [change for at, (a, b) in both for change in _changes(a, b, (*path, at))]
    return [{"path": path, "value": new}]
