"""Windows keep the rules of FORMATS' acceptance table, one test a line of it."""

import json
from typing import Any

import pytest

from context_windows.formats import write_window
from context_windows.messages.rewrites import Rewrite
from context_windows.models.catalog import model_profile
from context_windows.models.names import read_name
from support.formats.stored_messages import stored

PROVIDERS = ("openai", "openai-responses", "anthropic", "gemini", "ai-sdk-model", "langchain")


def text(role: str, said: str, **metadata: Any) -> dict[str, Any]:
    return {"role": role, "parts": [{"type": "text", "text": said}], "metadata": metadata}


def call(*ids: str, **more: Any) -> dict[str, Any]:
    parts = [{"type": "tool_call", "tool_call_id": each, "name": "f", "input": {}} for each in ids]
    return {"role": "assistant", "parts": parts, "metadata": {}, **more}


def result(call_id: str, output: Any = "42", **more: Any) -> dict[str, Any]:
    part = {"type": "tool_result", "tool_call_id": call_id, "output": output, **more}
    return {"role": "tool", "parts": [part], "metadata": {}}


def thinking(said: str, model: str = "claude-opus-5-5") -> dict[str, Any]:
    parts = [
        {"type": "thinking", "thinking": "Hm.", "signature": "c2ln"},
        {"type": "text", "text": said},
    ]
    return {"role": "assistant", "parts": parts, "metadata": {"model": model}}


def window(*messages: dict[str, Any]) -> list[dict[str, Any]]:
    return [{"seq": seq, **message} for seq, message in enumerate(messages, 1)]


def openai(*messages: dict[str, Any], model: str | None = None) -> list[dict[str, Any]]:
    written: list[dict[str, Any]] = write_window(window(*messages), "openai", model).body[
        "messages"
    ]
    return written


def roles(messages: list[dict[str, Any]]) -> list[str]:
    return [message["role"] for message in messages]


def test_a_late_result_stands_right_behind_its_call() -> None:
    written = openai(text("user", "a"), call("c"), text("user", "b"), result("c"))

    assert roles(written) == ["user", "assistant", "tool", "user"]


def test_a_call_without_a_result_gets_a_marker_when_the_conversation_goes_on() -> None:
    written = openai(text("user", "a"), call("c"), text("user", "b"))

    assert written[2]["content"] == "[no result was received for this call]"


def test_a_call_at_the_end_waits_and_the_window_says_so() -> None:
    made = write_window(window(text("user", "a"), call("b", "c"), result("b")), "openai")

    assert made.waits_for == ["c"]
    assert roles(made.body["messages"]) == ["user", "assistant", "tool"]


def test_a_window_says_that_the_model_spoke_last() -> None:
    said = window(text("user", "a"), text("assistant", "b"))

    assert write_window(said, "openai").ends_with == "assistant"
    assert write_window(said[:1], "openai").ends_with == "user"


@pytest.mark.parametrize("format", [*PROVIDERS, "ai-sdk"])
def test_a_late_result_asks_the_model_to_answer_again(format: str) -> None:
    """The store gives it the place of the earlier one, before the model's last words."""
    asked, called, answered = text("user", "a"), call("c"), text("assistant", "It runs.")
    said = [{"seq": seq, **each} for seq, each in ((1, asked), (2, called), (5, result("c")))]
    said.append({"seq": 4, **answered})

    made = write_window(said, format)
    later = write_window([*said, {"seq": 6, **text("assistant", "Done.")}], format)
    spoken = write_window([*said, {"seq": 6, **text("user", "And?")}], format)

    assert (made.ends_with, later.ends_with) == ("user", "assistant")
    assert "new result of f" in str(made.body) and "new result of f" not in str(spoken.body)
    name = {"openai-responses": "input", "gemini": "contents"}.get(format, "messages")
    assert later.body[name][:-1] == made.body[name]


@pytest.mark.parametrize("format", PROVIDERS)
def test_a_result_without_its_call_is_left_out_and_named(format: str) -> None:
    made = write_window(window(text("user", "a"), result("c", "gone")), format)

    assert "gone" not in json.dumps(made.body)
    why = "a result whose call is not in the window"
    assert made.omitted == [{"seq": 2, "part": 0, "code": "call_missing", "why": why}]


@pytest.mark.parametrize("format", ("openai-responses", "anthropic", "ai-sdk-model", "langchain"))
def test_a_repeated_id_gets_another_always_the_same_one(format: str) -> None:
    said = [text("user", "a"), call("c"), result("c"), call("c"), result("c")]
    once = json.dumps(write_window(window(*said), format).body)
    later = json.dumps(write_window(window(*said, text("user", "b")), format).body)

    new_id = once.split('"c_')[1].split('"')[0]
    assert once.count('"c"') == 2
    assert once.count(new_id) == later.count(new_id) == 2


def test_openais_chat_keeps_repeated_ids() -> None:
    written = openai(text("user", "a"), call("c"), result("c"), call("c"), result("c"))

    assert [each["tool_call_id"] for each in written if each["role"] == "tool"] == ["c", "c"]


def test_mistral_gets_ids_of_nine_characters() -> None:
    written = openai(text("user", "a"), call("call_1"), result("call_1"), model="mistral-large")

    call_id = written[1]["tool_calls"][0]["id"]
    assert len(call_id) == 9
    assert call_id.isalnum()
    assert written[2]["tool_call_id"] == call_id


def test_claude_takes_every_result_of_a_call_that_was_running() -> None:
    running = result("c", "It runs.", status="running")
    said = [text("user", "a"), call("c"), running, text("assistant", "Wait."), result("c", "o.csv")]

    messages = write_window(window(*said), "anthropic").body["messages"]

    assert [
        block["content"] for block in (messages[2]["content"][0], messages[4]["content"][0])
    ] == [
        "It runs.",
        "o.csv",
    ]
    assert openai(*said)[-1]["content"][-1]["text"] == "o.csv"


def test_claude_gets_no_thinking_from_before_the_last_rewrite() -> None:
    said = window(text("user", "a"), thinking("b"), text("user", "c"), thinking("d"))

    made = write_window(said, "anthropic", "claude-opus-5-5", rewrites=(Rewrite(0, 3),))

    assert json.dumps(made.body).count("signature") == 1
    assert [(each["seq"], each["part"]) for each in made.omitted] == [(2, 0)]


def test_older_claude_models_keep_their_thinking() -> None:
    said = window(text("user", "a"), thinking("b", "claude-opus-4-5"), text("user", "c"))

    made = write_window(said, "anthropic", "claude-opus-4-5-20251101", rewrites=(Rewrite(0, 3),))

    assert "signature" in json.dumps(made.body)


def test_a_model_gets_no_signatures_of_another() -> None:
    said = window(text("user", "a"), thinking("b", "claude-sonnet-5-5"), text("user", "c"))

    assert "signature" not in json.dumps(write_window(said, "anthropic", "claude-opus-5-5").body)


def test_gemini_gets_a_signature_on_the_first_call_of_each_step() -> None:
    said = window(text("user", "a"), call("b", "c"), result("b"), result("c"))

    first, second = write_window(said, "gemini").body["contents"][1]["parts"]

    assert first["thoughtSignature"] == "skip_thought_signature_validator"
    assert "thoughtSignature" not in second


def test_deepseek_gets_reasoning_beside_every_call_and_openai_none() -> None:
    reasoned = call("c")
    reasoned["parts"].insert(0, {"type": "reasoning", "text": "Hm."})
    said = [text("user", "a"), reasoned, result("c"), call("d"), result("d")]

    written = openai(*said, model="deepseek-v4-pro")

    assert [each["reasoning_content"] for each in written if "tool_calls" in each] == ["Hm.", " "]
    assert "Hm." not in json.dumps(openai(*said))


@pytest.mark.parametrize("format", PROVIDERS)
def test_blank_text_is_left_out(format: str) -> None:
    said = window(text("user", "a"), text("assistant", " \n"), text("user", ""), text("user", "b"))

    assert " \\n" not in json.dumps(write_window(said, format).body)


def test_a_blank_result_says_that_there_is_none() -> None:
    assert openai(text("user", "a"), call("c"), result("c", ""))[-1]["content"] == "(no output)"


def test_system_text_in_the_middle_is_a_users_where_the_model_does_not_take_it() -> None:
    said = [text("system", "S"), text("user", "a"), text("system", "10:04"), text("assistant", "b")]
    asked = [*said, text("user", "c")]

    def spoken(format: str, model: str | None) -> list[str]:
        body = write_window(window(*asked), format, model).body
        return roles(body.get("messages") or body["contents"])

    assert spoken("openai", None) == ["system", "user", "system", "assistant", "user"]
    assert spoken("openai", "qwen3-max") == ["system", "user", "assistant", "user"]
    assert spoken("anthropic", "claude-opus-5-5") == ["user", "system", "assistant", "user"]
    assert spoken("anthropic", "claude-opus-4-5") == ["user", "user", "assistant", "user"]
    assert spoken("gemini", None) == ["user", "model", "user"]


@pytest.mark.parametrize("format", ("anthropic", "gemini", "ai-sdk", "langchain"))
def test_a_greeting_has_a_users_message_before_it(format: str) -> None:
    body = write_window(window(text("assistant", "Hello!"), text("user", "a")), format).body

    first = (body.get("messages") or body["contents"])[0]
    assert first.get("role", first.get("type")) in ("user", "human")


def test_a_tools_name_has_only_characters_that_all_take() -> None:
    said = call("c")
    said["parts"][0]["name"] = "files.read all"

    written = openai(text("user", "a"), said, result("c"))

    assert written[1]["tool_calls"][0]["function"]["name"] == "files_read_all"


def test_what_a_format_cannot_carry_is_named() -> None:
    video = {"type": "video", "base64": "AA==", "mime_type": "video/mp4"}
    said = {"role": "user", "parts": [video], "metadata": {}}

    made = write_window(window(said), "openai")

    assert made.body["messages"] == [{"role": "user", "content": "[video left out]"}]
    assert [(each["seq"], each["part"]) for each in made.omitted] == [(1, 0)]


@pytest.mark.parametrize(
    ("name", "plain"),
    [
        ("us.anthropic.claude-opus-4-5-20251101-v1:0", "claude-opus-4-5"),
        ("anthropic/claude-opus-4-5", "claude-opus-4-5"),
        ("anthropic/claude-opus-4.5", "claude-opus-4-5"),
        ("anthropic/claude-3.7-sonnet:thinking", "claude-3-7-sonnet"),
        ("anthropic/claude-4-opus", "claude-opus-4"),
        ("databricks-claude-sonnet-5", "claude-sonnet-5"),
        ("us.deepseek.r1-v1:0", "deepseek-r1"),
        ("ft:gpt-4o-2024-08-06:acme::id", "gpt-4o"),
        ("deepseek-ai/DeepSeek-V4", "deepseek-v4"),
        ("gpt-4.1", "gpt-4.1"),
        ("openai:gpt-4o", "gpt-4o"),
        ("claude-3-5-sonnet-v2@20241022", "claude-3-5-sonnet"),
        ("arn:aws:bedrock:eu-west-1:1:inference-profile/eu.amazon.nova-pro-v1:0", "nova-pro"),
        ("us.meta.llama3-1-8b-instruct-v1:0", "llama-3.1-8b-instruct"),
        ("meta.llama3-8b-instruct-v1:0", "llama-3-8b-instruct"),
        ("accounts/fireworks/models/llama-v3p1-8b-instruct", "llama-3.1-8b-instruct"),
        ("/models/Meta-Llama-3.1-8B-Instruct/", "llama-3.1-8b-instruct"),
        ("ollama:llama3.1:8b", "llama-3.1-8b"),
        ("phi4:latest", "phi-4"),
        ("C:\\models\\Phi-4\\model.gguf", "phi-4"),
        ("google_gemma-3-27b-it-Q4_K_M.gguf", "gemma-3-27b-it"),
        ("hf.co/someone/Qwen_Qwen3-8B-GGUF:Q8_0", "qwen3-8b"),
    ],
)
def test_a_model_is_known_whoever_serves_it(name: str, plain: str) -> None:
    assert read_name(name).plain == plain


@pytest.mark.parametrize(
    ("name", "real_tokens"),
    [
        ("gpt-35-turbo", 4_096),
        ("llama2:13b", 4_096),
        ("llama3:8b", 8_192),
        ("google/gemma-2-9b-it", 8_192),
        ("mistral", 32_768),
        ("mistral-large", 32_000),
        ("mistral-small:latest", 32_768),
        ("Qwen/Qwen-7B-Chat", 8_192),
        ("qwen3:8b", 40_960),
        ("deepseek-coder", 16_384),
        ("deepseek-coder-6.7b-instruct", 16_384),
        ("Phi-3-mini-4k-instruct-q4.gguf", 4_096),
        ("claude-2.1", 200_000),
        ("claude-haiku-9", 200_000),
        ("gemini-pro", 32_760),
        ("github_copilot/gpt-4o", 64_000),
    ],
)
def test_no_name_gets_more_than_its_model_takes(name: str, real_tokens: int) -> None:
    assert 0 < model_profile(name).context_tokens <= real_tokens


@pytest.mark.parametrize(
    "name", ["chat", "chat-prod", "gpt-prod", "claude-eu", "qwen-a", "gpt-4o-distilled.gguf"]
)
def test_an_alias_has_no_size(name: str) -> None:
    model = model_profile(name)
    assert (model.context_tokens, model.is_known) == (0, False)


def test_the_table_of_models_gives_sizes_and_rules() -> None:
    assert model_profile("gpt-4o-mini").context_tokens == 128_000
    assert model_profile("gpt-4o-mini").budget_tokens == 128_000 - 16_384
    assert model_profile("claude-opus-4.5").context_tokens == 200_000
    assert model_profile("grok-9").context_tokens > 100_000
    assert model_profile("claude-opus-9").rules.system_messages == "before_answer"
    assert model_profile("nobody-knows-it").context_tokens == 0


def test_a_part_of_one_providers_package_is_left_out_for_another() -> None:
    """The AI SDK's package for Mistral refuses it, and with it the conversation."""
    part = {"type": "custom", "kind": "anthropic.message_start"}
    answer = {"role": "assistant", "parts": [part, {"type": "text", "text": "b"}], "metadata": {}}
    messages = window(text("user", "a"), answer, text("user", "c"))

    for format in ("ai-sdk", "ai-sdk-model"):
        kept = {
            model: "message_start" in json.dumps(write_window(messages, format, model).body)
            for model in ("claude-opus-5-5", "mistral-large-latest", None)
        }
        assert kept == {"claude-opus-5-5": True, "mistral-large-latest": False, None: True}


def test_thinking_of_a_model_message_stays_signed_in_a_ui_message() -> None:
    signed = {"anthropic": {"signature": "c2ln"}}
    thought = {"type": "reasoning", "text": "Hm.", "providerOptions": signed}
    answer = {"role": "assistant", "parts": [thought, {"type": "text", "text": "b"}]}
    messages = window(text("user", "a"), {**answer, "metadata": {}}, text("user", "c"))

    written = write_window(messages, "ai-sdk", "claude-opus-5-5").body["messages"]

    assert written[1]["parts"][0] == {
        "type": "reasoning",
        "text": "Hm.",
        "providerMetadata": signed,
    }


def test_an_item_keeps_the_nulls_that_openai_requires() -> None:
    run = {"type": "code_interpreter_call", "id": "ci_1", "code": "1", "container_id": "c"}
    dumped = {**run, "status": "completed", "outputs": None, "agent": None}
    said = {"type": "message", "role": "assistant", "content": "One."}
    messages = stored([{"role": "user", "content": "hi"}, dumped, said], "openai-responses")

    item = write_window(messages, "openai-responses").body["input"][1]

    assert item == {**run, "status": "completed", "outputs": None}
