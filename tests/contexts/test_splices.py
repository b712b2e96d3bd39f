"""Splices make the new bytes from the old ones, and have little more than what is new."""

import json

from hypothesis import given
from hypothesis import strategies as st

from context_node.state.shard.splices import find_splices, spliced

blocks = st.lists(st.sampled_from([b"a" * 40, b"ab" * 30, bytes(range(70)), b"x"])).map(b"".join)


@given(blocks, blocks)
def test_splices_give_the_new_bytes(old: bytes, new: bytes) -> None:
    assert spliced(old, find_splices(old, new)) == new


def test_two_strings_that_grow_cost_their_new_text() -> None:
    one, two = (" ".join(map(str, range(start, start + 3000))) for start in (0, 5000))
    old = json.dumps({"seq": 1, "a": one, "sum": 123, "b": two, "count": 5}).encode()
    new = json.dumps({"a": one + " more", "sum": 98, "b": two + " too", "count": 7}).encode()
    assert sum(len(each) for each in find_splices(old, new) if isinstance(each, bytes)) < 150
