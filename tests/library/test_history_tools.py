"""`HistoryTools` gives a model back what its window leaves out."""

import re
from typing import Any

import pytest

from context_windows import HistoryTools, convert, fit
from context_windows.api.request_types import Format
from context_windows.messages.cuts import CUT_TEXT
from context_windows.messages.parts import PLACEHOLDER_TEXT

ROWS = "".join(f"row {number} is ok\n" for number in range(600))
LOG = f"{ROWS}The parcel P-77 is in Évora.\n{ROWS}"


def step(id: str, name: str, arguments: str, result: str) -> list[dict[str, Any]]:
    call = {"id": id, "type": "function", "function": {"name": name, "arguments": arguments}}
    return [
        {"role": "assistant", "tool_calls": [call]},
        {"role": "tool", "tool_call_id": id, "content": result},
    ]


HISTORY = [{"role": "user", "content": "Track my order."}, *step("c1", "track", "{}", LOG)]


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


def test_the_descriptions_quote_the_markers_of_a_window() -> None:
    descriptions = str(HistoryTools.definitions())
    assert f"of message seq 12{CUT_TEXT}" in descriptions
    assert PLACEHOLDER_TEXT.format(12).partition("message")[2] in descriptions
