"""No message of a client, however wrong, raises anything but an error that names its field."""

import json
from random import Random
from typing import Any

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from context_node.state.messages.histories import write_history
from context_windows.formats import FORMATS, FormatError, read, write_window
from context_windows.messages.parts import check_part
from formats.test_anthropic import MESSAGES as ANTHROPIC_MESSAGES
from formats.test_history import MESSAGES
from formats.test_openai import MESSAGES as OPENAI_MESSAGES
from support.machine.effort import examples

GOOD = [(format, message) for format, messages in MESSAGES.items() for message in messages]
GOOD += [("openai", message) for message in OPENAI_MESSAGES]
GOOD += [("anthropic", message) for message in ANTHROPIC_MESSAGES]
ODD: list[Any] = [
    None,
    "",
    " ",
    "x",
    0,
    1.5,
    True,
    [],
    {},
    [None],
    [[]],
    {"type": 1},
    {"type": "x"},
]


def spoilt(value: Any, random: Random) -> Any:
    """The value with some of what is in it replaced or left out."""
    if random.random() < 0.06:
        return random.choice(ODD)
    if isinstance(value, list):
        return [spoilt(each, random) for each in value]
    if isinstance(value, dict):
        kept = (name for name in value if random.random() > 0.04)
        return {name: spoilt(value[name], random) for name in kept}
    return value


def is_stored(parts: list[Any]) -> bool:
    """Whether the store takes such parts."""
    try:
        for part in parts:
            check_part(part)
    except FormatError:
        return False
    return True


@pytest.mark.generated
@settings(max_examples=examples(2_500))
@given(st.randoms(use_true_random=False), st.sampled_from(GOOD), st.booleans())
def test_a_spoilt_message_is_refused_or_written(
    random: Random, good: tuple[str, Any], says_format: bool
) -> None:
    format, message = good
    message = spoilt(json.loads(json.dumps(message)), random)
    assume(not isinstance(message, list))  # that would be several messages
    try:
        (incoming,) = read(message, format if says_format else None)
    except FormatError as error:
        assert str(error)
        return
    if not is_stored(incoming.parts):
        return
    stored = {"seq": 1, **incoming._asdict()}
    for each in FORMATS:
        json.dumps(write_window([stored], each).body)
    if says_format:
        assert write_history([stored], format) == [message]
