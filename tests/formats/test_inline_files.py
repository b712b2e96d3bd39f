"""Finding files in JSON that is not parsed yet."""

import base64
import json
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from context_node.state.messages.inline_files import (
    MEDIA_CHARS_MIN,
    OTHER_CHARS_MIN,
    find_files,
    written,
)

PNG = b"\x89PNG"
AROUND = st.lists(
    st.sampled_from(["\\", "\n", "é", '"', "/", "a", "_", "=", " ", "u002b", "w" * 70, "+" * 9000]),
    max_size=6,
).map("".join)


def spelled(content: bytes, is_url_safe: bool, is_padded: bool, line_break: str) -> str:
    text = (base64.urlsafe_b64encode if is_url_safe else base64.b64encode)(content).decode()
    text = text if is_padded else text.rstrip("=")
    return line_break.join(text[at : at + 76] for at in range(0, len(text), 76))


@pytest.mark.slow
@settings(max_examples=60)
@given(
    st.sampled_from([12_400, 49_148, 49_149, 49_150, 70_001]),
    st.tuples(st.booleans(), st.booleans(), st.sampled_from(["", "", "\n", "\r\n"])),
    st.sampled_from([("", ""), ("/", r"\/"), ("+", r"\u002B"), ("=", r"\u003d")]),
    AROUND,
    AROUND,
)
def test_a_file_is_found_in_any_spelling_and_written_back_as_the_same_string(
    size: int, spelling: tuple[bool, bool, str], escape: tuple[str, str], before: str, after: str
) -> None:
    content = PNG + Random(size).randbytes(size)
    text = spelled(content, *spelling)
    value = [f"{before},{text} {after}", f"{before}{text}{after}"]
    body = json.dumps(value).replace(*escape).encode()

    files = [file for file in find_files(body, len(body)) if file]

    assert b"".join(files[0].content) == content
    for file in reversed(files):
        again = b"".join(written(file.content, file.spelling))
        body = body[: file.start] + again + body[file.end :]
    assert json.loads(body) == value


def test_short_base64_and_base64_that_no_encoder_writes_are_no_files() -> None:
    long = "A" * OTHER_CHARS_MIN
    small_picture = base64.b64encode(PNG + bytes(MEDIA_CHARS_MIN // 2)).decode()
    texts = [small_picture, long[4:], long + "A", long + "AB==", long + "+_AA", long]

    body = json.dumps(texts).encode()

    assert [file.end for file in find_files(body, len(body)) if file] == [len(body) - 2]
