"""The cost of text and parts."""

from typing import Any

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import context_node.vocabularies  # noqa: F401  Its counters are compared with tiktoken.
from context_node.vocabularies import needs_thread
from context_windows.tokens import (
    THREAD_CHARS_MIN,
    UnknownTokenizer,
    count_outputs,
    count_parts,
    count_text,
    counting,
    distribute,
)
from context_windows.tokens.counting import SLICE_CHARS_MAX
from context_windows.tokens.tokenizers import encoding, token_counter
from context_windows.tokens.vocabularies import VOCABULARIES
from support.machine.effort import examples

O200K = "o200k_base"


def whole(name: str, text: str) -> int:
    """tiktoken's own count of the text in one piece."""
    return len(encoding(name).encode_ordinary(text))


def compact(part: object) -> str:
    return msgspec.json.encode(part).decode()


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.generated
@pytest.mark.parametrize("name", VOCABULARIES)
@settings(max_examples=examples(400))
@given(text=st.text(max_size=200))
def test_short_text_costs_the_same_as_in_tiktoken(name: str, text: str) -> None:
    assert count_text(name, text) == whole(name, text)


@pytest.mark.slow
@pytest.mark.generated
@pytest.mark.parametrize("name", VOCABULARIES)
@settings(max_examples=examples(250))
@given(
    words=st.lists(
        st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=12),
        min_size=1,
        max_size=40,
    )
)
@example(
    words=[
        "it's",
        "naïve",
        "e\u0301té",
        "12345",
        "\n\n",
        "x\t",
        "日本語。",
        "don't",
        "a_b",
        '{"k":',
        "…",
        " ",
    ]
)
@example(words=["x", "'s"])
@example(words=["0²/0000"])
def test_long_text_with_words_costs_the_same_as_in_tiktoken(name: str, words: list[str]) -> None:
    text = " plain words stand between. ".join([*words, ""])
    text *= 1 + 3 * SLICE_CHARS_MAX // len(text)
    assert count_text(name, text) == whole(name, text)


@pytest.mark.sampled
@pytest.mark.parametrize("name", VOCABULARIES)
def test_long_compact_json_costs_the_same_as_in_tiktoken(name: str) -> None:
    text = compact(
        [
            {"id": position, "name": f"flight{position}", "ok": position % 3 == 0}
            for position in range(2000)
        ]
    )
    assert len(text) > 5 * SLICE_CHARS_MAX
    assert count_text(name, text) == whole(name, text)


@pytest.mark.slow
@pytest.mark.parametrize("name", VOCABULARIES)
@pytest.mark.parametrize(
    "piece", ["a", " ", "\n", "\t ", "!", "7", "\u00a0", "\u3000", "😀", "漢", "\u0301"]
)
def test_s1_hostile_text_neither_fails_nor_stalls(
    name: str, piece: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """S1: tiktoken alone panics at a million blanks in a row, and is slow if it finds no end of a
    word. So it gets only slices, and each character at most once."""
    lengths: list[int] = []
    count = token_counter(name)

    def noted(text: str) -> int:
        lengths.append(len(text))
        return count(text)

    monkeypatch.setattr(counting, "token_counter", lambda _: noted)
    monkeypatch.setattr(counting, "_slice_counts", {})
    size = 2**20 if name == O200K and piece in ("a", " ", "\n") else 2 * THREAD_CHARS_MIN
    text = (piece * size)[:size] + "x"

    assert 0 < count_text(name, text) <= len(text.encode())
    assert max(lengths) <= SLICE_CHARS_MAX and sum(lengths) <= len(text)


def test_a_long_text_that_has_grown_is_counted_only_at_its_end(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    text = " ".join(f"word{number}" for number in range(20_000))
    grown = f"{text} and so on"
    count_text(O200K, text)
    counted: list[str] = []

    def noted(text: str) -> int:
        counted.append(text)
        return token_counter(O200K)(text)

    monkeypatch.setattr(counting, "token_counter", lambda _: noted)

    assert count_text(O200K, grown) == whole(O200K, grown)
    assert 0 < sum(map(len, counted)) < 2 * SLICE_CHARS_MAX


def test_a_cut_inside_a_word_adds_at_most_a_few_tokens_per_slice() -> None:
    text = "ab" * 100_000
    slices = len(text) // SLICE_CHARS_MAX + 1
    assert abs(count_text(O200K, text) - whole(O200K, text)) <= 2 * slices


def test_special_tokens_in_text_are_ordinary_characters() -> None:
    assert count_text(O200K, "<|endoftext|>") > 1


def test_lone_surrogates_are_counted_not_refused() -> None:
    assert count_text(O200K, "a\ud800b") == count_text(O200K, "a\ufffdb")
    part = {"type": "x", "v\udc00": ["\ud800"], "n": 1}
    assert count_parts(O200K, [part]) == [
        count_text(O200K, compact({"type": "x", "v\ufffd": ["\ufffd"], "n": 1}))
    ]


def test_the_empty_text_costs_nothing() -> None:
    assert count_text(O200K, "") == 0
    assert count_parts(O200K, []) == []


def test_an_unknown_tokenizer_is_refused() -> None:
    for count in (
        lambda: count_text("p50k", "x"),
        lambda: count_parts("p50k", [{"type": "text", "text": "x"}]),
    ):
        with pytest.raises(UnknownTokenizer):
            count()


@pytest.mark.parametrize(
    "part",
    [
        {"type": "text", "text": "Where is my bag?", "providerOptions": {"x": 1}},
        {"type": "reasoning", "text": "Where is my bag?", "signature": "c2ln" * 50},
        {"type": "thinking", "thinking": "Where is my bag?", "signature": "c2ln" * 50},
    ],
    ids=["text", "reasoning", "thinking"],
)
def test_text_and_reasoning_cost_their_text(part: dict[str, object]) -> None:
    assert count_parts(O200K, [part]) == [count_text(O200K, "Where is my bag?")]


@pytest.mark.parametrize(
    "part",
    [
        {"type": "tool_call", "tool_call_id": "c1", "name": "find", "input": {"q": "bag", "n": 3}},
        {"type": "reasoning", "summary": []},
        {"type": "weather", "data": {"big": 2**62}},
        {"type": "text", "text": None},
    ],
    ids=lambda part: str(part["type"]),
)
def test_calls_and_opaque_parts_cost_their_compact_json(part: dict[str, object]) -> None:
    assert count_parts(O200K, [part]) == [count_text(O200K, compact(part))]


CODE = 'def greet(name):\n\tprint("Hello, \\"%s\\"" % name)\n' * 20


@pytest.mark.parametrize(
    "wrap",
    [
        lambda text: {"type": "tool_result", "tool_call_id": "c", "output": text},
        lambda text: {"type": "tool_result", "tool_use_id": "c", "content": [said(text)]},
        lambda text: {"type": "tool-result", "output": {"type": "text", "value": text}},
        lambda text: {
            "type": "tool-read", "toolCallId": "c", "state": "output-available", "output": text
        },
    ],
    ids=["string", "blocks", "model message", "UI message"],
)  # fmt: skip
@pytest.mark.parametrize("model", ["", "gpt-5.2"])
def test_a_result_costs_its_text_without_the_escapes_of_json(wrap: Any, model: str) -> None:
    long, short = count_parts(O200K, [wrap(CODE), wrap("x")], model)
    assert long - short == count_text(O200K, CODE) - 1


def said(text: str) -> dict[str, str]:
    return {"type": "text", "text": text}


@pytest.mark.parametrize("part_type", ["step-start", "source-url", "data-weather"])
def test_parts_that_no_model_gets_cost_nothing(part_type: str) -> None:
    assert count_parts(O200K, [{"type": part_type, "url": "https://example.com"}]) == [0]


SECRET = "gAAAAABo" * 1_000


@pytest.mark.parametrize(
    "part",
    [
        {"type": "reasoning", "id": "rs_1", "summary": [], "encrypted_content": SECRET},
        {"type": "redacted_thinking", "data": SECRET},
        {"type": "thinking", "thinking": "", "signature": SECRET},
        {
            "type": "reasoning",
            "text": "a summary",
            "providerMetadata": {"openai": {"reasoningEncryptedContent": SECRET}},
        },
        {"type": "non_standard", "value": {"type": "redacted_thinking", "data": SECRET}},
        {"type": "reasoning_content", "reasoning_content": {"redacted_content": SECRET}},
        {
            "type": "web_search_tool_result",
            "content": [{"type": "web_search_result", "encrypted_content": SECRET}],
        },
    ],
    ids=lambda part: str(part["type"]),
)
def test_encrypted_content_costs_a_fifth_of_its_length(part: dict[str, object]) -> None:
    assert 1_600 <= count_parts(O200K, [part])[0] < 1_640


@pytest.mark.parametrize(
    "part",
    [
        {"type": "image_generation_call", "id": "ig_1", "result": SECRET},
        {
            "type": "tool_result",
            "tool_call_id": "c",
            "output": {
                "type": "computer_screenshot",
                "image_url": f"data:image/png;base64,{SECRET}",
            },
        },
    ],
    ids=lambda part: str(part["type"]),
)
def test_images_of_openais_tools_cost_what_an_image_costs(part: dict[str, object]) -> None:
    assert 765 <= count_parts(O200K, [part])[0] < 800


def test_a_signature_costs_nothing_but_a_text_of_that_name_does() -> None:
    call = {"type": "tool_call", "tool_call_id": "c", "name": "sign", "input": {"signature": "x y"}}
    signed = {**call, "metadata": {"google": {"thoughtSignature": SECRET}}}
    assert count_parts(O200K, [signed])[0] < count_parts(O200K, [call])[0] + 12
    result = {"type": "tool_result", "tool_call_id": "c", "output": {"signature": "x y " * 100}}
    assert count_parts(O200K, [result])[0] > 200


def test_gemini_3_reads_the_signature_of_a_call_as_reasoning() -> None:
    call = {"type": "tool_call", "tool_call_id": "c", "name": "f", "input": {}}
    parts = [call, {**call, "thoughtSignature": "Cg==" * 1_125}]
    for model, tokens in (("gemini-3-pro", 1_000), ("gemini-2.5-pro", 0)):
        plain, signed = count_parts(O200K, parts, model)
        assert signed - plain == tokens


def test_openai_reads_neither_the_summary_of_its_reasoning_nor_the_envelope() -> None:
    summary = [{"type": "summary_text", "text": "I think. " * 200}]
    part = {"type": "reasoning", "summary": summary, "encrypted_content": SECRET[:1_200]}
    assert count_parts(O200K, [part], "gpt-5.2") == [100]


def test_each_part_is_counted_by_itself_in_order() -> None:
    parts = [
        {"type": "text", "text": "one"},
        {"type": "step-start"},
        {"type": "text", "text": "two and three"},
    ]
    assert count_parts(O200K, parts) == [count_parts(O200K, [part])[0] for part in parts]


def test_the_output_of_a_part_with_call_and_result_is_counted_alone() -> None:
    output = {"bags": ["red", "blue"]}
    parts = [
        {"type": "text", "text": "hi"},
        {
            "type": "tool-find",
            "toolCallId": "c",
            "state": "output-available",
            "input": {},
            "output": output,
        },
        {
            "type": "dynamic-tool",
            "toolCallId": "d",
            "toolName": "f",
            "state": "output-error",
            "errorText": "no such",
        },
        {"type": "tool-find", "toolCallId": "e", "state": "input-available", "input": {}},
        {"type": "tool-result", "toolCallId": "c", "output": output},
    ]
    assert count_outputs(O200K, parts) == {
        1: count_text(O200K, compact(output)),
        2: count_text(O200K, "no such"),
    }


def test_only_long_parts_and_files_need_a_thread() -> None:
    assert not needs_thread([{"type": "text", "text": "x" * 1000}])
    assert needs_thread([{"type": "text", "text": "x" * (THREAD_CHARS_MIN + 1)}])
    assert needs_thread([{"type": "text", "text": "x" * (THREAD_CHARS_MIN // 2)}] * 3)
    assert needs_thread([{"type": "tool_result", "output": {"rows": [["y" * 100] * 20] * 40}}])
    assert needs_thread([{"type": "tool_result", "output": list(range(THREAD_CHARS_MIN))}])
    pdf = "JVBERi0xLjQK" * 4
    assert needs_thread([{"type": "file", "file": {"file_data": pdf}}])
    assert needs_thread([{"type": "tool_result", "output": f'{{"report": "{pdf}"}}'}])
    assert needs_thread([{"type": "input_audio", "input_audio": {"data": "SUQz"}}])


@pytest.mark.slow
@given(
    total=st.integers(0, 10_000_000),
    weights=st.lists(st.integers(0, 1_000_000), min_size=1, max_size=256),
)
def test_distributed_shares_add_up_and_are_in_proportion(total: int, weights: list[int]) -> None:
    shares = distribute(total, weights)
    assert sum(shares) == total
    whole_weight = sum(weights)
    for share, weight in zip(shares, weights, strict=True):
        exact = total * weight / whole_weight if whole_weight else total / len(weights)
        assert exact - 1 < share < exact + 1


def test_distribution_is_by_largest_remainder_and_earlier_first() -> None:
    assert distribute(10, [1, 1, 1]) == [4, 3, 3]
    assert distribute(100, [33, 33, 34]) == [33, 33, 34]
    assert distribute(7, [0, 3, 1]) == [0, 5, 2]
    assert distribute(5, [0, 0]) == [3, 2]
    assert distribute(0, [4, 5]) == [0, 0]
    assert distribute(9, []) == []
    with pytest.raises(ValueError, match="negative"):
        distribute(-1, [1])
