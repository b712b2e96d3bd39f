"""Each entry of `omitted` has the code of its kind."""

import re
from pathlib import Path
from typing import Any, get_args

import pytest

from context_windows.formats import FORMATS, write_window
from context_windows.formats.omissions import OmissionCode
from support.formats.stored_messages import stored

Json = dict[str, Any]

CLAUDE = "claude-opus-4-5"
ASKED = {"role": "user", "content": "And?"}
ANSWER = {"role": "assistant", "content": "So."}
TEXT = {"type": "text", "text": "Look."}
THOUGHT = {"type": "thinking", "thinking": "Hm.", "signature": "c2ln"}
CITED = TEXT | {"citations": [{"type": "char_location", "document_index": 0, "cited_text": "x"}]}


def user(*blocks: Json) -> Json:
    return {"role": "user", "content": list(blocks)}


def assistant(*blocks: Json) -> Json:
    return {"role": "assistant", "content": list(blocks)}


def image(name: str) -> Json:
    return {"type": "image", "source": {"type": "url", "url": f"https://a.test/{name}"}}


def call(id: str = "a", arguments: str = "{}") -> Json:
    function = {"name": "look", "arguments": arguments}
    return {
        "role": "assistant",
        "tool_calls": [{"id": id, "type": "function", "function": function}],
    }


def result(id: str = "a") -> Json:
    return {"role": "tool", "tool_call_id": id, "content": "rain"}


def codes(messages: list[Json], format: str, model: str | None, **settings: Any) -> set[str]:
    return {each["code"] for each in write_window(messages, format, model, **settings).omitted}


CASES: dict[OmissionCode, list[Json]] = {
    "media_unsupported": [user(image("a.svg"))],
    "media_over_limit": [user(*[image("a.png")] * 101)],
    "media_unreadable": [
        user({"type": "image_url", "image_url": {"url": "data:image/png;base64,"}})
    ],
    "reasoning_dropped": [ASKED, assistant(TEXT, THOUGHT)],
    "part_dropped": [{"role": "user", "parts": [TEXT, {"type": "hologram"}]}],
    "field_dropped": [ASKED | {"name": "ann"}],
    "call_missing": [ASKED, result()],
    "superseded": [ASKED, call(), result(), result()],
    "blank": [user(TEXT, {"type": "text", "text": " "})],
    "citation_changed": [ASKED, assistant(CITED)],
    "cache_mark_changed": [user(*[TEXT | {"cache_control": {"type": "ephemeral"}}] * 5)],
    "role_changed": [ASKED, ANSWER, {"role": "system", "content": "Be brief."}],
    "renamed": [ASKED, call("a.b"), result("a.b")],
    "moved": [ASKED, call(), ASKED, result()],
    "converted": [ASKED, call(arguments="[1]"), result()],
    "result_missing": [ASKED, call(), ASKED],
    "placeholder_added": [ANSWER, ASKED],
}


@pytest.mark.parametrize("code", CASES)
def test_a_change_has_the_code_of_its_kind(code: OmissionCode) -> None:
    assert codes(stored(CASES[code]), "anthropic", CLAUDE) == {code}


def test_a_cut_a_join_and_a_lost_tool_have_their_codes() -> None:
    (asked,) = stored([ASKED])

    assert codes([asked | {"shortened": True}], "anthropic", CLAUDE) == {"truncated"}
    assert codes(stored([ASKED, ASKED]), "bedrock", CLAUDE) == {"joined"}
    assert codes([asked], "anthropic", CLAUDE, tools=[{"type": "web_search"}]) == {"tool_dropped"}


@pytest.mark.parametrize("format", sorted(set(FORMATS) - {"parts", "anthropic"}))
def test_another_models_reasoning_has_one_code_in_all_formats(format: str) -> None:
    answer = assistant(THOUGHT, TEXT) | {"metadata": {"model": CLAUDE}}

    assert codes(stored([ASKED, answer, ASKED]), format, "gpt-5.2") == {"reasoning_dropped"}


def test_the_documentation_defines_each_code_once() -> None:
    page = (Path(__file__).parents[2] / "docs/reference/http.md").read_text(encoding="utf-8")
    section = page.partition("## Codes of omissions")[2].partition("\n#")[0]

    assert re.findall(r"^\| `(\w+)`", section, re.MULTILINE) == list(get_args(OmissionCode))
