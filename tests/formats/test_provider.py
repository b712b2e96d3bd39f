"""The strict provider answers in each API's form, and refuses what the validators refuse."""

import json
import urllib.error
import urllib.request
from typing import Any

import pytest

from formats.provider import Provider, running

pytestmark = [pytest.mark.usefixtures("installed_validators"), pytest.mark.slow]

FUNCTION = {"name": "weather", "arguments": "{}"}
CALL = {"id": "c1", "type": "function", "function": FUNCTION}
TOOL_USE = {"type": "tool_use", "id": "c1", "name": "weather", "input": {}}
QUESTION = {"role": "user", "content": "Is it warm?"}

APIS: dict[str, tuple[str, dict[str, Any], dict[str, Any]]] = {
    "openai": (
        "/v1/chat/completions",
        {"model": "gpt-5.5", "messages": [QUESTION]},
        {"role": "assistant", "tool_calls": [CALL]},
    ),
    "openai-responses": (
        "/v1/responses",
        {"model": "gpt-5.5", "input": [QUESTION]},
        {"type": "function_call", "call_id": "c1", **FUNCTION},
    ),
    "anthropic": (
        "/v1/messages",
        {"model": "claude-opus-5-5", "messages": [QUESTION]},
        {"role": "assistant", "content": [TOOL_USE]},
    ),
    "gemini": (
        "/v1beta/models/gemini-3.8-flash:generateContent",
        {"contents": [{"role": "user", "parts": [{"text": "Is it warm?"}]}]},
        {"role": "model", "parts": [{"functionCall": {"name": "weather", "args": {}}}]},
    ),
}


def post(provider: Provider, path: str, body: dict[str, Any]) -> tuple[int, Any]:
    headers = {"Content-Type": "application/json"}
    data = json.dumps(body).encode()
    request = urllib.request.Request(provider.url + path, data=data, headers=headers)
    try:
        with urllib.request.urlopen(request, timeout=60) as response:
            return response.status, json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.load(error)


@pytest.mark.parametrize("format", APIS)
def test_a_question_is_answered_and_a_call_without_a_result_is_refused(format: str) -> None:
    path, body, call = APIS[format]
    field = next(name for name in ("messages", "input", "contents") if name in body)
    with running() as provider:
        status, answer = post(provider, path, body)
        assert (status, "It is 21 degrees" in json.dumps(answer)) == (200, True)

        status, answer = post(provider, path, {**body, field: [*body[field], call, *body[field]]})

    assert status == 400
    assert answer["error"]["message"]
    assert (len(provider.answered), len(provider.refused)) == (1, 1)


def test_an_item_that_was_not_stored_cannot_be_named() -> None:
    path, body, _ = APIS["openai-responses"]
    with running() as provider:
        for store, expected in ((True, 200), (False, 400)):
            _, answer = post(provider, path, {**body, "store": store})
            said = {"type": "item_reference", "id": answer["output"][-1]["id"]}
            reasoning = {"type": "item_reference", "id": answer["output"][0]["id"]}
            again = {**body, "input": [QUESTION, reasoning, said, QUESTION]}
            assert post(provider, path, again)[0] == expected
