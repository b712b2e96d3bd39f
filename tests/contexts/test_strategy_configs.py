"""Configurations of strategies: what is accepted, and how errors name the invalid field."""

from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from context_windows.compaction.strategies import STRATEGY_NAMES, parse_strategy
from context_windows.errors import InvalidPolicyError


def test_a_policy_resource_can_name_every_strategy() -> None:
    path = Path(__file__).parents[2] / "crds/contextstore.dev_contextpolicies.yaml"
    (version,) = yaml.safe_load(path.read_text("utf-8"))["spec"]["versions"]
    fields = version["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]
    assert tuple(sorted(fields["strategy"]["enum"])) == STRATEGY_NAMES


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("plugin", "use 'webhook'"),
        ("worker", "use 'manual'"),
        ("clear_tool_results", '{"clear_tool_results": true}'),
        ("clear_media", '{"clear_media": true}'),
        ("pipeline", "the options skip_parts, "),
    ],
)
def test_the_error_for_a_former_strategy_says_what_to_write(name: str, advice: str) -> None:
    with pytest.raises(InvalidPolicyError, match=advice):
        parse_strategy(name, {})


def test_the_error_for_a_wrong_option_lists_its_fields() -> None:
    with pytest.raises(InvalidPolicyError, match="valid: an object with kinds, keep_last"):
        parse_strategy("last_n", {"skip_parts": True})


def test_a_checksum_covers_the_options_but_not_the_endpoint_or_the_prompt() -> None:
    model = {"endpoint": "https://a", "model": "m"}
    options: list[dict[str, Any]] = [
        {},
        {"keep_first": 1},
        {"identifiers": True},
        {"compress": "json"},
        {"skip_parts": {"kinds": ["image"]}},
        {"clear_media": True},
        {"clear_tool_results": True},
        {"clear_tool_results": {"keep_last": 1}},
    ]
    for name, config in (("last_n", {}), ("manual", {}), ("summarize", model)):
        checksums = {parse_strategy(name, config | each).checksum for each in options}
        assert len(checksums) == len(options), name
    other = {"endpoint": "https://b", "model": "n", "prompt": "Be brief."}
    assert len({parse_strategy("summarize", each).checksum for each in (model, other)}) == 1


class TestParsing:
    @pytest.mark.parametrize(
        ("name", "config", "field"),
        [
            ("last_m", {}, "strategy"),
            ("summarize", {}, "config"),
            ("last_n", {"limit": 0}, "config.limit"),
            ("last_n", {"limit": -1}, "config.limit"),
            ("last_n", {"limit": 1_000_001}, "config.limit"),
            ("last_n", {"limit": "20"}, "config.limit"),
            ("last_n", {"limit": 1.5}, "config.limit"),
            ("last_n", {"limits": 20}, "config"),
            ("skip_parts", {}, "config.kinds"),
            ("skip_parts", {"kinds": []}, "config.kinds"),
            ("skip_parts", {"kinds": [""]}, "config.kinds"),
            ("skip_parts", {"kinds": "tool"}, "config.kinds"),
            ("skip_parts", {"kinds": ["a"], "skip_kinds": ["a"]}, "config.kinds"),
            ("skip_parts", {"kinds": ["a"], "keep_last": -1}, "config.keep_last"),
            ("manual", {"limit": 3}, "config"),
            ("semantic", {"limit": 0}, "config.limit"),
            ("agent", {"keep_first": 101}, "config.keep_first"),
            *(
                ("manual", {option: value}, f"config.{option}{field}")
                for option, value, field in (
                    ("clear_tool_results", {"keep_last": -1}, ".keep_last"),
                    ("clear_tool_results", {"clear_at_least": -1}, ".clear_at_least"),
                    ("clear_tool_results", {"exclude_tools": [1]}, ".exclude_tools[0]"),
                    ("clear_tool_results", {"exclude_tools": [""]}, ".exclude_tools"),
                    ("clear_tool_results", {"limit": 3}, ""),
                    ("clear_media", {"keep_last": -1}, ".keep_last"),
                    ("clear_media", 3, ""),
                    ("skip_parts", True, ""),
                    ("skip_parts", {"kinds": []}, ".kinds"),
                )
            ),
        ],
    )
    def test_s1_an_invalid_config_is_refused_with_the_path_of_the_field(
        self, name: str, config: dict[str, Any], field: str
    ) -> None:
        with pytest.raises(InvalidPolicyError) as caught:
            parse_strategy(name, config)
        assert caught.value.details["field"] == field, caught.value.message

    JSON = st.recursive(
        st.none()
        | st.booleans()
        | st.integers(-(2**70), 2**70)
        | st.floats()
        | st.text(max_size=5),
        lambda inner: (
            st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=5), inner, max_size=4)
        ),
        max_leaves=12,
    )
    FIELDS = st.sampled_from(
        [
            "limit",
            "kinds",
            "skip_kinds",
            "keep_last",
            "exclude_tools",
            "clear_at_least",
            "skip_parts",
            "clear_media",
            "clear_tool_results",
        ]
    )

    @pytest.mark.slow
    @given(
        name=st.sampled_from([*STRATEGY_NAMES, "summarize", "", "x"]),
        config=st.dictionaries(
            FIELDS | st.text(max_size=5),
            JSON | st.dictionaries(FIELDS, JSON, max_size=3),
            max_size=4,
        ),
    )
    def test_s1_parsing_returns_a_strategy_or_names_the_invalid_field(
        self, name: str, config: dict[str, Any]
    ) -> None:
        try:
            parse_strategy(name, config)
        except InvalidPolicyError as error:
            assert error.message and error.details["field"]
