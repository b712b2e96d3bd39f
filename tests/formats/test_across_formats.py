"""Windows for a model that did not write the messages, in a format in which they did not come."""

import json
from typing import Any

import pytest

from context_windows.formats import FORMATS, write_window
from context_windows.messages.parts import MEDIA, describe_part, to_pieces
from support.formats.stored_messages import stored

Message = dict[str, Any]

ASKED = {"role": "user", "content": "Is it warm?"}
TEXT = {"type": "message", "role": "assistant", "content": "I will look."}
CALL = {"type": "function_call", "call_id": "a", "name": "weather", "arguments": "{}"}
PIXEL = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": "iVBORw"}}


def window(messages: list[Any], format: str, model: str | None = None) -> Message:
    return write_window(messages, format, model).body


def test_a_text_and_the_call_behind_it_are_one_message() -> None:
    messages = stored([ASKED, TEXT, CALL])

    (_, answer) = window(messages, "openai")["messages"]

    assert answer["content"] == "I will look." and len(answer["tool_calls"]) == 1


def test_reasoning_stays_before_its_text_in_ui_messages() -> None:
    thought = {"type": "reasoning", "id": "rs_1", "summary": [], "encrypted_content": "Z3B0"}
    said = {**TEXT, "id": "msg_1"}

    messages = window(stored([ASKED, thought, said]), "ai-sdk")["messages"]

    parts = [part["type"] for message in messages[1:] for part in message["parts"]]
    assert parts == ["reasoning", "text"]


def test_pydantic_ai_names_the_provider_of_a_signature() -> None:
    details = {"id": "rs_1", "signature": "Z3B0", "provider_name": "openai"}
    thought = {"type": "reasoning", "text": "", "providerMetadata": {"pydantic_ai": details}}
    answer = {"id": "2", "role": "assistant", "parts": [thought, {"type": "text", "text": "Yes."}]}

    (_, reasoning, _) = window(stored([ASKED, answer]), "openai-responses", "gpt-5.5")["input"]

    assert (reasoning["id"], reasoning["encrypted_content"]) == ("rs_1", "Z3B0")


@pytest.mark.parametrize("format", ["ai-sdk", "ai-sdk-model"])
def test_arguments_that_are_no_object_become_one_for_providers_that_need_it(format: str) -> None:
    broken = {**CALL, "arguments": '{"city": '}

    body = window(stored([ASKED, broken]), format, "gemini-3.8-flash")

    assert {"input": '{"city": '} in [
        part.get("input")
        for part in body["messages"][1].get("parts", body["messages"][1].get("content"))
    ]


def test_gemini_gets_no_call_behind_a_message_of_its_own() -> None:
    call = {"type": "tool-weather", "toolCallId": "a", "state": "input-available", "input": {}}
    messages = [
        {"id": "1", "role": "user", "parts": [{"type": "text", "text": "Is it warm?"}]},
        {"id": "2", "role": "assistant", "parts": [{"type": "text", "text": "I will look."}]},
        {"id": "3", "role": "assistant", "parts": [call]},
    ]

    def roles(model: str) -> list[str]:
        body = window(stored(messages, "ai-sdk"), "ai-sdk", model)
        return [message["role"] for message in body["messages"]]

    assert roles("gemini-3.8-flash") == ["user", "assistant", "user", "assistant"]
    assert roles("gpt-5.5") == ["user", "assistant", "assistant"]


@pytest.mark.parametrize("format", ["gemini", "ai-sdk-model"])
def test_a_call_joins_all_answers_whose_questions_were_erased(format: str) -> None:
    field = "contents" if format == "gemini" else "messages"
    own = window(stored([ASKED, TEXT, ASKED, TEXT, ASKED, CALL]), format)[field]
    left = [message for message in stored(own, format) if message["seq"] not in (3, 5)]

    _, answer = window(left, format, "gemini-3.8-flash")[field]

    assert json.dumps(answer).count("I will look.") == 2 and "weather" in json.dumps(answer)


def test_media_of_results_stands_behind_them_for_older_gemini_models() -> None:
    call = {"type": "tool_use", "id": "a", "name": "photo", "input": {}}
    result = {"type": "tool_result", "tool_use_id": "a", "content": [PIXEL]}
    messages = stored(
        [ASKED, {"role": "assistant", "content": [call]}, {"role": "user", "content": [result]}]
    )

    def types(model: str) -> list[str]:
        *_, last = window(messages, "ai-sdk-model", model)["messages"]
        return [part["type"] for part in last["content"]]

    assert types("gemini-2.5-pro") == ["file"]
    assert types("gemini-3.8-flash") == ["tool-result"]


def test_the_result_of_a_providers_own_tool_keeps_its_shape() -> None:
    found = [{"type": "web_search_result", "url": "https://example.com", "title": "Sun"}]
    search = {"type": "tool-web_search", "toolCallId": "s", "state": "output-available"}
    search |= {"providerExecuted": True, "input": {"query": "sun"}, "output": found}
    messages = stored([ASKED, {"id": "2", "role": "assistant", "parts": [search]}])

    (_, answer) = window(messages, "ai-sdk-model")["messages"]

    assert answer["content"][1]["output"] == {"type": "json", "value": found}


def test_an_item_names_itself_only_behind_the_reasoning_that_led_to_it() -> None:
    shell = {"type": "shell_call", "id": "sh_1", "call_id": "a", "action": {"commands": ["ls"]}}
    thought = {"type": "reasoning", "id": "rs_1", "summary": [], "encrypted_content": "Z3B0"}
    messages = stored([ASKED, thought, shell])

    assert "sh_1" in json.dumps(window(messages, "openai-responses"))
    assert "sh_1" not in json.dumps(window([messages[0], messages[2]], "openai-responses"))


def test_metadata_of_a_message_is_not_for_the_provider() -> None:
    search = {"type": "web_search_call", "id": "ws_1", "status": "completed"}
    shell = {"type": "shell_call", "call_id": "a", "action": {"commands": ["ls"]}}
    messages = [{**item, "metadata": {"model": "gpt-5.5"}} for item in (search, shell)]

    body = window(stored([ASKED, *messages]), "openai-responses")

    assert "ws_1" in json.dumps(body) and "metadata" not in json.dumps(body)


def test_bound_thinking_goes_back_only_through_the_sdk_from_which_it_came() -> None:
    """Another SDK writes what stood before it in another way, and Claude would refuse that."""
    thinking = {"type": "thinking", "thinking": "Hm.", "signature": "c2ln"}
    answer = {"role": "assistant", "content": [thinking, {"type": "text", "text": "Yes."}]}
    messages = stored([ASKED, answer])

    def has_signature(format: str, model: str) -> bool:
        return "c2ln" in json.dumps(window(messages, format, model))

    assert has_signature("anthropic", "claude-opus-5-5")
    assert not has_signature("ai-sdk-model", "claude-opus-5-5")
    assert has_signature("ai-sdk-model", "claude-sonnet-4-6")


def test_reasoning_goes_with_the_only_item_that_it_led_to() -> None:
    thought = {"type": "reasoning", "id": "rs_1", "summary": [], "encrypted_content": "Z3B0"}
    lost = {"type": "reasoning", "id": "rs_2", "summary": [], "metadata": {"model": "o3"}}
    search = {"type": "web_search_call", "id": "ws_2", "status": "completed"}

    body = window(stored([ASKED, thought, lost, search]), "openai-responses", "gpt-5.5")

    assert body["input"] == [ASKED]


def test_nothing_comes_before_bound_thinking_while_its_call_waits() -> None:
    thinking = {"type": "thinking", "thinking": "Hm.", "signature": "c2ln"}
    call = {"type": "tool_use", "id": "a", "name": "weather", "input": {}}
    clock = {"role": "system", "content": "It is 10:04."}
    result = {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "a"}]}
    said = [ASKED, {"role": "assistant", "content": [thinking, call]}, clock]

    waiting = window(stored(said), "anthropic")["messages"]
    answered = window(stored([*said, result]), "anthropic")["messages"]

    assert answered[:2] == waiting
    assert "10:04" in json.dumps(answered)


@pytest.mark.parametrize("format", ["ai-sdk", "ai-sdk-model"])
def test_system_text_becomes_a_users_if_its_answer_is_left_out(format: str) -> None:
    """Claude takes it only before an answer, or at the end."""
    half = {"type": "web_search_tool_result", "tool_use_id": "s", "content": []}
    clock = {"role": "system", "content": "It is 10:04."}
    messages = stored([ASKED, clock, {"role": "assistant", "content": [half]}])

    def roles(count: int) -> list[str]:
        body = window(messages[:count], format, "claude-opus-5-5")
        return [message["role"] for message in body["messages"]]

    assert roles(0) == []
    assert roles(2) == ["user", "system"]
    assert roles(3) == ["user", "user"]


def test_system_text_before_an_answer_that_claude_cannot_read_is_a_users() -> None:
    """The app goes on with a user's message, which may not follow system text."""
    search = {"id": "ws_1", "type": "web_search_call", "status": "completed", "action": {}}
    clock = {"role": "developer", "content": "It is 10:04."}

    body = window(stored([ASKED, clock, search]), "anthropic", "claude-sonnet-5")

    assert [message["role"] for message in body["messages"]] == ["user", "user"]


def test_steps_of_ui_messages_that_lost_their_calls_are_joined_for_gemini() -> None:
    """Each step becomes a message of the model, and Gemini refuses a call in the second of two."""
    step, text = {"type": "step-start"}, {"type": "text", "text": "I will look."}
    call = {"type": "tool-weather", "toolCallId": "a", "state": "output-available",
            "input": {}, "output": 21}  # fmt: skip
    question = {"id": "1", "role": "user", "parts": [{"type": "text", "text": "Is it warm?"}]}
    answer = {"id": "2", "role": "assistant", "parts": [step, text, step, text, call, step, text]}

    def parts(model: str) -> list[str]:
        (_, found) = window(stored([question, answer]), "ai-sdk", model)["messages"]
        return [part["type"] for part in found["parts"]]

    assert parts("gpt-5.5") == [part["type"] for part in answer["parts"]]
    assert parts("gemini-3.8-flash") == [
        "step-start", "text", "text", "tool-weather", "step-start", "text",
    ]  # fmt: skip


REQUESTS = [each for each in FORMATS if each != "parts"]


@pytest.mark.parametrize("format", REQUESTS)
@pytest.mark.parametrize("url", ["blob:http://localhost/1", "/files/photo", "a.png", "file:///a"])
def test_a_file_that_only_the_app_can_load_is_named(format: str, url: str) -> None:
    photo = {"type": "file", "mediaType": "image/png", "url": url}
    messages = stored([{"id": "1", "role": "user", "parts": [photo]}])

    made = write_window(messages, format)

    assert "[file left out]" in json.dumps(made.body) and url not in json.dumps(made.body)
    assert [each["part"] for each in made.omitted] == [0]


@pytest.mark.parametrize("format", [each for each in REQUESTS if each != "gemini"])
def test_other_providers_get_geminis_files_in_the_standard_alphabet(format: str) -> None:
    photo = {"inlineData": {"mimeType": "image/jpeg", "data": "_9j-"}}
    messages = stored([{"role": "user", "parts": [photo]}])

    body = json.dumps(write_window(messages, format).body)

    assert "/9j+" in body and "_9j-" not in body


UPLOADED = {
    "openai": {"role": "user", "content": [{"type": "file", "file": {"file_id": "file-1"}}]},
    "anthropic": {
        "role": "user",
        "content": [{"type": "document", "source": {"type": "file", "file_id": "file_1"}}],
    },
    "gemini": {
        "role": "user",
        "parts": [
            {
                "fileData": {
                    "mimeType": "application/pdf",
                    "fileUri": "https://generativelanguage.googleapis.com/v1beta/files/file1",
                }
            }
        ],
    },
}


@pytest.mark.parametrize("format", UPLOADED)
@pytest.mark.parametrize("came_in", UPLOADED)
def test_an_uploaded_file_stays_with_its_provider(came_in: str, format: str) -> None:
    body = json.dumps(write_window(stored([UPLOADED[came_in]]), format).body)

    assert ("file1" in body.replace("-", "").replace("_", "")) == (came_in == format)
    assert ("left out]" in body) == (came_in != format)


@pytest.mark.parametrize("format", ["ai-sdk", "ai-sdk-model"])
def test_reasoning_that_openai_keeps_stays_with_its_call(format: str) -> None:
    """Without a summary it has no text, only an id."""
    kept = {"openai": {"itemId": "rs_1", "reasoningEncryptedContent": None}}
    thought = {"type": "reasoning", "text": "", "providerMetadata": kept}
    call = {"type": "tool-weather", "toolCallId": "a", "state": "output-available", "input": {}}
    answer = {"id": "2", "role": "assistant", "parts": [thought, {**call, "output": "21"}]}
    messages = stored([ASKED, {**answer, "metadata": {"model": "gpt-5.5"}}])

    for model, is_kept in (("gpt-5.5", True), (None, True), ("claude-opus-5-5", False)):
        assert ("rs_1" in json.dumps(window(messages, format, model))) == is_kept


@pytest.mark.parametrize(
    "failure",
    [
        {"is_error": True},
        {"isError": True},
        {"status": "error"},
        {"type": "tool-result", "toolCallId": "c", "output": {"type": "execution-denied"}},
    ],
)
def test_windows_and_writers_agree_that_a_result_is_an_error(failure: dict[str, Any]) -> None:
    part = {"type": "tool_result", "tool_call_id": "c", "output": "no", **failure}

    (piece,) = to_pieces({"parts": [part]})

    assert piece.is_error and describe_part(part, 9).fixed


@pytest.mark.parametrize("part_type", ["image-data", "file-data", "media"])
def test_what_is_counted_as_a_file_is_written_as_a_file(part_type: str) -> None:
    part = {"type": part_type, "mediaType": "image/png", "data": "iVBORw0KGgoAAAANSUhEUg=="}

    (piece,) = to_pieces({"parts": [part]})

    assert piece.kind == describe_part(part, 9).kind == MEDIA


def with_hosted_call(name: str, id: str, given: Any, output: Any) -> list[Any]:
    """A chat of `useChat`, whose answer does not say which model wrote it."""
    call = {"type": f"tool-{name}", "toolCallId": id, "input": given, "output": output}
    call |= {"state": "output-available", "providerExecuted": True}
    parts = [{"type": "step-start"}, call, {"type": "text", "text": "It is."}]
    return stored([ASKED, {"id": "2", "role": "assistant", "parts": parts}, ASKED])


def test_w7_the_search_of_another_provider_is_a_step_of_the_app_in_ui_messages() -> None:
    messages = with_hosted_call("web_search", "ws_1", {}, {"action": {"type": "search"}})

    own = window(messages, "ai-sdk", "gpt-5")["messages"][1]["parts"]
    other = window(messages, "ai-sdk", "claude-opus-4-5")["messages"][1]["parts"]

    assert own == messages[1]["parts"]
    assert [part["type"] for part in other] == ["step-start", "dynamic-tool", "step-start", "text"]
    assert other[1]["toolName"] == "web_search" and "providerExecuted" not in other[1]


def test_w7_the_code_that_gemini_ran_returns_to_gemini_as_its_own() -> None:
    code, result = {"language": "PYTHON", "code": "1"}, {"outcome": "OUTCOME_OK", "output": "1"}
    messages = with_hosted_call("code_execution", "a", code, result)

    ui_parts = window(messages, "ai-sdk", "gemini-2.5-pro")["messages"][1]["parts"]
    (_, answer, _) = window(messages, "gemini", "gemini-2.5-pro")["contents"]

    assert ui_parts == messages[1]["parts"]
    own = [{"executableCode": code}, {"codeExecutionResult": result}, {"text": "It is."}]
    assert answer == {"role": "model", "parts": own}
    assert "providerExecuted" not in str(window(messages, "ai-sdk", "claude-opus-4-5"))


@pytest.mark.parametrize(
    ("name", "sent"), [("Ana Lee", "Ana_Lee"), ("a/<b>", "a__b_"), ("Zoë",) * 2]
)
def test_w7_a_speaker_gets_a_name_that_openai_takes(name: str, sent: str) -> None:
    (message,) = window(stored([{**ASKED, "name": name}]), "openai", "gpt-5")["messages"]

    assert message["name"] == sent


@pytest.mark.parametrize(("role", "kind"), [("user", "input_text"), ("assistant", "output_text")])
def test_w7_the_ids_of_a_voice_session_stay_out_of_a_request(role: str, kind: str) -> None:
    item = {"type": "message", "role": role, "content": [{"type": kind, "text": "Hello."}]}
    messages = stored([{**item, "itemId": "item_2", "previousItemId": "item_1"}])

    request = json.dumps(window(messages, "openai-responses", "gpt-5"))

    assert "Hello." in request and "item_" not in request
