"""Messages that look like a known format, and used to be accepted and misread."""

import json
from typing import Any

import pytest

from context_windows import InvalidInputError, fit
from context_windows.formats import FORMATS
from support.formats.program_outputs import OUTPUTS

pytestmark = pytest.mark.filterwarnings("ignore::context_windows.FitWarning")
ASKED = {"role": "user", "content": "Weather?"}
CALL = {"id": "c", "type": "function", "function": {"name": "weather", "arguments": "{}"}}


@pytest.mark.parametrize(
    ("message", "remedy"),
    [
        # ag-ui-protocol 1.0.0: ReasoningMessage, AssistantMessage and ToolMessage
        ({"id": "r", "role": "reasoning", "content": "I could offer a refund."}, "hidden"),
        ({"role": "critic", "parts": [{"type": "text", "text": "Bad."}]}, "hidden"),
        ({"id": "a", "role": "assistant", "toolCalls": [CALL]}, "tool_calls"),
        ({"role": "assistant", "content": "A moment.", "toolCalls": [CALL]}, "tool_calls"),
        ({"id": "t", "role": "tool", "content": "Sun", "toolCallId": "c"}, "tool_call_id"),
        ({"role": "assistant", "content": "", "steps": [{"say": "Hi"}]}, "content"),
        ({"role": "assistant", "text": "Hi"}, "content"),
        *[(each, "RawJSON") for each in OUTPUTS["go_unions"]],
        (OUTPUTS["livekit_items"][0], "to_provider_format"),
        # ollama 0.6.5: Message
        ({"role": "user", "content": "", "images": ["iVBORw0KGgo="]}, "image_url"),
    ],
)
def test_what_would_be_misread_is_refused_with_a_remedy(message: Any, remedy: str) -> None:
    with pytest.raises(InvalidInputError, match=remedy):
        fit([ASKED, message], model="gpt-5")


@pytest.mark.parametrize("answer", OUTPUTS["go_variants"])
def test_what_a_go_sdk_writes_without_a_union_is_read(answer: Any) -> None:
    assert fit([ASKED, answer], model="gpt-5", format="openai").messages[1]["content"] == "Sunny."


def test_a_hidden_message_may_have_any_role() -> None:
    thought = {"role": "reasoning", "content": "I could offer a refund.", "hidden": True}
    assert fit([thought, ASKED], model="gpt-5").messages == [ASKED]


@pytest.mark.parametrize("format", FORMATS)
def test_a_call_with_its_own_output_is_a_call_and_its_result(format: Any) -> None:
    """openai-agents 0.28.0: RealtimeToolCallItem."""
    item = {"item_id": "i", "type": "function_call", "call_id": "c", "status": "completed"}
    item |= {"name": "weather", "arguments": "{}", "output": "Sunny"}
    sent = fit([ASKED, item, ASKED], model="gpt-5", format=format).messages

    assert "Sunny" in json.dumps(sent) and "no result" not in json.dumps(sent)
    if format == "openai-responses":
        assert [each.get("output") for each in sent] == [None, None, "Sunny", None]


def test_speech_without_a_transcript_costs_what_is_sent() -> None:
    """openai-agents 0.28.0: InputAudio, before its transcript has come."""
    heard = {
        "type": "message",
        "role": "user",
        "content": [{"type": "input_audio", "transcript": None}],
    }
    window = fit([heard], model="gpt-5", format="openai")

    assert window.used_tokens <= fit(window.messages, model="gpt-5").used_tokens + 50


@pytest.mark.parametrize("format", ["bedrock", "openai", "anthropic", "gemini"])
def test_a_tool_that_is_stored_twice_under_one_id_keeps_its_real_result(format: Any) -> None:
    """Strands stores a voice call's tool when it starts, and again when it ends."""
    text = json.dumps(fit(OUTPUTS["strands"], model="gpt-5", format=format).messages)

    assert text.index("Tool call started.") < text.index("Wait.") < text.index("Sunny")
    assert "no result" not in text


def test_a_result_that_comes_after_later_messages_joins_its_call() -> None:
    """LiveKit orders its items by time. We must get the order that its own converter gives."""
    items = [
        {"role": each["role"], "content": each["content"][0]} if "role" in each else each
        for each in OUTPUTS["livekit_items"]
    ]
    sent = fit(items, model="gpt-5", format="openai").messages

    assert [at["content"] for at in sent[:5]] == [
        at.get("content") for at in OUTPUTS["livekit_converted"]
    ]
