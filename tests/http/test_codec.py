"""Compares the JSON decoder with the parser of the standard library."""

import json
from typing import Any

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from context_node.http import compression
from context_node.http.schema import parsing
from context_node.state.api.errors import InvalidRequest
from support.machine.effort import examples

ANYTHING = msgspec.json.Decoder(Any)
DEPTH_MAX = 5

values = st.recursive(
    st.none() | st.booleans() | st.integers(parsing.INTEGER_MIN,
    parsing.INTEGER_MAX) | st.text() | st.text("[]{}\"\\,:"),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text("[]{}\"\\ab"), inner,
    max_size=4),
    max_leaves=60,
)  # fmt: skip


def depth(value: Any) -> int:
    if isinstance(value, dict):
        return 1 + max((depth(one) for one in value.values()), default=0)
    if isinstance(value, list):
        return 1 + max((depth(one) for one in value), default=0)
    return 0


@pytest.mark.slow
@pytest.mark.generated
@settings(max_examples=examples(1_000))
@given(values, st.booleans())
def test_only_values_nested_too_deep_are_rejected(value: Any, ascii_only: bool) -> None:
    data = json.dumps(value, ensure_ascii=ascii_only).encode()
    try:
        decoded = parsing.decode(data, ANYTHING, DEPTH_MAX)
    except InvalidRequest as error:
        assert depth(value) > DEPTH_MAX, error.message
    else:
        assert depth(value) <= DEPTH_MAX
        assert decoded == value


@pytest.mark.slow
@settings(max_examples=300)
@given(st.binary(max_size=60) | st.text('[]{}",:\\u0189dDef-+.eEtrn ', max_size=60).map(str.encode))
@example(b'"\\')
@example(b'"' + b"\\" * 9)
def test_any_bytes_are_rejected_or_decoded_like_the_standard_library(data: bytes) -> None:
    try:
        decoded = parsing.decode(data, ANYTHING, 3)
    except InvalidRequest:
        return
    assert json.loads(data) == decoded


@given(st.integers())
def test_only_integers_within_64_bits_are_accepted(number: int) -> None:
    data = b'{"a":[%d]}' % number
    try:
        assert parsing.decode(data, ANYTHING, 3) == {"a": [number]}
    except InvalidRequest:
        assert not parsing.INTEGER_MIN <= number <= parsing.INTEGER_MAX
    else:
        assert parsing.INTEGER_MIN <= number <= parsing.INTEGER_MAX


@given(st.text("gzipstd,;q=0.19* ", max_size=40))
def test_any_accept_encoding_selects_a_supported_coding(header: str) -> None:
    assert compression.choose(header) in ("", "gzip", "zstd")
