"""The node keeps a result that is too large for its message as a file of that message."""

import json
import random
from collections.abc import Callable, Iterator
from hashlib import sha256
from pathlib import Path
from typing import Any
from uuid import uuid4

import httpx
import pytest

from context_windows.formats import FORMATS
from formats import validators
from support.media import b64, png
from support.nodes.in_process import served
from support.nodes.processes import RunningNode, run_command, running_node

Json = dict[str, Any]

MESSAGE_BYTES = 128 << 10
"""The limit of these tests' node, whose requests may have four times that."""
LOG = "It begins. " + "Nothing has happened.\n" * 9_000 + "It ends."
ROWS = {"rows": [{"id": number, "tags": []} for number in range(9_000)]}
QUESTION = {"id": "q", "role": "user", "content": "Read the log"}
ID = "call_1"


def ui_part(id: str = ID, state: str = "output-available", **fields: Any) -> Json:
    return {"type": "tool-read", "toolCallId": id, "state": state, "input": {}, **fields}


def ui_message(*parts: Json) -> Json:
    return {"id": "a", "role": "assistant", "parts": [{"type": "step-start"}, *parts]}


def tool_message(content: Any, id: str = ID) -> Json:
    return {"role": "tool", "tool_call_id": id, "content": content}


def model_message(output: Json) -> Json:
    part = {"type": "tool-result", "toolCallId": ID, "toolName": "read", "output": output}
    return {"role": "tool", "content": [part]}


def claude_message(content: Any) -> Json:
    block = {"type": "tool_result", "tool_use_id": ID, "content": content}
    return {"role": "user", "content": [block]}


def gemini_message(name: str) -> Json:
    return {"role": "user", "parts": [{name: {"id": ID, "name": "read", "response": ROWS}}]}


BLOCKS = [{"type": "text", "text": LOG}]
SHAPES: dict[str, tuple[Json, Any]] = {
    "openai": (tool_message(LOG), LOG),
    "openai-blocks": (tool_message(BLOCKS), BLOCKS),
    "responses": ({"type": "function_call_output", "call_id": ID, "output": LOG}, LOG),
    "anthropic": (claude_message(BLOCKS), BLOCKS),
    "gemini": (gemini_message("functionResponse"), ROWS),
    "gemini-python": (gemini_message("function_response"), ROWS),
    "bedrock": (
        {
            "role": "user",
            "content": [{"toolResult": {"toolUseId": ID, "content": [{"json": ROWS}]}}],
        },
        [{"json": ROWS}],
    ),
    "langchain": ({"type": "tool", "data": {"tool_call_id": ID, "content": LOG}}, LOG),
    "ai-sdk-model": (model_message({"type": "json", "value": ROWS}), ROWS),
    "ai-sdk-model-error": (model_message({"type": "error-text", "value": LOG}), LOG),
    "ai-sdk": (ui_message(ui_part(output=ROWS)), ROWS),
    "ai-sdk-error": (ui_message(ui_part(state="output-error", errorText=LOG)), LOG),
    "model-output": (
        ui_message(ui_part(output="Small.", modelOutput={"type": "json", "value": ROWS})),
        ROWS,
    ),
    "parts": (
        {"role": "tool", "parts": [{"type": "tool_result", "tool_call_id": ID, "output": ROWS}]},
        ROWS,
    ),
}
"""A message in each format, and the result in it."""


def file_of(result: Any) -> bytes:
    return result.encode() if isinstance(result, str) else json.dumps(result).encode()


class Turn:
    """A running turn in a new chat."""

    def __init__(self, http: httpx.Client) -> None:
        self.http, self.id = http, uuid4().hex
        http.put(self.id, json={"token_budget": 200_000}).raise_for_status()
        self.post("/turns", message=QUESTION, token="t").raise_for_status()

    def post(self, path: str, **body: Any) -> httpx.Response:
        return self.http.post(self.id + path, content=json.dumps(body))

    def write(self, *messages: Json, **fields: Any) -> Json:
        response = self.post("/turns/t/messages", messages=messages or None, **fields)
        assert response.is_success, response.text
        return dict(response.json())

    def call(self, *ids: str) -> None:
        call = {"type": "tool_call", "name": "read", "input": {}}
        self.write({"role": "assistant", "parts": [{**call, "tool_call_id": id} for id in ids]})

    def give(self, message: Json) -> None:
        """Write the message with the result of a call, and that call if it lacks it."""
        if message.get("role") != "assistant":
            self.call(ID)
        self.write(message, more=True)

    def get(self, path: str) -> httpx.Response:
        return self.http.get(self.id + path).raise_for_status()

    def has_file(self, result: Any) -> bool:
        content = file_of(result)
        return self.http.get(f"{self.id}/files/{sha256(content).hexdigest()}").content == content

    def results(self) -> list[Json]:
        messages = self.get("/messages?media=reference").json()["messages"]
        parts = [part for message in messages for part in message["parts"]]
        return [part for part in parts if "output" in part]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    limits = {"message": MESSAGE_BYTES, "batch": 4 * MESSAGE_BYTES, "file": 16 * MESSAGE_BYTES}
    flags = [f"--{name}-bytes-max={size}" for name, size in limits.items()]
    with running_node(tmp_path_factory.mktemp("node"), "--shards", "1", *flags) as node:
        yield node


@pytest.fixture(scope="module")
def http(node: RunningNode) -> Iterator[httpx.Client]:
    with httpx.Client(base_url=f"{node.url}/v1/contexts/", verify=False, timeout=60) as http:
        yield http


@pytest.fixture
def turn(http: httpx.Client) -> Turn:
    return Turn(http)


@pytest.mark.sampled
@pytest.mark.parametrize("shape", SHAPES)
def test_a_result_of_any_format_becomes_a_file_that_no_window_has(turn: Turn, shape: str):
    message, result = SHAPES[shape]

    turn.give(message)

    assert turn.has_file(result)
    for format in FORMATS:
        window = turn.get(f"/context?format={format}")
        assert "bytes omitted; the whole result is the file" in window.text
        assert "wholeResults" not in window.text and len(window.content) < 100_000
        assert window.json()["used_tokens"] < 25_000
    for path in "/messages?format=ai-sdk", "/messages?format=anthropic", "/ui/messages":
        assert "wholeResults" not in turn.get(path).text
    assert ("output-error" in turn.get("/ui/messages").text) == shape.endswith("error")


@pytest.mark.slow
@pytest.mark.full
def test_providers_take_the_window_of_each(http: httpx.Client):
    validators.install()
    shell = {"type": "shell_call", "call_id": ID, "action": {"commands": ["cat log"]}}
    output = [{"stdout": LOG, "stderr": "", "outcome": {"type": "exit", "exit_code": 0}}]
    turns = [Turn(http) for _ in range(len(SHAPES) + 1)]
    for turn, (message, _) in zip(turns, SHAPES.values(), strict=False):
        turn.give(message)
    turns[-1].write(shell, {"type": "shell_call_output", "call_id": ID, "output": output})

    for turn in turns:
        for format in set(FORMATS) - {"parts"}:
            window = turn.get(f"/context?format={format}").json()
            request = {
                name: window[name] for name in window.keys() & {"messages", "input", "contents"}
            }
            assert validators.problems(format, request) == [], format


def test_a_result_that_fits_stays_in_its_message(turn: Turn):
    turn.give(tool_message(fitting := "é" * (MESSAGE_BYTES // 2 - 100)))

    assert turn.results() == [{"type": "tool_result", "tool_call_id": ID, "output": fitting}]


def test_only_as_many_results_are_cut_as_must_be(turn: Turn):
    outputs = ["a " * 30_000, "b " * 40_000, "Small."]

    turn.write(ui_message(*[ui_part(each[0], output=each) for each in outputs]), more=True)

    first, second, third = turn.results()
    assert (first["output"], third["output"]) == (outputs[0], outputs[2])
    assert turn.get(second["wholeResults"][0]["url"].partition(turn.id)[2]).text == outputs[1]


@pytest.mark.slow
def test_messages_that_are_too_large_for_one_request_are_kept(turn: Turn):
    turn.call(*"abcdef")

    turn.write(*[tool_message(f"{id} " * 60_000, id) for id in "abcdef"])

    for id, part in zip("abcdef", turn.results(), strict=True):
        assert part["output"] == f"{id} " * 60_000 or turn.has_file(f"{id} " * 60_000)


@pytest.mark.parametrize(
    "result",
    [
        b64(random.Random(1).randbytes(150_000)),
        "[{" * 250_000,
        '😀\\"é\n' * 40_000,
        {"deep": json.loads("[" * 100 + "]" * 100), "wide": [[]] * 410_000},
    ],
    ids=["base64", "brackets", "escapes", "containers"],
)
@pytest.mark.sampled
def test_the_file_has_exactly_what_the_tool_returned(turn: Turn, result: Any):
    turn.give(ui_message(ui_part(output=result)))

    assert turn.has_file(result)


def test_half_a_character_is_repaired(turn: Turn):
    turn.give(tool_message(LOG * 3 + "\ud83d"))

    assert turn.has_file(LOG * 3 + "\ufffd")


def test_a_large_artifact_of_langchain_leaves_the_content_alone(turn: Turn):
    turn.give({"type": "tool", "data": {"tool_call_id": ID, "content": "Few.", "artifact": ROWS}})

    assert turn.has_file(ROWS) and turn.results()[0]["output"] == "Few."


@pytest.mark.parametrize("is_model_output", [False, True])
def test_the_model_still_gets_the_images_of_a_cut_result(turn: Turn, is_model_output: bool):
    source = {"type": "base64", "media_type": "image/png", "data": png(800, 600, 200_000)}
    blocks = [{"type": "image", "source": source}, *BLOCKS]
    part = ui_part(output="Raw.", modelOutput={"type": "content", "value": blocks})

    turn.give(ui_message(part) if is_model_output else claude_message(blocks))

    (result,) = turn.get("/context?format=anthropic").json()["messages"][-1]["content"]
    text, image = result["content"]
    assert "It begins." in text["text"] and image["source"] == source
    assert turn.has_file(blocks)


def test_half_an_image_in_an_excerpt_is_not_sent_as_one(turn: Turn):
    turn.give(tool_message(" ".join(png(8, 8, 9_000 + size) for size in range(15))))

    (result,) = turn.get("/context?format=anthropic").json()["messages"][-1]["content"]
    sizes = [len(each["source"]["data"]) for each in result["content"] if each["type"] == "image"]
    assert sizes and min(sizes) > 12_000


async def test_a_message_that_is_saved_again_stores_its_file_once(tmp_path: Path):
    async def save(*parts: Json) -> list[Json]:
        body = {"messages": [ui_message(*parts)], "open": True}
        await one.ask("POST", "/contexts/c/turns/t/messages", body)
        page = await one.ask("GET", "/contexts/c/messages?media=reference")
        return list(page["messages"][-1]["parts"][1:])

    parts = ui_part(output=LOG * 6), ui_part("other", "input-available")
    async with served(tmp_path, shards=1) as one:
        await one.ask("POST", "/contexts/c/turns?create=true", {"message": QUESTION, "token": "t"})
        first = await save(*parts)
        index = one.node.engine.replicas[0].applied_index

        again = await save(*parts, {"type": "text", "text": "It is"})
        # A retry has only the reference.
        retried = await save(*first, {"type": "text", "text": "It is long."})

        assert one.node.engine.replicas[0].applied_index == index + 2
        assert first == again[:2] == retried[:2] and len(first[0]["wholeResults"]) == 1


def stop(turn: Turn) -> None:
    turn.post("/stop").raise_for_status()


def abandon(turn: Turn) -> None:
    turn.write(ending="abandoned")
    turn.post("/turns", message={**QUESTION, "id": "next"}).raise_for_status()


@pytest.mark.parametrize(
    ("interrupt", "is_save"), [(None, False), (stop, False), (abandon, False), (abandon, True)]
)
@pytest.mark.sampled
def test_a_result_that_joins_a_ui_message_brings_its_file(
    turn: Turn, interrupt: Callable[[Turn], None] | None, is_save: bool
):
    earlier = ui_part("earlier", output=ROWS)
    turn.write(ui_message(earlier, ui_part(state="input-available")), open=True)
    if interrupt:
        interrupt(turn)

    late = ui_message(earlier, ui_part(output=LOG)) if is_save else tool_message(LOG)
    response = turn.post("/turns/t/messages", messages=[late], open=is_save)

    assert response.status_code == (409 if is_save else 200)
    assert turn.has_file(ROWS) and turn.has_file(LOG)
    assert "StoredFile" not in turn.get("/messages").text


@pytest.mark.parametrize(
    ("of_server", "of_page"),
    [("Small.", LOG * 3), (LOG, ROWS), ("a " * 45_000, "b " * 22_000)],
    ids=["alone", "both", "together"],
)
@pytest.mark.sampled
def test_the_large_result_of_a_pages_tool_is_kept(turn: Turn, of_server: Any, of_page: Any):
    earlier = ui_part("earlier", output=of_server)
    turn.write(ui_message(earlier, ui_part(state="input-available")), open=True, pause=True)

    posted = {"message": ui_message(earlier, ui_part(output=of_page))}
    response = turn.post("/turns", request=posted, window={"format": "openai"})

    assert response.json()["state"] == "running"
    assert "bytes omitted" in response.json()["window"]["messages"][-1]["content"]
    assert turn.has_file(of_page)
    assert turn.results()[0]["output"] == of_server or turn.has_file(of_server)


@pytest.mark.parametrize(
    "message",
    [
        {"role": "assistant", "content": LOG},
        ui_message(ui_part(input=ROWS, output=LOG)),
        ui_message({"type": "data-card", "data": {"toolCallId": ID, "output": LOG}}),
        ui_message(ui_part(output=LOG, providerExecuted=True)),
        ui_message(ui_part(output=LOG * 11)),
        ui_message(*[{}] * 300_000),
    ],
    ids=["text", "arguments", "data", "hosted", "beyond-a-file", "parts"],
)
@pytest.mark.sampled
def test_what_is_too_large_for_another_reason_is_refused(turn: Turn, message: Json):
    assert turn.post("/turns/t/messages", messages=[message]).status_code == 413

    assert not turn.has_file(LOG) and turn.results() == []


def test_h8_a_result_of_the_history_tools_stays_whole_for_an_erasure_to_find(turn: Turn):
    quote = "[history: #1 user]\n" + "Read the log. " * 6_000
    parts = ui_part("quote", output=quote), ui_part(output="a " * 30_000)

    turn.write(ui_message(*parts), more=True)

    assert turn.results()[0]["output"] == quote and turn.has_file("a " * 30_000)


def test_h8_an_erasure_takes_the_file_and_a_fork_has_its_own(turn: Turn, http: httpx.Client):
    turn.give(tool_message(LOG))
    turn.write({"role": "assistant", "content": "Done."})
    fork = Turn(http)
    fork.id = turn.post("/fork").json()["id"]

    http.delete(f"{turn.id}/messages/3").raise_for_status()

    assert not turn.has_file(LOG) and fork.has_file(LOG)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["export", "backup"])
def test_an_export_and_a_backup_have_the_files(tmp_path: Path, way: str):
    # Together they are too large, and each is smaller than other base64 that becomes a file.
    results = [f"{number} " * 4_000 for number in range(100, 200)]
    copy = str(tmp_path / "copy")
    with (
        running_node(tmp_path / "old", "--shards", "1") as old,
        running_node(tmp_path / "new", "--shards", "1") as new,
        httpx.Client(base_url=f"{old.url}/v1/contexts/", verify=False, timeout=60) as http,
    ):
        turn = Turn(http)
        turn.write(ui_message(*[ui_part(each[:3], output=each) for each in results]))
        before = turn.results()
        if way == "export":
            Path(copy).write_bytes(run_command("export", "--url", old.url).stdout)
            done = run_command("import", copy, "--url", new.url)
        else:
            run_command("backup", "create", copy, "--url", old.url)
            done = run_command("backup", "restore", copy, "--url", new.url)

        assert done.returncode == 0, done.stderr
        http.base_url = httpx.URL(f"{new.url}/v1/contexts/")
        assert turn.results() == before
        for result, part in zip(results, before, strict=True):
            assert part["output"] == result or turn.has_file(result)
