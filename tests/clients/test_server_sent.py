"""The client's parser of server-sent events follows the standard, wherever a stream is cut."""

import pytest

from contextstore.core.server_sent import Lines

STREAM = """\
: a heartbeat

event: without data

data: Grüße\u2028

event: delta
id: 7
data:one
: a comment
data:  two

data

data: never ended
"""


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("size", [1, 2, 7, 1_000])
def test_events_are_read_from_pieces_of_any_size(end: str, size: int) -> None:
    body = STREAM.replace("\n", end).encode()
    pieces = [body[start : start + size] for start in range(0, len(body), size)]
    lines = Lines()

    events = [event for piece in pieces for event in lines.events(piece)]

    assert events == [("message", "Grüße\u2028"), ("delta", "one\n two"), ("message", "")]
