"""Reads server-sent events as model servers write them, with one line of JSON for each event."""


class LineBuffer:
    """Joins the fragments of a stream into lines. `rest` is the line that has not ended yet."""

    def __init__(self) -> None:
        self.rest = bytearray()

    def feed(self, fragment: bytes) -> list[bytes]:
        """Return the lines that this fragment completes, without their newlines."""
        self.rest += fragment
        if b"\n" not in fragment:  # Searching `rest` again would take quadratic time.
            return []
        *lines, self.rest = self.rest.split(b"\n")
        return [bytes(line) for line in lines]


def event_data(line: bytes) -> bytes:
    """Return the value of a `data` line. It is empty for other lines, such as comments."""
    return line.removeprefix(b"data:").strip() if line.startswith(b"data:") else b""
