"""OpenAI's programmatic tool calling: `Program` and `ProgramOutput` of openai 3.72.0."""

import json
from pathlib import Path
from typing import Any

import pytest

from context_node.state.messages.histories import write_history
from context_windows.formats import FORMATS, write_window
from formats.test_writer import Caller
from formats.validators import Submission, validate_all
from support.formats.stored_messages import stored
from support.nodes.in_process import node_api

Json = dict[str, Any]

PATH, RESPONSES = "/v1/contexts/c", "openai-responses"
ASKED = {"role": "user", "content": "Is it warm?"}


def program(name: str) -> Json:
    code = {"code": "text(await tools.weather())", "fingerprint": "opaque"}
    return {"type": "program", "id": f"prog_{name}", "call_id": name, **code}


def output(name: str) -> Json:
    result = {"result": "All warm.", "status": "completed"}
    return {"type": "program_output", "id": f"out_{name}", "call_id": name, **result}


def step(call_id: str, of: str = "p") -> list[Json]:
    shared = {"call_id": call_id, "caller": {"type": "program", "caller_id": of}}
    return [
        {"type": "function_call", "name": "weather", "arguments": "{}", **shared},
        {"type": "function_call_output", "output": "21", **shared},
    ]


RUN = [ASKED, program("p"), *step("a"), *step("b"), output("p")]


async def test_a_program_goes_back_as_it_came_at_each_step(tmp_path: Path) -> None:
    async with node_api(tmp_path) as api:
        waiting = []
        for count, item in enumerate(RUN, 1):
            await api.call("POST", f"{PATH}/messages?create=true", {"messages": [item]})
            window = (await api.get(f"{PATH}/context?format={RESPONSES}")).json
            assert (window["input"], window["omitted"]) == (RUN[:count], [])
            waiting.append(window["waits_for"])

    assert waiting == [[], [], ["a"], [], ["b"], [], []] and window["ends_with"] == "user"
    assert write_history(stored(RUN), RESPONSES) == RUN


async def test_a_program_stays_with_its_output_when_its_calls_leave(tmp_path: Path) -> None:
    steps = [item for number in range(40) for item in step(f"c{number}")]
    async with node_api(tmp_path) as api:
        await api.call("PUT", PATH, {"token_budget": 500})
        await api.call("POST", f"{PATH}/messages", {"messages": [*RUN[:2], *steps, output("p")]})
        items = (await api.get(f"{PATH}/context?format={RESPONSES}")).json["input"]

    assert "left out" in items.pop(1)["content"]
    assert items[:2] == RUN[:2] and items[-1] == output("p") and steps[0] not in items


def test_the_calls_of_two_programs_wait_together() -> None:
    items = [ASKED, program("p"), step("a")[0], program("q"), step("b", "q")[0]]

    window = write_window(stored(items), RESPONSES)

    assert window.body["input"] == items and window.waits_for == ["a", "b"]
    assert write_window(stored(items), "anthropic").waits_for == ["a", "b"]


@pytest.mark.parametrize("format", [RESPONSES, "anthropic"])
def test_a_growing_window_equals_one_that_is_written_at_once(format: str) -> None:
    caller, messages = Caller(format), stored([*RUN, ASKED])

    for end in range(1, len(messages) + 1):
        assert caller.read(messages[:end]) == write_window(messages[:end], format)


def test_a_call_names_no_program_that_has_left() -> None:
    asked, _, *rest = stored(RUN[:4])

    window = write_window([asked, *rest], RESPONSES)

    assert len(window.body["input"]) == 3 and "caller" not in json.dumps(window.body)
    assert [each["seq"] for each in window.omitted] == [3, 4]


@pytest.mark.usefixtures("installed_validators")
def test_each_format_has_a_program_with_its_result() -> None:
    names = [each for each in FORMATS if each != "parts"]
    windows = [Submission(each, write_window(stored(RUN), each).body) for each in names]

    assert validate_all(windows) == [[]] * len(names)
    for each in windows:
        assert "All warm." in str(each.body) and "tools.weather" in str(each.body)
        assert ("opaque" in str(each.body)) == (each.format == RESPONSES)
