"""A writer that goes on where it stopped gives the request that is written from nothing, and
converts each message a few times only."""

import json
import tracemalloc
from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from context_windows.formats import FORMATS, PARTS, ProviderWindow, begin, write_window
from context_windows.formats.writing.cache_breakpoints import RECALLED
from context_windows.formats.writing.media_filter import MediaFilter
from context_windows.messages.rewrites import Rewrite
from formats.conversations import conversations
from formats.replays.targets import MODELS
from support.formats.stored_messages import stored
from support.machine.effort import examples

Json = dict[str, Any]

CLAUDE = "claude-opus-5-5"
MARK = {"cache_control": {"type": "ephemeral"}}
TOOLS = [{"name": "a.b", "input_schema": {"type": "object"}, **MARK}]
OPEN_MODELS = ("gemma3:27b", "llama3.1:8b", "phi4", "mistral-nemo:12b", "qwen3.5:9b")


class Caller:
    """Does a caller's duties. It keeps copies, so it misses a change of what is settled."""

    def __init__(self, *arguments: Any, **settings: Any) -> None:
        self._first = begin(*arguments, **settings)
        self.beginnings = 0
        self._begin()

    def _begin(self) -> None:
        self.beginnings += 1
        self.writer, self.position = self._first, 0
        self._fields: Json = {}
        self._elements: list[Any] = []
        self._omitted: list[Json] = []

    def read(self, messages: list[Json]) -> ProviderWindow:
        step = self.writer.write(messages[self.position :])
        if step is None:
            self._begin()
            return self.read(messages)
        self.writer = step.writer
        self.position += step.finalized_messages
        finalized, rest = step.finalized, step.rest
        fields, elements = json.loads(json.dumps([finalized.fields, finalized.elements]))
        assert self._fields.keys().isdisjoint([*fields, *rest.fields])
        self._fields |= fields
        self._elements += elements
        self._omitted += finalized.omitted
        body = self._fields | rest.fields | {self.writer.list_name: self._elements + rest.elements}
        omitted = self._omitted + rest.omitted
        return ProviderWindow(body, omitted, step.waits_for, step.waiting_calls, step.ends_with)


def text(role: str, said: str = "Well.", **more: Any) -> Json:
    return {"role": role, "parts": [{"type": "text", "text": said, **more}]}


def call(call_id: str) -> Json:
    part = {"type": "tool_call", "tool_call_id": call_id, "name": "f", "input": {}}
    return {"role": "assistant", "parts": [part]}


def result(call_id: str, output: Any = "42", **more: Any) -> Json:
    part = {"type": "tool_result", "tool_call_id": call_id, "output": output, **more}
    return {"role": "tool", "parts": [part]}


def said(role: str, *parts: Json) -> Json:
    return {"role": role, "parts": list(parts)}


def numbered(messages: list[Json]) -> list[Json]:
    return [{"metadata": {}, **each, "seq": seq} for seq, each in enumerate(messages, 1)]


IMAGE = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": "AAAA"}}
PDF = {"type": "file", "mediaType": "application/pdf", "data": "JVBERi0x", "filename": "a"}
POINT = {"type": "bedrock", "cachePoint": {"type": "default"}}
DOCUMENT = {"type": "document", "title": "A", "source": {"type": "text", "data": "It is so."}}
CITATION = {"type": "char_location", "document_index": 1, "document_title": "A", "cited_text": "so"}
RARE = (
    *(text(role, words) for role in ("user", "assistant", "system") for words in ("So.", " ")),
    *(call("a"), result("a"), result("a", status="running"), text("user", **MARK)),
    said("user", *[{"type": "text", "text": "So.", **MARK}] * 3),
    result("a", [{"type": "text", "text": "So.", **MARK}], **MARK),
    said("user", {"type": "text", "text": "So."}, POINT),
    *(said("user", *[IMAGE] * 7), said("user", PDF, PDF), said("user", DOCUMENT)),
    said("user", {"type": "image_url", "image_url": "https://a.test/?Expires=9&Signature=s"}),
    {**text("user"), "inserted_at": "2024-01-01T00:00:00.000Z"},
    *(text("user", f"{RECALLED} of it."), text("user", "So. " * 1100)),
    said("user", *[{"type": "text", "text": "So."}] * 20),
    *(text("user", cache_control={"type": "ephemeral", "ttl": "1h"}), text("assistant", "So ")),
    text("assistant", citations=[CITATION]),
    said("assistant", {"type": "compaction", "content": "They spoke."}),
    said("assistant", {"type": "compaction", "encrypted_content": "c2ln"}),
    said("assistant", {"type": "reasoning", "id": "rs_1", "encrypted_content": "c2ln"}),
    said("assistant", {"type": "server_tool_use", "id": "s", "name": "web_search", "input": {}}),
    said("assistant", {"type": "web_search_tool_result", "tool_use_id": "s", "content": []}),
    said("assistant", {"type": "tool-approval-request", "approvalId": "p", "toolCallId": "a"}),
    said("tool", {"type": "tool-approval-response", "approvalId": "p", "approved": False}),
    {**text("assistant"), "id": "same"},
    said("system", {"type": "tool_removal", "tool": {"type": "mcp_toolset_reference"}})
    | {"source": {"format": "anthropic"}},
)
"""Messages that depend on earlier ones, or change them."""


def made_up(random: Random) -> list[Json]:
    """A conversation with rare messages in it, and perhaps a late message or a summary."""
    (conversation,) = conversations([random.randrange(1 << 30)])
    messages = stored(conversation.messages)[: random.choice([0, 8, 30])]
    kinds = [text("user"), text("assistant"), *random.sample(RARE, 4)]
    for _ in range(random.choice([0, 4, 16])):
        messages.insert(random.randint(0, len(messages)), random.choice(kinds))
    messages = numbered(messages)
    if messages and random.random() < 0.3:
        late = messages.pop(random.randrange(len(messages)))
        messages.insert(
            random.randint(0, len(messages)), random.choice([late, late | {"seq": None}])
        )
    copies: list[Json] = json.loads(json.dumps(messages))
    return copies


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.generated
@pytest.mark.parametrize("format", FORMATS)
def test_any_slices_give_the_request_that_is_written_from_nothing(format: str) -> None:
    finalized = 0
    for seed in range(examples(250)):
        random = Random(f"{format} {seed}")
        messages = made_up(random)
        model = random.choice([None, random.choice(OPEN_MODELS), *MODELS.get(format, ())[:8]])
        model = random.choice([model, model, CLAUDE, "gpt-5.6"])
        arguments = format, model, random.choice([(), (), (Rewrite(0, 3),)])
        settings = {
            "instructions": random.choice([None, "Be brief.", [{"text": "Be brief.", **MARK}]]),
            "tools": random.choice([None, TOOLS]),
            "cache_marks": random.random() < 0.8,
        }
        caller = Caller(*arguments, **settings)
        end, stride = 0, random.choice([1, 1, 3, 10])
        while end < len(messages):
            window = messages[: (end := end + random.randint(1, stride))]
            if random.random() < 0.2:  # The last message is still open, and has another form.
                window[-1] = {"metadata": {}, **random.choice(RARE), "seq": window[-1]["seq"]}
            assert caller.read(window) == write_window(window, *arguments, **settings), (seed, end)
        finalized += caller.position
    assert finalized


def ui_call(number: int) -> Json:
    part = {"type": "tool-f", "toolCallId": f"c{number}", "input": {}, "output": "42"}
    return said("assistant", {"type": "step-start"}, part | {"state": "output-available"})


STEPS: dict[str, Callable[[int], list[Json]]] = {
    "chat": lambda n: [text("assistant"), text("user")],
    "calls": lambda n: [call(f"c{n}"), result(f"c{n}")],
    "calls with one id": lambda n: [call("c"), result("c")],
    "calls as items": lambda n: [text("assistant"), call("a"), call("b"), result("b"), result("a")],
    "calls with their results": lambda n: [ui_call(n)],
    "calls without results": lambda n: [call(f"c{n}"), text("user")],
    "system text in each step": lambda n: [call(f"c{n}"), result(f"c{n}"), text("system")],
    "a user's text in each step": lambda n: [call(f"c{n}"), result(f"c{n}"), text("user")],
    "a running call": lambda n: [
        call("c") if n == 0 else text("assistant"),
        result("c", status="running"),
    ],
    "cache marks": lambda n: [call(f"c{n}"), result(f"c{n}", **MARK), text("user", **MARK)],
    "cache points": lambda n: [text("assistant"), said("user", *text("user")["parts"], POINT)],
    "one cache mark": lambda n: [text("assistant"), text("user", **({} if n else MARK))],
}
"""What an app appends before it reads the window, by the number of the step."""

TARGETS = [
    *((format, None) for format in FORMATS if format != PARTS),
    *(("anthropic", CLAUDE), ("ai-sdk", "gemini-3-pro"), ("openai", "gemma3:27b")),
]


@pytest.fixture
def conversions(monkeypatch: pytest.MonkeyPatch) -> Counter[int]:
    """How often each message was converted, by seq."""
    counts, add = Counter[int](), MediaFilter.add

    def counted(media_filter: MediaFilter, message: Json) -> None:
        counts[message["seq"]] += 1
        add(media_filter, message)

    monkeypatch.setattr(MediaFilter, "add", counted)
    return counts


def follow(caller: Caller, step: Callable[[int], list[Json]], steps: int) -> list[Json]:
    """Read the window after each step. Returns its messages."""
    sizes = [len(step(number)) for number in range(steps)]
    messages = numbered([text("user"), *(each for n in range(steps) for each in step(n))])
    for number in range(steps + 1):
        caller.read(messages[: 1 + sum(sizes[:number])])
    return messages


@pytest.mark.slow
@pytest.mark.parametrize("name", STEPS)
def test_a_message_is_converted_a_few_times_however_long_the_window_grows(
    name: str, conversions: Counter[int]
) -> None:
    steps, most = (50, 36) if name == "one cache mark" else (25, 12)
    for target in TARGETS:
        conversions.clear()
        caller = Caller(*target, instructions="Be brief.")

        messages = follow(caller, STEPS[name], steps)

        assert max(conversions.values()) <= most, target
        assert caller.beginnings == 1, target
        assert caller.read(messages) == write_window(messages, *target, instructions="Be brief.")


@pytest.mark.parametrize("role", ["user", "assistant"])
@pytest.mark.parametrize("format", ["openai", "openai-responses", "anthropic", "ai-sdk"])
def test_messages_of_one_role_are_settled_where_the_format_keeps_them_apart(
    format: str, role: str
) -> None:
    caller = Caller(format)

    messages = follow(caller, lambda _: [text(role)], 30)

    assert (caller.position, caller.beginnings) == (len(messages) - 2, 1)


def test_a_screenshot_in_each_step_begins_again_only_when_files_give_way() -> None:
    caller = Caller("bedrock", CLAUDE)

    messages = follow(caller, lambda n: [call(f"c{n}"), result(f"c{n}", [IMAGE])], 45)

    assert caller.beginnings == 1 + len(range(21, 46, 11))  # It takes 20, and then keeps 10.
    assert caller.read(messages) == write_window(messages, "bedrock", CLAUDE)


@pytest.mark.parametrize("is_given_up", [False, True])
def test_a_request_names_claudes_container_while_its_program_waits(is_given_up: bool) -> None:
    def response(*blocks: Json) -> Json:
        fields = {"type": "message", "role": "assistant", "container": {"id": "box"}}
        return {**fields, "content": list(blocks)}

    program = {"type": "server_tool_use", "id": "p", "name": "code_execution", "input": {}}
    use = {"type": "tool_use", "id": "a", "name": "f", "input": {}}
    output = {"type": "code_execution_tool_result", "tool_use_id": "p", "content": {}}
    last = text("user") if is_given_up else response(output)
    steps = [response(program, use), result("a"), call("b"), result("b"), call("c"), result("c")]
    messages = stored([text("user"), *steps, last, text("user")])
    caller = Caller("anthropic", CLAUDE)

    bodies = [caller.read(messages[:end]).body for end in range(1, len(messages) + 1)]

    assert [each.get("container") for each in bodies] == [None, *["box"] * 6, None, None]


def test_tools_and_instructions_are_settled_once() -> None:
    messages = numbered([text("user"), text("assistant"), text("user")])

    first = begin("anthropic", instructions="Be brief.", tools=TOOLS).write(messages[:1])
    second = first.writer.write(messages[:2])
    third = second.writer.write(messages[1:])

    fields = [[*step.finalized.fields, "|", *step.rest.fields] for step in (first, second, third)]
    assert fields == [["tools", "|", "system"], ["system", "|"], ["|"]]


@pytest.mark.parametrize("format", FORMATS)
def test_no_message_is_settled_beyond_the_callers_limit(format: str) -> None:
    messages = numbered([text("user"), text("assistant")] * 5)

    assert begin(format).write(messages, finalize_max=4).finalized_messages == 4


@pytest.mark.slow
@pytest.mark.parametrize("format", ["openai", "anthropic", "gemini", "ai-sdk"])
def test_a_writer_is_small_and_knows_its_size(format: str) -> None:
    pairs = [each for number in range(450) for each in STEPS["calls"](number)]
    encoded = json.dumps(numbered([text("user"), *pairs]))
    write_window(json.loads(encoded), format)  # fills the caches of the process

    tracemalloc.start()
    try:
        writers = [begin(format).write(json.loads(encoded)).writer]
        estimate, with_writer = writers[0].size_bytes, tracemalloc.get_traced_memory()[0]
        writers.clear()
        size = with_writer - tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()

    assert size / 2 < estimate < size * 2
    assert size < 16_000
