"""Each window of the Python client is the app's own copy."""

import copy
import json
import pickle
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from contextstore.core.windows import CACHE_BYTES, WindowCache

KEY = ("chat",)
VALUES = st.recursive(
    st.sampled_from([None, "a", "b", 2]),
    lambda values: st.lists(values, max_size=2) | st.dictionaries(st.sampled_from("xy"), values),
    max_leaves=4,
)
MESSAGES = st.fixed_dictionaries({"content": VALUES})
COPIERS = (copy.copy, copy.deepcopy, lambda value: pickle.loads(pickle.dumps(value)))


def read(cache: WindowCache, kept: int, added: list[Any]) -> Any:
    """The window after a patch that keeps the tools and `kept` messages."""
    held = cache.get(KEY)
    assert held is not None
    patch: dict[str, Any] = {"base": "b", "keep": {}, "messages": json.loads(json.dumps(added))}
    if held.members:
        patch["keep"] = {"messages": kept, "tools": True, "config": True}
    else:
        patch |= {"tools": [{"name": []}], "config": {"tools": []}}
    return cache.complete(KEY, held, patch)


def containers(value: Any) -> Iterator[Any]:
    if isinstance(value, dict | list):
        yield value
        for each in value.values() if isinstance(value, dict) else value:
            yield from containers(each)


def change(part: Any, data: st.DataObject) -> None:
    """Add to a dictionary or a list, empty it, or remove or replace one of its values."""
    keys = list(part) if isinstance(part, dict) else range(len(part))
    how = data.draw(st.sampled_from(["add", "clear", "remove", "replace"] if keys else ["add"]))
    mark: Any = {"mark": []}
    if how == "add":
        part.update(mark) if isinstance(part, dict) else part.append(mark)
    elif how == "clear":
        part.clear()
    elif how == "remove":
        del part[data.draw(st.sampled_from(keys))]
    else:
        part[data.draw(st.sampled_from(keys))] = mark


def use(held: list[Any], data: st.DataObject) -> None:
    """Change some of what an app holds, and keep only some parts or copies of it."""

    def any_part() -> Any:
        parts = list(containers(held))[1:]
        return parts[data.draw(st.integers(0, len(parts) - 1))]

    for _ in range(data.draw(st.integers(0, 3))):
        change(any_part(), data)
    parts = [any_part() for _ in range(data.draw(st.integers(0, 2)))]
    parts += [data.draw(st.sampled_from(COPIERS))(any_part())] if data.draw(st.booleans()) else []
    held[:] = [each for each in held if data.draw(st.integers(0, 2)) == 2] + parts


@pytest.mark.slow
@given(st.data())
def test_w8_a_window_is_right_and_shares_nothing_whatever_the_app_holds_or_changes(
    data: st.DataObject,
) -> None:
    cache = WindowCache(CACHE_BYTES)
    messages: list[Any] = []
    held: list[Any] = []
    for _ in range(8):
        kept = max(0, len(messages) - data.draw(st.sampled_from([0, 0, 1, 3])))
        added = data.draw(st.lists(MESSAGES, max_size=2))
        messages[kept:] = added
        before = json.dumps(held)

        window = read(cache, kept, added)

        assert window == {"messages": messages, "tools": [{"name": []}], "config": {"tools": []}}
        assert set(map(id, containers(window))).isdisjoint(map(id, containers(held)))
        assert json.dumps(held) == before
        held.append(window)
        del window
        use(held, data)


@pytest.mark.parametrize(
    "edit", [{"a": True, "b": 2}, {"a": 1.0, "b": 2}, {"b": 2, "a": 1}], ids=str
)
def test_w8_an_edit_that_python_finds_equal_does_not_reach_a_later_window(edit: Any) -> None:
    cache = WindowCache(CACHE_BYTES)
    message = read(cache, 0, [{"a": 1, "b": 2}])["messages"][0]
    message.clear()
    message.update(edit)
    del message

    for _ in range(3):
        assert json.dumps(read(cache, 1, [])["messages"]) == '[{"a": 1, "b": 2}]'


def test_segments_belong_to_the_app_and_take_no_room_in_the_cache() -> None:
    cache = WindowCache(CACHE_BYTES)
    segments = [{"type": "gap", "from_seq": seq, "to_seq": seq} for seq in range(1000)]
    patch = {"base": "b", "keep": {}, "messages": [], "segments": segments}

    assert cache.complete(KEY, cache.get(KEY), patch)["segments"] is segments
    assert cache.size_bytes < len(segments)
