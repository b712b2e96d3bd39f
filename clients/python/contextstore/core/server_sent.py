"""Parses server-sent events, from a node or from a model's provider. This module does no I/O.

Source: https://html.spec.whatwg.org/multipage/server-sent-events.html#event-stream-interpretation
"""

from codecs import BOM_UTF8
from collections.abc import Iterator


class Lines:
    """Parses the bytes of one response, which may be cut anywhere."""

    def __init__(self, unnamed: str = "message") -> None:
        """`unnamed` is the name that an event without one gets."""
        self._unnamed = unnamed
        self._is_first_line = True
        self._rest = bytearray()
        """The beginning of a line whose end has not arrived."""
        self._is_after_cr = False
        self._name = ""
        self._data: list[bytearray] = []

    def events(self, piece: bytes) -> Iterator[tuple[str, str]]:
        """Yield `(name, data)` for each event that this piece completes. Raises `ValueError` for an
        event that is not UTF-8."""
        for line in self._whole_lines(piece):
            if self._is_first_line:
                line, self._is_first_line = line.removeprefix(BOM_UTF8), False
            field, _, value = line.partition(b":")
            if field == b"data":
                self._data.append(value.removeprefix(b" "))
            elif field == b"event":
                self._name = value.removeprefix(b" ").decode()
            elif not line:
                name, data = self._name, self._data
                self._name, self._data = "", []
                if data or name == "error":  # Anthropic's SDK needs no data for that.
                    yield name or self._unnamed, b"\n".join(data).decode()

    def _whole_lines(self, piece: bytes) -> list[bytearray]:
        if not piece:
            return []
        # A CR has ended its line already, so the LF of the same pair must not end another.
        self._rest += piece.removeprefix(b"\n") if self._is_after_cr else piece
        self._is_after_cr = piece.endswith(b"\r")
        if b"\n" not in piece and b"\r" not in piece:  # A line with a file has thousands of pieces.
            return []
        lines = self._rest.splitlines()
        is_cut = bool(lines) and not self._rest.endswith((b"\n", b"\r"))
        self._rest = lines.pop() if is_cut else bytearray()
        return lines
