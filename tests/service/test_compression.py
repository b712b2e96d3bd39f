"""Tool results are compressed in the window, without loss, and the history stays as it came."""

import json
from typing import Any

import pytest
import toon_format

from context_node.service.preparation import _recount
from context_node.state.messages.histories import write_history
from context_node.state.shard.commands import PutConfig
from context_windows import tokens
from context_windows.compaction.explanations import Explanation
from context_windows.formats import FORMATS
from context_windows.messages.compression import Compression, compressed
from context_windows.tokens import count_parts
from formats.replays.chat import Chat, Policy, prepare_messages
from support.contexts.window_messages import RULES
from support.disks.switched_shard import switch
from support.formats.stored_messages import stored

ROWS = {"rows": [{"sku": f"K-{n}", "name": "Crème", "price": n + 0.5} for n in range(40)]}
TEXT = json.dumps(ROWS, indent=2)
MINIFIED = json.dumps(ROWS, separators=(",", ":"), ensure_ascii=False)
TOON = toon_format.encode(ROWS)
CALL = {"id": "call_1", "type": "function", "function": {"name": "stock", "arguments": "{}"}}
TALK: list[dict[str, Any]] = [
    {"role": "user", "content": "What is in stock?"},
    {"role": "assistant", "tool_calls": [CALL]},
    {"role": "tool", "tool_call_id": "call_1", "content": TEXT},
    {"role": "assistant", "content": "Forty creams."},
]


def output(value: Any, method: Compression = "toon", **more: Any) -> Any:
    part = {"type": "tool_result", "tool_call_id": "a", "output": value, **more}
    return compressed(part, method, len)["output"]


def talk(method: Compression | None, strategy: str = "last_n", **config: Any) -> Chat:
    chat = Chat(5_000, Policy(strategy, {"compress": method, **config}))
    for message in TALK:
        chat.say(message)
    return chat


def result_in(chat: Chat, name: str = "c") -> dict[str, Any]:
    (message,) = [each for each in chat.window(name)["messages"] if each["seq"] == 3]
    assert message["token_count"] >= 4 + tokens.count_part("o200k_base", message["parts"][0])
    return dict(message)


@pytest.mark.parametrize("method", ["json", "toon"])
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('{"a": 1.0, "b": 1E+400, "c": -0}', '{"a":1.0,"b":1E+400,"c":-0}'),
        ("[0.10000000000000000000001, 1.50]", "[0.10000000000000000000001,1.50]"),
        ('{"b": 1, "a": 2, "b": 3}', '{"b":1,"a":2,"b":3}'),
        ('[ " a \\" b\\\\", 1.0 ]', '[" a \\" b\\\\",1.0]'),
        ('["\\u6771 \\ud83d\\ude00 \\\\u6771", 1.0]', '["東 😀 \\\\u6771",1.0]'),
        ('["\\u003c \\u202e \\ud83d", 1]', '["\\u003c \\u202e \\ud83d",1]'),
    ],
)
def test_numbers_keys_and_strings_stay_exactly(
    text: str, expected: str, method: Compression
) -> None:
    assert output(text, method) == expected


def test_toon_is_not_taken_if_it_would_change_the_order_of_keys() -> None:
    rows = [{"first": n, "second": n} for n in range(9)] + [{"second": 1, "first": 2}]
    assert output(json.dumps(rows)) == json.dumps(rows, separators=(",", ":"))
    assert toon_format.decode(output(json.dumps(rows[:-1]))) == rows[:-1]


@pytest.mark.parametrize("text", ["a  b", '{"a": 1} and more', "[1,  2", "[ " * 100_000, "{}"])
def test_what_is_no_json_stays(text: str) -> None:
    assert output(text) == text


def test_toon_is_not_taken_if_its_indentation_multiplies_the_size() -> None:
    rows = json.dumps([{"a": 1, "b": 2}] * 300, separators=(",", ":"))
    part = {"type": "tool_result", "tool_call_id": "a", "output": '{"a":' * 40 + rows + "}" * 40}
    assert compressed(part, "toon", lambda text: tokens.count_text("o200k_base", text)) is part


def test_errors_and_results_with_files_stay() -> None:
    assert output(TEXT, is_error=True) == TEXT
    with_image = json.dumps({**ROWS, "image": "data:image/png;base64," + "iVBORw0KGgoA" * 9})
    assert output(with_image) == with_image


def test_objects_and_blocks_of_text_are_compressed_too() -> None:
    assert (output(ROWS), output(ROWS, "json")) == (TOON, ROWS)
    assert output([{"type": "text", "text": TEXT}]) == [{"type": "text", "text": TOON}]


@pytest.mark.parametrize(("method", "text"), [("json", MINIFIED), ("toon", TOON)])
def test_w6_only_the_window_has_the_compressed_result(method: Compression, text: str) -> None:
    chat, plain = talk(method), talk(None)
    message = result_in(chat)
    assert message["parts"][0]["output"] == text
    assert message["token_count"] == 4 + tokens.count_part("o200k_base", message["parts"][0])
    context = chat.context("c")
    assert context is not None
    saved = result_in(plain)["token_count"] - message["token_count"]
    assert Explanation(context.window.items, 4).additions(1, 4) == {"saved_tokens": saved}
    for each in (chat, plain):
        each.restart()
    assert result_in(chat) == message
    assert [row[0] for row in chat.messages.values()] == [row[0] for row in plain.messages.values()]


@pytest.mark.parametrize("came_in", FORMATS)
def test_w7_every_format_sends_the_compressed_result_of_every_format(came_in: str) -> None:
    chat = Chat(5_000, Policy("last_n", {"compress": "toon"}))
    messages = write_history(stored(TALK, "openai"), came_in)
    chat.say_prepared(prepare_messages(messages, came_in, strategy=chat.strategy))
    # The app's `toModelOutput` gets the output of a UI part.
    expected = "price:39.5}]}" if came_in == "ai-sdk" else "rows[40]{sku,name,price}:n  K-0"
    for format in set(FORMATS) - {"parts"}:
        sent = json.dumps(chat.asked(format, None).body)
        assert sent.count("K-39") == 1, format
        assert expected in sent.replace("\\", "").replace('"', ""), format


def test_w1_a_compressed_result_is_cut_cleared_and_recounted() -> None:
    chat = talk("toon", clear_tool_results={"keep_last": 0})
    before = result_in(chat)
    context = chat.context("c")
    assert context is not None
    items = context.window.items
    counts = [_recount(item, json.loads(item.original), "cl100k_base", "", False) for item in items]
    assert sum(counts[2].counts) == sum(count_parts("cl100k_base", before["parts"]))
    chat.put(token_budget=300)
    assert result_in(chat)["parts"][0]["output"] == "[old tool result of message seq 3 cleared]"

    chat = Chat(300, Policy("last_n", {"compress": "toon"}))
    for message in TALK[:3]:
        chat.say(message)
    cut = result_in(chat)["parts"][0]["output"]
    assert cut.startswith(TOON[:40]) and "of message seq 3 omitted" in cut
    chat.apply(PutConfig("c", chat.at_ms, RULES, chat.defaults, recounts=tuple(counts)))
    chat.restart()
    assert result_in(chat)["parts"][0]["output"] == cut


def test_w4_a_result_keeps_its_form_when_the_option_changes_and_on_branches() -> None:
    chat = talk("toon")
    before = result_in(chat)
    chat.use(Policy())
    for message in TALK:
        chat.say(message)
    assert chat.window()["messages"][6]["parts"][0]["output"] == TEXT
    switch(chat, 3)
    assert result_in(chat) == before
