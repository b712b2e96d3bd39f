"""Texts, words, scores and snippets, without storage."""

import json
import unicodedata
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from context_node.state.messages.texts import message_text
from context_node.state.search import ranking, snippets
from context_node.state.search.snippets import SNIPPET_CHARS, snippet
from context_node.state.search.words import QUERY_WORDS_MAX, query_words, stems
from context_node.state.shard.branches import Branch
from context_windows import formats

BASE64 = "iVBORw0KGgo" + "NOISE" * 60
RESULT = json.dumps({"city": "x\nMünchen"})

ALPHABET = 'ab \n\0"…é\u0301ß東京のｶ서ก\u0e31½🥳'

MESSAGES: dict[str, list[Any]] = {
    "openai": [
        {"role": "user", "content": [
            {"type": "text", "text": "Hello"},
            {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{BASE64}"}},
        ]},
        {"role": "assistant", "reasoning_content": "NOISE", "tool_calls": [{
            "id": "NOISE", "type": "function",
            "function": {"name": "weather", "arguments": '{"id": "Oslo"}'},
        }]},
        {"role": "tool", "tool_call_id": "NOISE", "content": RESULT},
    ],
    "anthropic": [
        {"role": "assistant", "content": [
            {"type": "thinking", "thinking": "NOISE", "signature": "NOISE"},
            {"type": "compaction", "content": "NOISE"},
            {"type": "text", "text": "Hello", "cache_control": {"type": "ephemeral", "ttl": "1h"}},
            {"type": "tool_use", "id": "NOISE", "name": "weather", "input": {"id": "Oslo"}},
        ]},
        {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "NOISE", "content": [
            {"type": "text", "text": RESULT},
            {"type": "image",
             "source": {"type": "base64", "media_type": "image/png", "data": BASE64}},
        ]}]},
    ],
    "gemini": [
        {"role": "model", "parts": [
            {"text": "NOISE", "thought": True},
            {"text": "Hello", "thoughtSignature": "NOISE"},
            {"functionCall": {"name": "weather", "args": {"id": "Oslo"}},
             "thoughtSignature": "NOISE"},
        ]},
        {"role": "user", "parts": [
            {"functionResponse": {"name": "weather", "response": {"city": "x\nMünchen"}}},
            {"inlineData": {"mimeType": "image/png", "data": BASE64}},
        ]},
    ],
    "bedrock": [
        {"role": "assistant", "content": [
            {"reasoningContent": {"reasoningText": {"text": "NOISE", "signature": "NOISE"}}},
            {"text": "Hello"},
            {"toolUse": {"toolUseId": "NOISE", "name": "weather", "input": {"id": "Oslo"}}},
        ]},
        {"role": "user", "content": [
            {"toolResult": {"toolUseId": "NOISE", "content": [{"json": {"city": "x\nMünchen"}}]}},
        ]},
    ],
    "openai-responses": [
        {"type": "reasoning", "id": "NOISE", "summary": [], "encrypted_content": "NOISE"},
        {"type": "message", "role": "assistant", "id": "NOISE",
         "content": [{"type": "output_text", "text": "Hello", "annotations": []}]},
        {"type": "function_call", "call_id": "NOISE", "name": "weather",
         "arguments": '{"id":"Oslo"}'},
        {"type": "function_call_output", "call_id": "NOISE", "output": RESULT},
    ],
    "ai-sdk": [
        {"id": "NOISE", "role": "assistant", "parts": [
            {"type": "step-start"},
            {"type": "text", "text": "Hello", "providerMetadata": {"openai": {"itemId": "NOISE"}}},
            {"type": "tool-weather", "toolCallId": "NOISE", "state": "output-available",
             "input": {"id": "Oslo"}, "output": {"city": "x\nMünchen"},
             "callProviderMetadata": {"google": {"thoughtSignature": "NOISE"}}},
        ]},
    ],
}  # fmt: skip


def marked(text: str, query: str) -> str:
    shown, highlights = snippet(text, dict.fromkeys(query_words(query), 1.0))
    for start, end in reversed(highlights):
        shown = f"{shown[:start]}[{shown[start:end]}]{shown[end:]}"
    return shown


@pytest.mark.parametrize("name", MESSAGES)
def test_the_text_has_what_was_said_called_and_returned_and_nothing_else(name: str) -> None:
    incoming = [each for one in MESSAGES[name] for each in formats.read(one, name)]

    text = " ".join(message_text(json.dumps({"parts": one.parts}).encode()) for one in incoming)

    assert set(stems(text)) == {"hello", "weather", "id", "oslo", "citi", "x", "munchen"}


@pytest.mark.parametrize("output", ['["\\n' + "[" * 5_000, "[" * 900 + '"\\n"' + "]" * 900])
def test_broken_or_deep_json_in_a_result_is_text(output: str) -> None:
    part = {"type": "tool_result", "tool_call_id": "1", "output": output}
    body = json.dumps({"parts": [part, {"type": "text", "text": "after"}]}).encode()

    assert stems(message_text(body)) == ["after"]


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("Booking trains", "I [booked] a [train]."),
        ("zurich CAFE", "A [café] in “[Zürich]”🥳"),
        ("café", "a [cafe\u0301]"),
        ("strasse lodz", "[Straße] in [Łódź]"),
        ("ΟΔΟΣ еще", "[οδός], [ещё]"),
        ("東京", "私は[東京]に行きました。"),
        ("猫", "这只[猫]很可爱"),
        ("iphone", "我的[iPhone]坏了"),
        ("서울", "[서울]에서 살아요"),
        ("แมว", "ฉันรัก[แมว]มาก"),
        ("किताब", "मेरी [किताब] कहाँ है"),
        ("كتاب", "هذا [كِتَاب]"),
        ("coeur aero", "[Cœur] d'[Ærø]"),
        ("علي كتاب", "[علی] یک [کتاب] دارد"),
        ("4711 12", "رقم [٤٧١١], [१२]"),
        ("acme 5", "[Acme]™ №[5]"),
        ("mia_li_3668", '{"user":"[mia_li_3668]"}'),
    ],
)
def test_words_match_in_any_script(query: str, expected: str) -> None:
    text = expected.replace("[", "").replace("]", "")

    assert set(query_words(query)) <= set(stems(text))
    assert marked(text, query) == expected


def test_of_a_long_query_the_first_and_the_last_words_count() -> None:
    words = query_words(" ".join(f"w{number}" for number in range(5_000)))

    assert len(words) == QUERY_WORDS_MAX and {"w0", "w4999"} <= set(words)


def test_names_in_code_do_not_displace_the_end_of_a_query() -> None:
    names = " ".join(f"obj.getRed{number}CatValue()" for number in range(40))

    assert "zanzibar" in query_words(f"{names} Does it work in Zanzibar?")


def test_a_snippet_prefers_a_whole_name_to_its_parts() -> None:
    text = "To get the user you need a name. " + "And so on. " * 70 + "def get_user_name()"

    assert marked(text, "get_user_name").endswith("def [get_user_name]()")


@pytest.mark.parametrize("filler", ["words ", "wörds ", "語"])
def test_a_snippet_is_the_passage_with_most_of_the_query(filler: str) -> None:
    shown = marked(f"red {filler * 3_000} a red fox {filler * 300}", "red fox")

    assert shown.startswith("…") and shown.endswith("…") and "a [red] [fox] " in shown


@settings(max_examples=60)
@given(st.text(ALPHABET, max_size=400), st.text(ALPHABET, max_size=20))
def test_the_highlights_of_any_snippet_are_ascending_and_within_it(text: str, query: str) -> None:
    shown, highlights = snippet(f"{text} {query}", dict.fromkeys(query_words(query), 1.0))

    ends = [at for pair in highlights for at in pair]
    assert len(shown) <= SNIPPET_CHARS + 2
    assert ends == sorted(set(ends)) and all(0 <= at <= len(shown) for at in ends)


def test_neighbours_are_those_on_the_branch() -> None:
    near = ranking.neighbour_scores({2: 1.0}, Branch([(1, 2), (50, 51), (90, 99)]))

    assert near == pytest.approx({1: 0.8, 50: 0.8, 51: 0.64, 90: 0.512, 91: 0.4096})


def test_a_long_message_is_worth_less_in_a_window() -> None:
    sizes = {1: 10, 2: ranking.SHORT_WORDS, 3: 4 * ranking.SHORT_WORDS, 4: 0}

    assert ranking.for_window(dict.fromkeys(sizes, 1.0), {}, sizes) == {1: 1, 2: 1, 3: 0.5}


def test_a_long_run_of_combining_marks_is_normalised_in_pieces(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """To sort the marks of one message at once would hold the interpreter for minutes."""
    normalize, lengths = unicodedata.normalize, []

    def measured(form: Any, text: str) -> str:
        lengths.append(len(text))
        return normalize(form, text)

    with monkeypatch.context() as patch:
        patch.setattr(unicodedata, "normalize", measured)
        assert stems("x" + "\u0301" * 2_000 + "\u0316" * 2_000 + " мир") == ["x", "мир"]
        assert stems("мои\u0306 дом " * 200) == ["мои", "дом"] * 200
        assert stems("コーヒー" * 200) == (["コー", "ーヒ", "ヒー", "ーコ"] * 200)[:-1]
    assert max(lengths) < 300


def test_all_members_of_rows_that_look_like_blocks_are_found() -> None:
    rows = [{"type": "comment", "text": "Late", "author": "Ada"}]
    part = {"type": "tool_result", "tool_call_id": "1", "output": rows}

    assert {"late", "ada"} <= set(stems(message_text(json.dumps({"parts": [part]}).encode())))


@pytest.mark.parametrize(("output", "is_found"), [("[history: #1 user] Hi", False), ("Mail", True)])
def test_a_call_of_read_message_is_found_only_if_it_is_the_apps_own(
    output: str, is_found: bool
) -> None:
    call = {"type": "tool-read_message", "toolCallId": "a", "state": "output-available"}
    body = json.dumps({"parts": [{**call, "input": {"seq": 1}, "output": output}]})
    assert bool(message_text(body.encode())) == is_found


def test_s2_a_snippet_of_a_long_text_is_searched_in_its_best_chunks_only(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    offsets, best_passage = [], snippets._best_passage
    monkeypatch.setattr(
        snippets, "_best_passage", lambda *given: offsets.append(given[1]) or best_passage(*given)
    )
    filler = "the order was sent " * 5_000

    shown, _ = snippet(f"{filler}the parcel {filler}", {"the": 0.1, "parcel": 2.0})

    assert "the parcel" in shown and len(offsets) == snippets.CHUNKS_MAX
