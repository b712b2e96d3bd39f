"""The library's middleware in the clients of Anthropic's SDK."""

import copy
import json
from typing import Any

import httpx2
import pytest
from anthropic import Anthropic, BadRequestError

from context_windows import FitWarning, HistoryTools, InvalidInputError, InvalidPolicyError, fit
from context_windows.frameworks.anthropic import WindowMiddleware

MODEL = "claude-opus-5-5"
SETTINGS: dict[str, Any] = {"model": MODEL, "max_tokens": 100, "system": "Be brief."}
LOG = "Rain again. " * 2000 + "The locker has the code 4711. " + "Rain again. " * 2000
HISTORY: list[Any] = [
    {"role": "user", "content": "Hello."},
    {"role": "assistant", "content": LOG},
    {"role": "user", "content": "Which code has my locker?"},
]


def client_with(*calls: dict[str, Any], **options: Any) -> tuple[Anthropic, list[Any]]:
    """Return a client whose model makes these tool calls in turn, and the list of its requests."""
    bodies: list[Any] = []

    def respond(request: httpx2.Request) -> httpx2.Response:
        bodies.append(json.loads(request.content))
        answer = {"id": "m", "type": "message", "role": "assistant", "model": MODEL, "usage": {}}
        if len(bodies) > len(calls):
            ending = {"content": [{"type": "text", "text": "Yes."}], "stop_reason": "end_turn"}
        else:
            call = {"type": "tool_use", "id": f"c{len(bodies)}", **calls[len(bodies) - 1]}
            ending = {"content": [call], "stop_reason": "tool_use"}
        return httpx2.Response(200, json=answer | ending)

    http = httpx2.Client(transport=httpx2.MockTransport(respond))
    return Anthropic(http_client=http, middleware=[WindowMiddleware(**options)]), bodies


def test_a_plain_call_sends_the_window_of_fit() -> None:
    windows: list[Any] = []
    client, bodies = client_with(budget=3000, on_window=windows.append)
    history = copy.deepcopy(HISTORY)
    client.messages.create(messages=history, **SETTINGS)
    window = fit(HISTORY, model=MODEL, budget=3000, instructions="Be brief.", format="anthropic")
    assert bodies == [{**SETTINGS, **window.request}]
    assert "cache_control" in str(bodies) and "4711" not in str(bodies)
    assert history == HISTORY and [each.omitted for each in windows] == [window.omitted]


def test_a_top_level_breakpoint_is_the_only_one() -> None:
    client, bodies = client_with(budget=3000)
    client.messages.create(messages=HISTORY, cache_control={"type": "ephemeral"}, **SETTINGS)
    assert str(bodies).count("cache_control") == 1


def test_an_output_schema_counts_towards_the_budget() -> None:
    windows: list[Any] = []
    client, _ = client_with(budget=3000, on_window=windows.append)
    schema = {"type": "object", "description": "word " * 1000}
    output: Any = {"format": {"type": "json_schema", "schema": schema}}
    client.messages.create(messages=HISTORY, output_config=output, **SETTINGS)
    assert windows[0].used_tokens <= windows[0].token_budget < 2000


def test_tokens_are_counted_for_the_whole_history() -> None:
    client, bodies = client_with(budget=3000)
    client.messages.count_tokens(model=MODEL, messages=HISTORY)
    assert bodies[0]["messages"] == HISTORY


def test_the_tool_runner_gets_back_what_has_left_the_window() -> None:
    client, bodies = client_with(
        {"name": "search_history", "input": {"query": "locker code"}},
        {"name": "read_message", "input": {"seq": 2, "find": "locker"}},
        budget=8000,
        history_tools=True,
    )
    client.beta.messages.tool_runner(messages=HISTORY, tools=[], **SETTINGS).until_done()
    first, second, third = bodies
    assert [tool["name"] for tool in first["tools"]] == ["search_history", "read_message"]
    assert "4711" not in str(first) and "thread" not in first
    assert "4711" in str(second["messages"][-1]) and "4711" in str(third["messages"][-1])
    assert "not found" not in str(third)


def test_a_search_runs_once_and_only_for_its_own_conversation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    calls, call = list[Any](), HistoryTools.call
    monkeypatch.setattr(HistoryTools, "call", lambda *given: calls.append(given) or call(*given))
    use = {"type": "tool_use", "id": "c", "name": "search_history", "input": {"query": "code"}}
    search = [
        {"role": "assistant", "content": [use]},
        {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c", "content": "?"}]},
    ]
    client, bodies = client_with(budget=8000, history_tools=True)
    for code in ("4711", "4711", "0815"):
        told = {"role": "user", "content": f"My code is {code}."}
        client.messages.create(messages=[told, *search], **SETTINGS)
        assert code in str(bodies[-1]["messages"][-1])
    assert len(calls) == 2


def test_an_apps_tool_with_the_name_of_a_history_tool_is_rejected() -> None:
    client, bodies = client_with(budget=3000, history_tools=True)
    ours: Any = HistoryTools.definitions("anthropic")
    client.messages.create(messages=HISTORY, tools=ours, **SETTINGS)
    mail: Any = {"name": "read_message", "input_schema": {"type": "object"}}
    with pytest.raises(InvalidInputError, match="Rename your tool"):
        client.messages.create(messages=HISTORY, tools=[mail], **SETTINGS)
    assert [len(body["tools"]) for body in bodies] == [2]


def test_a_thread_is_rejected_with_the_remedy() -> None:
    client, bodies = client_with(budget=3000)
    with pytest.raises(BadRequestError, match="Send all messages"):
        client.beta.messages.create(messages=HISTORY, thread={"type": "create"}, **SETTINGS)
    assert bodies == []


def test_a_warning_of_fit_reaches_the_caller() -> None:
    client, _ = client_with(budget=3000)
    with pytest.warns(FitWarning):
        client.messages.create(messages=[{"role": "user", "content": LOG}], **SETTINGS)


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"budget": 0}, InvalidInputError),
        ({"policy": "best"}, InvalidPolicyError),
        ({"instructions": "Be brief."}, TypeError),
    ],
)
def test_an_invalid_option_fails_at_once(options: dict[str, Any], error: type[Exception]) -> None:
    with pytest.raises(error):
        WindowMiddleware(**options)
