"""What we know of the SDKs agrees with the installed ones: their bytes and their finish reasons."""

import json
import re
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from context_node.service.answers.content.responses import FINISH_REASONS
from formats.validators.processes import Process
from support.clients.scripted_bytes import Json, chunk, claude_events, python_worker
from support.clients.typescript_client import CLIENT, INSTALLED, install
from support.machine.missing import skip_outside_ci

pytestmark = [pytest.mark.slow, pytest.mark.full]

KNOWN = {
    word for group in FINISH_REASONS.values() for words in group.values() for word in words.split()
}

NPM_TYPES = {
    "ai/dist/*.d.ts": r"type FinishReason =([^;]+);",
    "@ai-sdk/provider/dist/index.d.ts": r"unified:([^;]+);",
    "@anthropic-ai/sdk/resources/**/messages.d.ts": r"type (?:Beta)?StopReason =([^;]+);",
    "openai/resources/chat/completions/completions.d.ts": r"finish_reason:([^;]+);",
    "openai/resources/responses/responses.d.ts": (
        r"(?s)(?:type ResponseStatus =|interface IncompleteDetails \{.{0,999}?reason\?:)([^;]+);"
    ),
    "@google/genai/dist/genai.d.ts": r"enum (?:Finish|Blocked)Reason \{([^}]+)\}",
}
"""By the files of an SDK, a pattern for the declarations that list its finish reasons."""


@pytest.fixture(scope="module")
def sdks(installed_sdks: None) -> Iterator[Process]:
    with closing(Process(python_worker())) as worker:
        yield worker


def without_meaning(words: list[str]) -> set[str]:
    assert len(words) >= 4, "The SDK has moved its type."
    return {word for word in words if word.lower().replace("-", "_") not in KNOWN}


def test_each_finish_reason_of_a_python_sdk_has_a_meaning(sdks: Process) -> None:
    (by_sdk,) = sdks.ask([{"do": "finish_reasons"}])

    lacking = {name: without_meaning(words) for name, words in by_sdk.items()}

    assert lacking == {name: set() for name in by_sdk}


@pytest.mark.parametrize("files", NPM_TYPES)
def test_each_finish_reason_of_an_npm_package_has_a_meaning(files: str) -> None:
    if missing := install(CLIENT):
        skip_outside_ci(missing)
    source = "".join(path.read_text("utf-8") for path in INSTALLED.glob(files))

    declared = " ".join(re.findall(NPM_TYPES[files], source))

    assert not without_meaning(re.findall(r"""(?:^|[ =|])["']([\w-]+)["']""", declared))


TEXTS = st.lists(st.text("aé😀\n\r\u2028 ", max_size=6), max_size=4)
ERROR = {"type": "error", "error": {"type": "overloaded_error", "message": "Busy."}}

Event = tuple[str | None, str]
"""A name and the data."""

NOISE: list[Event] = [
    ("ping", "{}"),
    ("ping", '{"type": "ping"}'),
    ("ping", "alive"),
    ("keepalive", '{"type": "keepalive"}'),
    (None, "{}"),
    (None, "alive"),
    (None, "[DONE]"),
    (None, json.dumps(ERROR)),
    ("error", json.dumps(ERROR)),
    ("error", "Busy."),
    ("error", "{}"),
    ("news", '{"type": "news"}'),
]


@st.composite
def chat_events(draw: st.DrawFn) -> list[Event]:
    call = {"index": 0, "id": "1", "function": {"name": "f", "arguments": "{}"}}
    others = st.sampled_from([{}, {}, {"reasoning": "Hm."}, {"tool_calls": [call]}])
    chunks = [chunk(content=text, **draw(others)) for text in draw(TEXTS)]
    usage = {"usage": {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2}}
    chunks = [chunk(role="assistant"), *chunks, chunk("stop"), *[usage] * draw(st.booleans())]
    return [*[(None, json.dumps(it, ensure_ascii=False)) for it in chunks], (None, "[DONE]")]


@st.composite
def responses_events(draw: st.DrawFn) -> list[Event]:
    texts = draw(TEXTS)
    content = [{"type": "output_text", "text": "".join(texts), "annotations": []}]
    whole = {"status": "completed", "output": [{"type": "message", "content": content}]}
    deltas = [{"type": "response.output_text.delta", "delta": text} for text in texts]
    return with_names([*deltas, {"type": "response.completed", "response": whole}])


@st.composite
def anthropic_events(draw: st.DrawFn) -> list[Event]:
    blocks: list[Json] = [{"type": "text", "text": text} for text in draw(TEXTS)]
    blocks += draw(
        st.sampled_from([[], [{"type": "tool_use", "id": "1", "name": "f", "input": {}}]])
    )
    marked = [block | draw(st.sampled_from([{}, {}, {"incomplete": True}])) for block in blocks]
    return with_names(claude_events("end_turn", *marked))


def with_names(events: list[Json]) -> list[Event]:
    return [(event["type"], json.dumps(event, ensure_ascii=False)) for event in events]


@st.composite
def bodies(draw: st.DrawFn, whole: st.SearchStrategy[list[Event]]) -> list[bytes]:
    """A stream with noise and in any spelling, which may break off, in pieces."""
    events = draw(whole)
    for noise in draw(st.lists(st.sampled_from(NOISE), max_size=2)):
        events.insert(draw(st.integers(0, len(events))), noise)
    end, space = draw(st.sampled_from(["\n", "\r\n", "\r"])), draw(st.sampled_from([" ", ""]))
    lines = []
    for name, data in events:
        lines += [f"event:{space}{name}"] * (name is not None)
        lines += draw(st.sampled_from([[], [], [": a comment"], ["retry: 5"]]))
        parts = data.split(", ", draw(st.integers(0, 1)))
        lines += [f"data:{space}{part}," for part in parts[:-1]]
        lines += [f"data:{space}{parts[-1]}", ""]
    body = "".join(line + end for line in lines).encode()
    body = body[: len(body) - draw(st.just(0) | st.just(0) | st.integers(0, 60))]
    cuts = sorted(draw(st.lists(st.integers(0, len(body)), max_size=12)))
    return [body[start:stop] for start, stop in zip([0, *cuts], [*cuts, None], strict=True)]


STREAMS = {"chat": chat_events(), "responses": responses_events(), "anthropic": anthropic_events()}


@pytest.mark.parametrize("api", STREAMS)
def test_our_reader_of_bytes_agrees_with_the_sdks(sdks: Process, api: str) -> None:
    outcomes: list[Any] = []

    @settings(deadline=None, max_examples=200)
    @given(bodies(STREAMS[api]), st.sampled_from([False, False, True]))
    def compare(pieces: list[bytes], is_cut: bool) -> None:
        job = {"do": "read", "api": api, "pieces": [*map(bytes.hex, pieces)], "is_cut": is_cut}
        (read,) = sdks.ask([job])

        assert read["ours"] == read["ours async"] == read["sdk"]
        outcomes.append(read["sdk"])

    compare()

    assert 0 < outcomes.count("fails") < len(outcomes)
