"""What a server adds to its model's message returns to that model."""

import pytest

from context_windows import fit
from support.gateway.gateways import WEATHER, Gateway, user
from support.gateway.model_server import Json, Model, call, chunk, end, text

pytestmark = pytest.mark.slow

pytestmark = pytest.mark.parametrize("store", [False, True])

GOOGLE = {"extra_content": {"google": {"thought_signature": "SIGNED"}}}
FIELDS = {"provider_specific_fields": {"thought_signature": "SIGNED"}}
BLOCK = {"type": "thinking", "thinking": "Hm, so", "signature": "SIGNED"}
DETAIL = {"type": "reasoning.encrypted", "data": "SIGNED", "id": "id0"}
CALLS = [call("weather", "{}"), call("weather", "{}", 1)]


def thought(words: str, signature: str = "") -> Json:
    block = {**BLOCK, "thinking": words, "signature": signature}
    return chunk({"reasoning_content": words, "thinking_blocks": [block]})


def signed_call(members: Json, inside: Json) -> Json:
    function = {"name": "weather", "arguments": "{}", **inside}
    return chunk({"tool_calls": [{"index": 0, "id": "id0", "function": function, **members}]})


def returned(gateway: Gateway, model: Model, play: list[Json], name: str, store: bool) -> Json:
    model.plays.append([*play, end()])
    first = gateway.ask([user("Go")], tools=[WEATHER], model=name, store=store)
    assert not store or gateway.http.get(f"/responses/{first['id']}").json() == first
    ids = [item["call_id"] for item in first["output"] if "call_id" in item]
    results = [{"type": "function_call_output", "call_id": each, "output": "ok"} for each in ids]
    history = [user("Go"), *first["output"], *(results or [user("And?")])]
    gateway.ask(history, tools=[WEATHER], model="qwen3", store=False)
    assert "SIGNED" not in str(model.requests[-1])
    assert "chat-completions" not in str(fit(history, model="gpt-5.5", format="openai").messages)
    gateway.ask(history, tools=[WEATHER], model=name, store=store)
    message: Json = model.requests[-1]["messages"][1]
    return message


@pytest.mark.slow
def test_the_signature_of_geminis_call_returns(gateway: Gateway, model: Model, store: bool):
    play = [text("Wait"), signed_call(GOOGLE, FIELDS), CALLS[1]]
    first, second = returned(gateway, model, play, "gemini-3-pro", store)["tool_calls"]
    assert first.items() >= GOOGLE.items() and first["function"].items() >= FIELDS.items()
    assert "extra_content" not in second


@pytest.mark.slow
def test_a_signature_behind_a_text_returns(gateway: Gateway, model: Model, store: bool):
    message = returned(gateway, model, [text("Yes"), chunk(GOOGLE)], "gemini-3-pro", store)
    assert message == {"role": "assistant", "content": "Yes", **GOOGLE}


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["anthropic/claude-sonnet-4-5", "chat"])
def test_claudes_thinking_returns_whole(gateway: Gateway, model: Model, store: bool, name: str):
    play = [thought("Hm,"), thought(" so"), thought("", "SIGNED"), text("Wait"), *CALLS]
    message = returned(gateway, model, play, name, store)
    assert message["thinking_blocks"] == [BLOCK] and len(message["tool_calls"]) == 2


def test_late_details_return_with_the_id_of_their_call(gateway: Gateway, model: Model, store: bool):
    play = [*CALLS, chunk({"reasoning_details": [DETAIL]})]
    message = returned(gateway, model, play, "google/gemini-3-pro", store)
    assert message["reasoning_details"] == [{**DETAIL, "id": message["tool_calls"][0]["id"]}]
    assert "extra_content" not in str(message)
