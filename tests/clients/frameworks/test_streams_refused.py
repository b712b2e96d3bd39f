"""A function without `run_tool` is called again only if its SDK shows that no tool has run."""

import json
from typing import Any

import anthropic
import httpx2
import openai
import pytest

from contextstore import Store, Window

ERROR = {
    "type": "error",
    "error": {"type": "invalid_request_error", "message": "prompt is too long: 5000 > 4000"},
}
RESULTS = {
    "openai": {"role": "tool", "tool_call_id": "c1", "content": "Paid."},
    "anthropic": {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c1"}]},
}


@pytest.mark.parametrize("has_paid", [False, True])
@pytest.mark.parametrize("way", ["whole", "raw", "raw event", "helper", "helper event"])
@pytest.mark.parametrize("format", RESULTS)
def test_h11_only_the_refusal_of_a_first_request_is_asked_again(
    store: Store, chat_id: str, format: str, way: str, has_paid: bool
) -> None:
    def refuse(_: httpx2.Request) -> httpx2.Response:
        if "event" not in way:
            return httpx2.Response(400, json=ERROR)
        name = "event: error\n" if format == "anthropic" else ""
        text = f"{name}data: {json.dumps(ERROR)}\n\n"
        return httpx2.Response(200, headers={"Content-Type": "text/event-stream"}, text=text)

    def ask(window: Window[Any]) -> Any:
        budgets.append(window.token_budget)
        if len(budgets) > 1:
            return "Fine."
        messages = [*window.messages, RESULTS[format]] if has_paid else window.messages
        call = resource.stream if "helper" in way else resource.create
        options = {"stream": True} if "raw" in way else {}
        return call(model="any", max_tokens=100, messages=messages, **options)

    budgets: list[int] = []
    chat = store.context(chat_id, budget=20_000)
    chat.append(
        {"role": "user", "content": "word " * 5_000}, {"role": "assistant", "content": "Oh."}
    )
    question = {"id": "q", "role": "user", "content": "Pay."}
    sdk: Any = openai.OpenAI if format == "openai" else anthropic.Anthropic
    with sdk(
        api_key="any", http_client=httpx2.Client(transport=httpx2.MockTransport(refuse))
    ) as client:
        resource = client.chat.completions if format == "openai" else client.messages

        answer = chat.respond(question, ask, format=format).result()

    assert (answer.ending, len(budgets)) == (("failed", 1) if has_paid else ("completed", 2))
    assert chat.info().token_budget < 5_000
