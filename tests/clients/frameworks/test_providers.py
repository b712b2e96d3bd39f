"""What a provider has sent is stored whole, through its real SDK and `respond`.

The SDKs are openai 3.74.1, anthropic 2.23.0, google-genai 3.12.0 and boto3 1.45.11. Each input was
written for its test. Its docstring names a public recording of the same shape, in vercel/ai at
commit ed857f50f1, 0xPlaygrounds/rig at b75850e89 or pydantic/pydantic-ai at 4fda38988.
"""

import json
import re
import runpy
import struct
import threading
import zlib
from base64 import b64encode
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

import anthropic
import boto3
import openai
import pytest
from google import genai

from contextstore import Answer, Context, Store, Window

Json = dict[str, Any]

MANUAL = Path(__file__).parents[3] / "docs/using/formats.md"
BEDROCK_EXAMPLE = Path(__file__).parents[3] / "examples/bedrock/stream.py"
LINK = "https://example.com/tides"

# The SDKs warn when they dump another provider's values.
pytestmark = pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")


class Model:
    """Answers each question of one chat with the given responses. A list is a stream."""

    def __init__(self, chat: Context, server: HTTPServer) -> None:
        self.chat, self.requests, self.ran = chat, list[Json](), list[tuple[str, Any]]()
        self.format, self.responses = "", list[Any]()
        self.url = f"http://127.0.0.1:{server.server_port}"

    def answer(self, format: str, *responses: Any) -> Answer:
        self.format, self.responses = format, list(responses)
        question = {"id": f"q-{len(self.requests)}", "role": "user", "content": "When?"}
        return self.chat.respond(question, self._ask, format=format, run_tool=self._run).result()

    def shown(self, *kinds: str) -> list[Json]:
        parts = [part for each in self.chat.history("ai-sdk") for part in each["parts"]]
        return [part for part in parts if part["type"] in kinds]

    def tokens(self, seq: int) -> int:
        return list(self.chat.history())[seq - 1]["token_count"]

    def _run(self, call: Any) -> str:
        self.ran.append((call.name, call.arguments))
        return "Done."

    def _ask(self, window: Window[Any]) -> Any:
        is_streamed = isinstance(self.responses[0], list)
        request = {"model": "m", "stream": is_streamed, **window.request}
        if self.format == "anthropic":
            client = anthropic.Anthropic(base_url=self.url)
            return client.beta.messages.create(max_tokens=9, **request)
        if self.format.startswith("openai"):
            sdk = openai.OpenAI(base_url=self.url)
            return (sdk.chat.completions if self.format == "openai" else sdk.responses).create(
                **request
            )
        names = {
            "gemini": genai.Client(api_key="-", http_options={"base_url": self.url}),
            "bedrock": boto3.client("bedrock-runtime", "us-east-1", endpoint_url=self.url),
        }
        if not is_streamed:
            return names["gemini"].models.generate_content(model="m", **window.request)
        if self.format == "bedrock":
            with mock.patch("boto3.client", return_value=names["bedrock"]):
                return runpy.run_path(str(BEDROCK_EXAMPLE))["ask_bedrock"](window)
        section = MANUAL.read_text().split("## Stream from any SDK")[1]
        blocks = re.findall(r"```python\n(.*?)```", section, re.DOTALL)
        exec(next(each for each in blocks if f"def ask_{self.format}(" in each), names)
        return names[f"ask_{self.format}"](window)


def framed(format: str, event: Json) -> bytes:
    if format != "bedrock":
        label = f"event: {event['type']}\n" if format == "anthropic" else ""
        return f"{label}data: {json.dumps(event)}\n\n".encode()
    ((kind, body),) = event.items()
    sort = "exception" if kind.endswith("Exception") else "event"
    headers = b"".join(
        bytes([len(name)]) + name.encode() + struct.pack(">BH", 7, len(value)) + value.encode()
        for name, value in {f":{sort}-type": kind, ":message-type": sort}.items()
    )
    data = json.dumps(body).encode()
    prelude = struct.pack(">II", 16 + len(headers) + len(data), len(headers))
    frame = prelude + struct.pack(">I", zlib.crc32(prelude)) + headers + data
    return frame + struct.pack(">I", zlib.crc32(frame))


@pytest.fixture
def model(store: Store, chat_id: str) -> Iterator[Model]:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            found.requests.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            response = found.responses.pop(0)
            kind, body = "application/json", json.dumps(response).encode()
            if isinstance(response, list):
                kind = "text/event-stream"
                body = b"".join(framed(found.format, each) for each in response)
            self.send_response(200)
            self.send_header("Content-Type", kind)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        found = Model(store.context(chat_id), server)
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield found
        server.shutdown()


# Chat Completions


def chunk(reason: str | None = None, **delta: Any) -> Json:
    return {"model": "m", "choices": [{"index": 0, "delta": delta, "finish_reason": reason}]}


def completion(**message: Any) -> Json:
    choice = {"index": 0, "message": {"role": "assistant", **message}, "finish_reason": "stop"}
    return {"model": "m", "choices": [choice]}


def thought(text: str) -> Json:
    return {"type": "thinking", "thinking": [{"type": "text", "text": text}]}


def test_mistrals_thinking_and_first_word_are_kept(model: Model) -> None:
    """ai: mistral-reasoning.chunks.txt; pydantic-ai: test_mistral_model_thinking_part_iter."""
    first = [thought(" twelve."), {"type": "text", "text": "1"}]
    stream = [chunk(content=""), chunk(content=[thought("Twelve times")]), chunk(content=first)]

    answer = model.answer("openai", [*stream, chunk(content="44"), chunk("stop", content="")])

    assert (answer.text, answer.ending) == ("144", "completed")
    parts = [thought("Twelve times twelve."), {"type": "text", "text": "144"}]
    assert model.chat.message(2).parts == parts


def test_a_call_that_the_limit_has_cut_is_stored_and_does_not_run(model: Model) -> None:
    """rig: openai/chat_tool_truncation_matrix."""
    call = {"index": 0, "id": "c", "function": {"name": "tide", "arguments": '{"port": "Be'}}

    answer = model.answer("openai", [chunk("length", tool_calls=[call])])

    assert (answer.ending, model.ran) == ("length", [])
    assert model.chat.message(2).metadata["broken_arguments"] == {"c": '{"port": "Be'}


def test_a_call_without_arguments_gets_an_empty_object(model: Model) -> None:
    """pydantic-ai: test_openrouter_tool_optional_parameters."""
    call = {"id": "c", "type": "function", "function": {"name": "tide"}}

    model.answer("openai", completion(tool_calls=[call]), completion(content="Noon."))

    assert model.ran == [("tide", {})]


@pytest.mark.parametrize("field", ["provider_metadata", "never_heard"])
def test_bookkeeping_is_neither_sent_nor_counted(model: Model, field: str) -> None:
    """Vercel's gateway has `provider_metadata`, and Copilot in rig has `padding`."""
    details = [{"type": "reasoning.text", "text": "Hm.", "signature": "c2ln", "index": 0}]
    said = {"content": "Noon.", "reasoning": "Hm.", "reasoning_details": details}
    report = {field: {"gateway": {"routing": {"plan": "Try each provider. " * 100}}}}

    model.answer("openai", [chunk(**said), chunk("stop", **report)])
    model.answer("openai", [chunk("stop", **said)])

    assert model.requests[1]["messages"][1] == {"role": "assistant", **said}
    assert model.tokens(2) == model.tokens(4)
    assert "Try each provider." in str(list(model.chat.history("openai"))[1])


@pytest.mark.parametrize("is_streamed", [False, True])
def test_sources_beside_the_choices_are_shown_and_not_sent(model: Model, is_streamed: bool) -> None:
    """ai: perplexity-citations."""
    rest = {"citations": [LINK], "search_results": [{"title": "Tides", "url": LINK}]}
    stream = [chunk(content="Noon.") | rest, chunk("stop") | rest]

    model.answer("openai", stream if is_streamed else completion(content="Noon.") | rest)
    model.answer("openai", completion(content="Noon."))

    source = {"type": "source-url", "sourceId": LINK, "url": LINK, "title": "Tides"}
    assert model.shown("source-url") == [source]
    assert model.requests[1]["messages"][1] == {"role": "assistant", "content": "Noon."}
    assert model.tokens(2) == model.tokens(4)


def test_openrouters_picture_is_shown_and_sent_back(model: Model) -> None:
    """OpenRouter's page "Image Generation"."""
    url = "data:image/png;base64,iVBORw0KGgoA" + "Ab+/" * 50_000
    images = [{"type": "image_url", "image_url": {"url": url}}]

    model.answer("openai", [chunk(content="Here."), chunk("stop", images=images)])
    model.answer("openai", completion(content="Noon."))

    assert model.shown("file") == [{"type": "file", "mediaType": "image/png", "url": url}]
    assert model.requests[1]["messages"][1]["images"] == images
    assert model.tokens(2) < 5_000


def test_an_answer_that_azures_filter_has_removed_fails(model: Model) -> None:
    """traceloop/openllmetry at 93429cfb9: test_chat_content_filtering."""
    answer = model.answer("openai", {"choices": [{"index": 0, "finish_reason": "content_filter"}]})

    assert answer == Answer("", "failed", is_new=True)
    assert model.chat.message(2).metadata["finish_reason"] == "content_filter"


def test_groqs_usage_is_found_in_its_own_field(model: Model) -> None:
    """pydantic-ai: test_groq_model_thinking_part_iter."""
    usage = {"prompt_tokens": 21, "completion_tokens": 5}

    model.answer("openai", [chunk("stop", content="Noon.") | {"x_groq": {"usage": usage}}])

    assert (model.chat.message(2).usage or {})["output_tokens"] == 5


# Responses

TEXT = {"type": "output_text", "text": "Noon.", "annotations": []}
ITEM = {"type": "message", "id": "msg_1", "role": "assistant", "content": [TEXT]}


def response(*output: Json, status: str = "completed", **fields: Any) -> Json:
    return {"object": "response", "status": status, "output": list(output), **fields}


@pytest.mark.parametrize("is_streamed", [False, True])
def test_a_page_gets_a_link_to_what_openai_has_drawn(model: Model, is_streamed: bool) -> None:
    """ai: openai-image-generation-tool.1.chunks.txt."""
    picture = b"\x89PNG\r\n\x1a\n" + Random(0).randbytes(1_500_000)
    data = b64encode(picture).decode()
    drawn = {"type": "image_generation_call", "id": "ig_1", "status": "completed", "result": data}
    events = [
        {"type": "response.image_generation_call.partial_image", "partial_image_b64": data[:4_000]},
        {"type": "response.output_item.done", "item": drawn},
        {"type": "response.completed", "response": response(drawn)},
    ]

    answer = model.answer("openai-responses", events if is_streamed else response(drawn))

    page = b"".join(model.chat.serve("/live?before=", {}).body)
    (file,) = [at for at in json.loads(page)["messages"][1]["parts"] if at["type"] == "file"]
    assert (answer.ending, file["mediaType"]) == ("completed", "image/png") and len(page) < 2_000
    assert b"".join(model.chat.serve(file["url"], {}).body) == picture
    assert [part["url"].partition(",")[2] for part in model.shown("file")] == [data]
    model.answer("openai-responses", response(ITEM))
    assert drawn in model.requests[-1]["input"]
    model.answer("openai", completion(content="Noon."))
    assert model.requests[-1]["messages"][1]["content"] == "[image left out]"


def test_an_empty_last_event_takes_the_items_before_it(model: Model) -> None:
    """rig: chatgpt/streaming_tools/tool_call_completed_response_without_output."""
    call = {"type": "function_call", "id": "fc_1", "call_id": "c", "name": "tide", "arguments": ""}
    last = {"type": "response.completed", "response": response()}
    streams = ([{"type": "response.output_item.done", "item": each}, last] for each in (call, ITEM))

    answer = model.answer("openai-responses", *streams)

    assert (answer.text, answer.ending, model.ran) == ("Noon.", "completed", [("tide", {})])


def test_text_that_only_deltas_have_is_stored(model: Model) -> None:
    deltas = [{"type": "response.output_text.delta", "delta": text} for text in ("No", "on", ".")]
    last = {"type": "response.completed", "response": response()}

    answer = model.answer("openai-responses", [*deltas, last])

    assert (answer.text, answer.ending) == ("Noon.", "completed")


@pytest.mark.parametrize("items", [[], [{"type": "reasoning", "id": "rs_1", "summary": []}]])
def test_reasoning_that_only_deltas_have_is_stored(model: Model, items: list[Json]) -> None:
    thinking = {"type": "response.reasoning_text.delta", "delta": "The moon is full."}
    last = {"type": "response.completed", "response": response(*items, ITEM)}

    assert model.answer("openai-responses", [thinking, last]).text == "Noon."

    assert str(model.chat.message(2).parts).count("The moon is full.") == 1


@pytest.mark.parametrize("is_streamed", [False, True])
def test_a_failed_response_reports_the_providers_reason(model: Model, is_streamed: bool) -> None:
    """ai: openai-error.1.chunks.txt."""
    failed = response(status="failed", error={"code": "server_error", "message": "Out of tea."})
    stream = [{"type": "response.failed", "response": failed}]

    answer = model.answer("openai-responses", stream if is_streamed else failed)

    assert answer.ending == "failed" and "Out of tea." in str(answer.error)


def test_a_response_that_is_cut_before_its_first_item_ends_with_length(model: Model) -> None:
    cut = response(status="incomplete", incomplete_details={"reason": "max_output_tokens"})

    assert model.answer("openai-responses", cut) == Answer("", "length", is_new=True)


def test_xais_own_search_is_no_call_of_the_app(model: Model) -> None:
    """ai: xai-x-search-tool.chunks.txt."""
    search = {"type": "custom_tool_call", "id": "ctc_1", "call_id": "xs_call_1", "name": "x_search"}

    answer = model.answer(
        "openai-responses", response({**search, "input": "{}"}, ITEM, citations=[LINK])
    )
    model.answer("openai-responses", response({**ITEM, "id": "msg_2"}))

    assert (answer.text, answer.ending, model.ran) == ("Noon.", "completed", [])
    assert [each["url"] for each in model.shown("source-url")] == [LINK]
    assert model.requests[1]["input"][1:3] == [{**search, "input": "{}"}, ITEM]


def test_reasoning_that_is_listed_after_its_text_returns(model: Model) -> None:
    """rig: openrouter/openai_responses_compat."""
    reasoning = {"type": "reasoning", "id": "rs_1", "summary": [], "encrypted_content": "c2ln"}

    model.answer("openai-responses", response(ITEM, reasoning))
    model.answer("openai-responses", response({**ITEM, "id": "msg_2"}))

    assert model.requests[1]["input"][1:3] == [reasoning, ITEM]


# Anthropic


def message(*content: Json, reason: str | None = None) -> Json:
    usage = {"input_tokens": 1, "output_tokens": 1}
    fields = {"content": list(content), "stop_reason": reason, "usage": usage}
    return {"type": "message", "role": "assistant", "model": "m", **fields}


USE = {"type": "tool_use", "id": "c", "name": "tide", "input": {"port": "Bergen"}}


def test_claudes_calls_inside_the_first_event_run(model: Model) -> None:
    """ai: anthropic-programmatic-tool-calling.1.chunks.txt."""
    start = message(USE, reason="tool_use") | {"container": {"id": "container_1"}}
    stream = [{"type": "message_start", "message": start}, {"type": "message_stop"}]

    model.answer("anthropic", stream, message({"type": "text", "text": "Noon."}, reason="end_turn"))

    assert model.ran == [("tide", {"port": "Bergen"})]
    assert list(model.chat.history("anthropic"))[1]["container"]["id"] == "container_1"


def test_claudes_program_gets_its_container_until_it_has_ended(model: Model) -> None:
    """ai: anthropic-programmatic-tool-calling.1.chunks.txt."""
    program = {"type": "server_tool_use", "id": "p", "name": "code_execution", "input": {}}
    output = {"type": "code_execution_tool_result", "tool_use_id": "p", "content": {}}
    noon = {"type": "text", "text": "Noon."}
    responses = [
        message(program, USE, reason="tool_use"),
        message(USE | {"id": "d"}, reason="tool_use"),
        message(output, noon, reason="end_turn"),
    ]

    model.answer("anthropic", *(each | {"container": {"id": "box"}} for each in responses))
    model.answer("anthropic", message(noon, reason="end_turn"))

    assert [each.get("container") for each in model.requests] == [None, "box", "box", None]


def test_claudes_cut_call_is_stored_and_does_not_run(model: Model) -> None:
    piece = {"type": "input_json_delta", "partial_json": '{"port": "Be'}
    stream = [
        {"type": "message_start", "message": message()},
        {"type": "content_block_start", "index": 0, "content_block": {**USE, "input": {}}},
        {"type": "content_block_delta", "index": 0, "delta": piece},
        {"type": "message_delta", "delta": {"stop_reason": "max_tokens"}, "usage": {}},
    ]

    answer = model.answer("anthropic", stream)

    assert (answer.ending, model.ran) == ("length", [])
    assert model.chat.message(2).metadata["broken_arguments"] == {"c": '{"port": "Be'}


# Gemini and Bedrock


def candidate(*parts: Any, **fields: Any) -> Json:
    return {"candidates": [{"content": {"role": "model", "parts": list(parts)}, **fields}]}


@pytest.mark.parametrize("is_streamed", [False, True])
@pytest.mark.parametrize(
    "blocked",
    [
        {"candidates": [{"content": {}, "finishReason": "SAFETY"}]},
        {"candidates": [{"finishReason": "SAFETY"}]},
        {"promptFeedback": {"blockReason": "SAFETY"}},
    ],
)
def test_an_answer_that_gemini_blocks_fails(model: Model, blocked: Json, is_streamed: bool) -> None:
    """pydantic-ai: test_google_model_safety_settings, and the two test_google_model_armor."""
    answer = model.answer("gemini", [blocked] if is_streamed else blocked)

    assert (answer.ending, len(model.requests)) == ("failed", 1)
    assert [each["role"] for each in model.chat.history()] == ["user", "assistant"]
    assert model.chat.message(2).metadata["finish_reason"] == "SAFETY"


def test_gemini_streams_with_tools_and_sources(model: Model) -> None:
    """pydantic-ai: test_google_model_web_fetch_tool_stream."""
    call = {"functionCall": {"name": "tide", "args": {"port": "Oslo"}}, "thoughtSignature": "c2ln"}
    grounding = {"groundingChunks": [{"web": {"uri": LINK, "title": "Tides"}}]}
    first = [
        candidate({"text": "Let me"}),
        candidate({"text": " look."}, call, finishReason="STOP"),
    ]
    second = [
        candidate({"text": "At"}, groundingMetadata=grounding),
        candidate({"text": " noon."}, groundingMetadata={}, finishReason="STOP"),
    ]

    answer = model.answer("gemini", first, second)

    assert (answer.text, model.ran) == ("At noon.", [("tide", {"port": "Oslo"})])
    said = {"role": "model", "parts": [{"text": "Let me look."}, call]}
    assert model.requests[1]["contents"][1] == said
    assert [each["url"] for each in model.shown("source-url")] == [LINK]


def test_a_stream_of_gemini_that_breaks_off_fails(model: Model) -> None:
    answer = model.answer("gemini", [candidate({"text": "At"})])

    assert (answer.text, answer.ending) == ("At", "failed")


def test_a_response_may_be_made_of_the_sdks_own_parts(model: Model) -> None:
    def ask(window: Window[Any]) -> Iterator[Any]:
        yield "Noon."
        yield candidate(genai.types.Part(text="Noon."), finishReason="STOP")

    question = {"id": "q", "role": "user", "content": "When?"}

    answer = model.chat.respond(question, ask, format="gemini").result()

    assert (answer.text, answer.ending) == ("Noon.", "completed")


def test_the_raw_streams_of_gemini_and_bedrock_are_refused_with_advice(model: Model) -> None:
    gemini = genai.Client(api_key="-", http_options={"base_url": model.url})
    bedrock = boto3.client("bedrock-runtime", "us-east-1", endpoint_url=model.url)
    start = {"messageStart": {"role": "assistant"}}
    cases = [
        (
            "gemini",
            lambda window: gemini.models.generate_content_stream(model="m", **window.request),
        ),
        ("bedrock", lambda window: bedrock.converse_stream(modelId="m", **window.request)),
    ]
    model.responses = [[candidate({"text": "At"}), candidate(finishReason="STOP")], [start]]
    for format, ask in cases:
        model.format = format
        question = {"id": format, "role": "user", "content": "When?"}

        answer = model.chat.respond(question, ask, format=format).result()

        assert "text of each chunk instead, and then the whole response" in str(answer.error)


@pytest.mark.parametrize(
    ("kind", "message", "ending"),
    [
        ("validationException", "Input is too long for requested model.", "completed"),
        ("validationException", "Number of input tokens exceeds maximum length.", "completed"),
        ("throttlingException", "Too many tokens, try again later.", "failed"),
    ],
)
def test_an_error_inside_bedrocks_stream_is_a_refusal(
    model: Model, kind: str, message: str, ending: str
) -> None:
    """The first is in aws-samples/bedrock-chat#95."""
    model.chat.append(
        *[{"role": role, "content": "word " * 500} for role in ("user", "assistant") * 4]
    )
    said = {"contentBlockDelta": {"contentBlockIndex": 0, "delta": {"text": "At noon."}}}
    whole = [said, {"messageStop": {"stopReason": "end_turn"}}]

    answer = model.answer("bedrock", [{kind: {"message": message}}], whole)

    assert (answer.ending, bool(answer.token_budget)) == (ending, ending == "completed")


def test_bedrock_streams_with_tools_and_reasoning(model: Model) -> None:
    """ai: amazon-bedrock-reasoning.chunks.txt and amazon-bedrock-tool-call.1.chunks.txt."""

    def delta(index: int, **fields: Any) -> Json:
        return {"contentBlockDelta": {"contentBlockIndex": index, "delta": fields}}

    use = {"toolUseId": "c", "name": "tide"}
    first = [
        {"messageStart": {"role": "assistant"}},
        delta(0, reasoningContent={"text": "Hm."}),
        delta(0, reasoningContent={"signature": "c2ln"}),
        {"contentBlockStart": {"contentBlockIndex": 1, "start": {"toolUse": use}}},
        delta(1, toolUse={"input": '{"port":'}),
        delta(1, toolUse={"input": '"Oslo"}'}),
        {"messageStop": {"stopReason": "tool_use"}},
        {"metadata": {"usage": {"inputTokens": 9, "outputTokens": 5, "totalTokens": 14}}},
    ]
    second = [
        delta(0, text="At"),
        delta(0, text=" noon."),
        {"messageStop": {"stopReason": "end_turn"}},
    ]

    answer = model.answer("bedrock", first, second)

    assert (answer.text, model.ran) == ("At noon.", [("tide", {"port": "Oslo"})])
    assert model.requests[1]["messages"][1]["content"] == [
        {"reasoningContent": {"reasoningText": {"text": "Hm.", "signature": "c2ln"}}},
        {"toolUse": {**use, "input": {"port": "Oslo"}}},
    ]
    assert (model.chat.message(2).usage or {})["output_tokens"] == 5
