"""Files and tools that only some providers take, as the AI SDK's packages show (ai 7.1.5)."""

import json
from base64 import b64decode, b64encode
from typing import Any

import pytest

from context_windows.formats import FORMATS, ProviderWindow, write_window
from context_windows.messages.file_stubs import BEGINNING_CHARS, KEY_CHARS, Measures, Spelling, Stub
from context_windows.messages.media import parse_media, text_in
from support.formats.stored_messages import stored

TABLE = b64encode(b"city,degrees\nOslo,4").decode()
WORD = "application/vnd.openxmlformats-officedocument.wordprocessingml.document"
DRAWN = {"inlineData": {"mimeType": "image/png", "data": "iVBORw0KGgoAAAANSUhEUg=="}}


def window(format: str, model: str | None, *messages: dict[str, Any]) -> ProviderWindow:
    return write_window(stored([*messages, {"role": "user", "content": "And?"}]), format, model)


def file(media_type: str, data: str) -> dict[str, Any]:
    part = {"type": "file", "mediaType": media_type, "url": f"data:{media_type};base64,{data}"}
    return {"id": "f", "role": "user", "parts": [{**part, "filename": "a.csv"}]}


@pytest.mark.parametrize(
    ("format", "model"),
    [
        ("openai", None),
        ("openai-responses", None),
        ("anthropic", None),
        ("ai-sdk", "claude-opus-5-5"),
        ("ai-sdk-model", "mistral-large-latest"),
        ("langchain", "gpt-5.5"),
    ],
)
def test_a_file_of_text_becomes_a_text(format: str, model: str | None) -> None:
    made = window(format, model, file("text/csv", TABLE))

    assert "city,degrees" in str(made.body) and "a.csv" in str(made.body)
    # From another format it is a conversion like any other.
    assert any("file" in each["why"] for each in made.omitted) == (format == "ai-sdk")


WORD_URL = f"data:{WORD};base64,UEsDBA=="
WORD_FILES = [
    file(WORD, "UEsDBA=="),
    {"role": "user", "parts": [{"inlineData": {"mimeType": WORD, "data": "UEsDBA=="}}]},
    {"role": "user", "content": [{"type": "file", "file": {"file_data": WORD_URL}}]},
    {"role": "user", "content": [{"type": "document_url", "document_url": WORD_URL}]},
]


@pytest.mark.parametrize("format", ["gemini", "ai-sdk", "ai-sdk-model", "langchain"])
def test_gemini_gets_a_file_of_text_but_no_word_file(format: str) -> None:
    made = window(format, "gemini-3.8-flash", file("text/csv", TABLE), *WORD_FILES)

    assert TABLE in str(made.body) and "UEsDBA==" not in str(made.body)
    assert [each["seq"] for each in made.omitted if WORD in each["why"]] == [2, 3, 4, 5]


@pytest.mark.parametrize("said", WORD_FILES, ids=["ai-sdk", "gemini", "openai", "mistral"])
def test_mistrals_api_gets_a_word_file(said: dict[str, Any]) -> None:
    (part,) = window("openai", "mistral-medium-latest", said).body["messages"][0]["content"]

    assert (part["type"], part["document_url"]) == ("document_url", WORD_URL)
    # Neither a server of open weights nor @ai-sdk/mistral 4.0.93 takes it.
    assert "UEsDBA==" not in str(window("openai", "mistral-small3.2:24b", said).body)
    assert "UEsDBA==" not in str(window("ai-sdk", "mistral-medium-latest", said).body)


@pytest.mark.parametrize("format", ["ai-sdk", "ai-sdk-model"])
def test_other_files_are_left_out_and_named(format: str) -> None:
    made = window(format, "gpt-5.5", file(WORD, "UEsDBA=="))

    assert "[file left out]" in str(made.body)
    assert [each["seq"] for each in made.omitted] == [1]


@pytest.mark.parametrize("format", ["openai", "openai-responses", "anthropic", "ai-sdk"])
def test_only_gemini_gets_pictures_of_every_type(format: str) -> None:
    photo = file("image/heic", "AAAAJGZ0eXBoZWlj")

    made = window(format, None if format != "ai-sdk" else "gpt-5.5", photo)

    assert "[file left out]" in str(made.body) and made.omitted[0]["seq"] == 1
    assert "image/heic" in str(window("gemini", None, photo).body)


@pytest.mark.parametrize("format", ["ai-sdk", "ai-sdk-model"])
def test_only_gemini_gets_back_what_a_model_has_drawn(format: str) -> None:
    drawn = {"role": "model", "parts": [{"text": "Here it is."}, DRAWN]}
    asked = {"role": "user", "content": "Draw Oslo."}

    other = window(format, "mistral-large-latest", asked, drawn)

    assert "image/png" not in str(other.body) and [each["seq"] for each in other.omitted] == [2]
    assert "image/png" in str(window(format, "gemini-3.8-flash", asked, drawn).body)


@pytest.mark.parametrize(("model", "is_hosted"), [("claude-opus-5-5", True), ("gemini-3", False)])
def test_a_hosted_tool_of_an_unknown_model_is_like_any_other_for_gemini(
    model: str, is_hosted: bool
) -> None:
    call = {"type": "tool-search", "toolCallId": "a", "state": "output-available", "input": {}}
    parts = [{**call, "output": ["Oslo"], "providerExecuted": True}, {"type": "text", "text": "-"}]

    made = window("ai-sdk", model, {"id": "s", "role": "assistant", "parts": parts})

    assert ("providerExecuted" in str(made.body)) == is_hosted


def test_a_call_that_was_cut_off_has_an_input() -> None:
    call = {"type": "tool-search", "toolCallId": "a", "state": "input-streaming"}

    made = write_window(stored([{"id": "s", "role": "assistant", "parts": [call]}]), "ai-sdk")

    assert made.body["messages"][-1]["parts"] == [{**call, "input": {}}]


@pytest.mark.parametrize("format", [each for each in FORMATS if each != "parts"])
def test_a_screenshot_is_a_picture_for_every_model(format: str) -> None:
    """As text, its base64 would fill the window."""
    picture = {"type": "computer_screenshot", "image_url": "data:image/png;base64,iVBORw0KGgo="}
    said = [
        {"role": "user", "content": "Look."},
        {"type": "computer_call", "id": "cu_1", "call_id": "a", "action": {"type": "screenshot"}},
        {"type": "computer_call_output", "call_id": "a", "output": picture},
    ]

    body = write_window(stored(said), format).body

    if format == "openai-responses":
        assert body["input"][1:] == said[1:]
    assert '\\"' not in json.dumps(body).partition("iVBORw0KGgo=")[2][:3]
    assert json.dumps(body).count("iVBORw0KGgo=") == 1


def test_old_generated_images_give_way_at_the_limit_of_a_request() -> None:
    stub = Stub(
        "A" * BEGINNING_CHARS, "0" * KEY_CHARS, bytes(32), 15 << 20, Spelling(), Measures()
    ).text
    ask = {"role": "user", "parts": [{"text": "Draw."}]}
    call = {"type": "image_generation_call", "id": "ig", "status": "completed", "result": stub}
    drawn = {"inlineData": {"mimeType": "image/png", "data": stub}, "thoughtSignature": stub}

    items = window("openai-responses", None, *[ask, call] * 3).body["input"][1::2]
    contents = window("gemini", None, *[ask, {"role": "model", "parts": [drawn]}] * 3).body

    assert [item["result"] for item in items] == [None, None, stub]
    assert [drawn in each["parts"] for each in contents["contents"][1::2]] == [False, False, True]


@pytest.mark.parametrize(
    ("given", "expected"),
    [("QUJD====", "QUJD"), ("QUI=====", "QUI="), ("QQ======", "QQ=="), ("QU=JD===", "QUJD")],
)
def test_surplus_padding_is_removed_before_a_decoder_sees_it(given: str, expected: str) -> None:
    media = parse_media(file("text/csv", given)["parts"][0])

    assert media is not None and media.data == expected
    assert text_in(media) == f"a.csv:\n{b64decode(expected).decode()}"
