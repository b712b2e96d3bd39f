"""A history for a page shows an answer's sources, wherever they stand. No model pays for them."""

from typing import Any

import msgspec
import pytest

from context_node.state.messages.histories import write_history
from context_windows.formats import write_window
from context_windows.preparation.costs import prepare_all
from context_windows.preparation.new_messages import read_message

Json = dict[str, Any]

URL = "https://example.com/tides"
PAGE = {"url": URL, "title": "Tides"}
LINK = {"type": "source-url", "sourceId": URL, **PAGE}
SAID = {"role": "assistant", "content": "Noon."}


def stored(message: Json) -> Json:
    new = read_message(msgspec.json.encode(message), "message")
    source = {"source": new.source} if new.source else {}
    return {"seq": 1, "role": new.role, "parts": new.parts, "metadata": new.metadata, **source}


def shown(message: Json) -> list[Json]:
    (found,) = write_history([stored(message)], "ai-sdk")
    return [part for part in found["parts"] if part["type"] != "text"]


def tokens(message: Json) -> int:
    new = read_message(msgspec.json.encode(message), "message")
    return prepare_all([new], "o200k_base", has_key=False)[0].tokens


def with_block(**block: Any) -> Json:
    return {"role": "assistant", "content": [block]}


def from_gemini(**rest: Any) -> Json:
    return {"role": "model", "parts": [{"text": "Noon."}], "response_metadata": {"rest": rest}}


GROUNDING = {"groundingChunks": [{"web": {"uri": URL, "title": "Tides"}}]}
CITED = {
    "content": [{"text": "Noon."}],
    "citations": [{"title": "Tides", "location": {"web": PAGE}}],
}


@pytest.mark.parametrize(
    "message",
    [
        {**SAID, "annotations": [{"type": "url_citation", "url_citation": PAGE}]},
        {**SAID, "executed_tools": [{"search_results": {"results": [PAGE]}}]},
        {**SAID, "response_metadata": {"rest": {"citations": [URL], "search_results": [PAGE]}}},
        with_block(
            type="output_text", text="Noon.", annotations=[{"type": "url_citation", **PAGE}]
        ),
        with_block(type="text", text="Noon.", citations=[PAGE, PAGE]),
        with_block(citationsContent=CITED),
        from_gemini(groundingMetadata=GROUNDING),
        {"type": "ai", "content": "Noon.", "response_metadata": {"grounding_metadata": GROUNDING}},
    ],
)
def test_a_link_is_shown_once(message: Json) -> None:
    assert shown(message) == [LINK]


@pytest.mark.parametrize(
    "message",
    [
        with_block(
            type="text", text="A", citations=[{"document_index": 0, "document_title": "a.pdf"}]
        ),
        with_block(
            type="output_text", text="A", annotations=[{"file_id": "f", "filename": "a.pdf"}]
        ),
    ],
)
def test_a_source_without_a_link_is_a_document(message: Json) -> None:
    assert [(each["type"], each["title"]) for each in shown(message)] == [
        ("source-document", "a.pdf")
    ]


def test_neither_a_script_nor_the_apps_data_becomes_a_link() -> None:
    message = {**SAID, "citations": ["javascript:alert(1)"], "metadata": {"sources": [PAGE]}}
    call = with_block(type="tool_use", id="c", name="f", input={"sources": [PAGE]})

    assert shown(message) == []
    assert [each["type"] for each in shown(call)] == ["dynamic-tool"]


def test_a_picture_without_words_is_shown_and_counted_as_a_picture() -> None:
    url = "data:image/png;base64,iVBORw0KGgoA" + "Ab+/" * 9_000
    message = {**SAID, "content": "", "images": [{"type": "image_url", "image_url": {"url": url}}]}

    assert shown(message) == [{"type": "file", "mediaType": "image/png", "url": url}]
    assert tokens(message) < 5_000


def test_of_the_rest_of_a_response_only_sources_are_kept_and_none_is_sent() -> None:
    message = stored(from_gemini(groundingMetadata=GROUNDING, safetyRatings=[{"blocked": False}]))

    (kept,) = write_history([message], "gemini")

    assert kept["response_metadata"] == {"groundingMetadata": GROUNDING}
    assert URL not in str(write_window([message], "gemini"))


def test_reasoning_that_a_gateway_repeats_counts_once() -> None:
    said = {**SAID, "reasoning_content": "Let me think. " * 50}
    blocks = [{"type": "thinking", "thinking": said["reasoning_content"], "signature": "c2ln"}]
    repeated = {"thinking_blocks": blocks, "provider_specific_fields": {"thinking_blocks": blocks}}

    assert tokens(said | repeated) == tokens(said)
