"""`HistoryTools` gives a model back what its window leaves out."""

import json
import re
from functools import partial
from typing import Any

import pytest

from context_windows import HistoryTools, convert, fit
from context_windows.api.request_types import Format
from context_windows.formats import FORMATS
from context_windows.formats.writing.preamble import definitions
from context_windows.messages.cuts import CUT_TEXT, HINTED_CUT_TEXT
from context_windows.messages.parts import COSTLY_SEQ, HINTED_PLACEHOLDER_TEXT, PLACEHOLDER_TEXT
from context_windows.preparation.costs import preamble_sizes
from context_windows.preparation.tool_hints import LIST_HINT
from context_windows.tokens import TOKENIZERS, count_text, count_tools
from context_windows.window.preambles import Preamble

ROWS = "".join(f"row {number} is ok\n" for number in range(600))
LOG = f"{ROWS}The parcel P-77 is in Évora.\n{ROWS}"


def step(id: str, name: str, arguments: str, result: str) -> list[dict[str, Any]]:
    call = {"id": id, "type": "function", "function": {"name": name, "arguments": arguments}}
    return [
        {"role": "assistant", "tool_calls": [call]},
        {"role": "tool", "tool_call_id": id, "content": result},
    ]


HISTORY = [{"role": "user", "content": "Track my order."}, *step("c1", "track", "{}", LOG)]
CHAT = [{"role": "user", "content": "Count."}, {"role": "assistant", "content": ROWS[:500]}]
LONG = [*CHAT * 8, *HISTORY]


def search(messages: list[Any], query: str, **more: Any) -> list[str]:
    return HistoryTools(messages).call("search_history", {"query": query, **more}).split("\n")[1:]


@pytest.mark.parametrize(
    "format", ["openai", "openai-responses", "anthropic", "gemini", "bedrock", "langchain"]
)
def test_the_number_in_a_marker_leads_to_the_omitted_text(format: Format) -> None:
    # A nested list is one element, but has a number for each of its messages.
    history = [convert(HISTORY, format=format).messages]
    window = str(fit(history, model="gpt-5.2", budget=1_000, format="openai").messages)
    (seq,) = re.findall(r"of message seq (\d+) omitted", window)

    result = HistoryTools(history).call("read_message", {"seq": seq, "find": "p-77"})

    assert "Évora" not in window and "P-77 is in Évora" in result and len(result) < 4_100
    (match,) = search(history, "where are the parcels? evora")
    assert match.startswith(f"#{seq} ") and "P-77 is in Évora" in match and len(match) < 230


def test_the_pages_of_a_message_make_up_the_whole() -> None:
    tools, pages, offset = HistoryTools(HISTORY, chars_max=3_000), list[str](), None
    while not pages or offset:
        title, _, text = tools.call("read_message", {"seq": 3, "offset": offset}).partition("\n")
        pages.append(text)
        offset = (found := re.search(r"with offset (\d+)", title)) and found[1]
    assert "".join(pages) == LOG and max(map(len, pages)) == 3_000


def test_words_that_stand_together_beat_a_long_text_that_has_them_all() -> None:
    texts = ["My locker number is 4711.", f"locker {ROWS} number", "A number.", "我的储物柜是八号"]
    history = [{"role": "user", "content": each} for each in texts]
    assert search(history, "locker number", limit=1) == ["#1 user: My locker number is 4711."]
    assert search(history, "储物柜") == ["#4 user: 我的储物柜是八号"]
    assert len(search(history * 20, "number", limit=500)) == 10


def test_the_present_question_does_not_take_the_place_of_its_answer() -> None:
    history = [*HISTORY, {"role": "user", "content": "Where is the parcel?"}]
    assert [each[:2] for each in search(history, "parcel", limit=1)] == ["#3"]
    assert [each[:2] for each in search(history, "parcel")] == ["#3", "#4"]


def test_a_search_finds_neither_itself_nor_hidden_messages_nor_reasoning() -> None:
    thinking = {"type": "thinking", "thinking": "The secret is 1.", "signature": "s"}
    history = [
        {"role": "user", "content": "The secret is 2.", "hidden": True},
        {"role": "assistant", "content": [thinking, {"type": "text", "text": "Hello."}]},
        *step("c1", "search_history", '{"query": "secret"}', "[history: #9 user]\nA secret."),
    ]
    tools = HistoryTools(history)
    assert search(history, "secret") == []
    assert "no message #1" in tools.call("read_message", {"seq": 1})
    assert tools.call("read_message", {"seq": 2}) == "[history: #2 assistant]\nHello."
    assert "Only this" in tools.call("read_message", {"seq": 2, "conversation": "other"})


def texts(history: list[Any], tools: list[Any], format: Format = "openai", **more: Any) -> str:
    settings: dict[str, Any] = {"model": "gpt-5.2", "budget": 1_500, "format": format} | more
    return str(fit(history, tools=tools, **settings).messages)


@pytest.mark.parametrize("format", FORMATS)
def test_markers_and_the_list_name_the_tools_if_the_model_has_them(format: Format) -> None:
    ours = HistoryTools.definitions()
    mail = {"name": "read_message", "parameters": {"properties": {"id": {"type": "string"}}}}
    with_ours, with_mail = (texts(LONG, each, format) for each in (ours, [ours[0], mail]))
    assert f"characters omitted; read_message(seq={len(LONG)})]" in with_ours
    assert with_ours.count("call search_history]") == 1
    assert f"of message seq {len(LONG)}{CUT_TEXT}" in with_mail
    assert "read_message" not in with_mail and "search_history" not in with_mail


def test_a_cleared_result_names_the_tool() -> None:
    history = [*HISTORY, *step("c2", "track", "{}", ROWS)]
    policy = {"strategy": "last_n", "config": {"clear_tool_results": {"keep_last": 1}}}
    window = texts(history, HistoryTools.definitions(), policy=policy, budget=10_000)
    assert "[old result cleared; read_message(seq=3)]" in window


@pytest.mark.parametrize("seq", [1, 3])
def test_text_that_looks_like_a_marker_stays(seq: int) -> None:
    quoted = f"[... 5 characters of message seq {seq}{CUT_TEXT} {PLACEHOLDER_TEXT.format(seq)}"
    history = [{"role": "user", "content": quoted}, *step("c1", "track", "{}", quoted + LOG)]
    assert texts(history, HistoryTools.definitions()).count(quoted) == 2


@pytest.mark.slow
@pytest.mark.parametrize("tokenizer", TOKENIZERS)
def test_the_hints_are_counted(tokenizer: str) -> None:
    count, seq = partial(count_text, tokenizer), 999_999
    counted = count(f"[... 5 characters of message seq {COSTLY_SEQ}{CUT_TEXT}\n")
    assert count(f"[... 5 characters{HINTED_CUT_TEXT}{seq})]\n") <= counted
    assert count(HINTED_PLACEHOLDER_TEXT.format(seq)) <= count(PLACEHOLDER_TEXT.format(COSTLY_SEQ))
    tools = HistoryTools.definitions()
    sizes = preamble_sizes(Preamble(tools=json.dumps(tools).encode()), tokenizer)
    assert sizes.tools >= count_tools(tokenizer, definitions(tools)) + count(LIST_HINT)
