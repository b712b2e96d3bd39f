"""`/v1/chat/completions` replaces the messages of a request, and nothing else."""

import gzip
import json
import threading
import zlib
from collections.abc import Iterator

import httpx
import pytest

from context_gateway.fitting.limits import TRIES_MAX
from context_gateway.protocol.usage import UsageFilter
from support.gateway.gateways import Gateway, error_of, running_gateway, user
from support.gateway.model_server import KEY, Json, Model, end, running_model, text
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode

TOOLS = [{"type": "function", "function": {"name": "read", "parameters": {"type": "object"}}}]
PICTURE = (
    "data:image/png;base64,iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk+M9QDwADhgGA"
    "WjR9awAAAABJRU5ErkJggg=="
)


@pytest.fixture(scope="module")
def server() -> Iterator[Model]:
    """It names no limit. Each test asks for its own model, since limits are learned by name."""
    with running_model(lists_limit=False) as model:
        yield model


@pytest.fixture
def plain(server: Model) -> Model:
    server.limit, server.refusals = 1_000_000, 0
    server.requests.clear()
    server.plays.clear()
    return server


@pytest.fixture(scope="module")
def alone(server: Model) -> Iterator[Gateway]:
    """A gateway without a store, which passes on the caller's key."""
    with running_gateway(None, server.url, key=KEY, upstream_key="") as gateway:
        yield gateway


def talk(turns: int, words: int = 40) -> list[Json]:
    said = [
        {"role": role, "content": f"{role} {turn}: " + "word " * words}
        for turn in range(turns)
        for role in ("user", "assistant")
    ]
    return [{"role": "system", "content": "Be brief."}, *said, user("And now?")]


def run(steps: int, result: str = "a line of the file\n" * 20) -> list[Json]:
    """What an agent sends: its rules and its task, and then calls with their results."""
    messages = [{"role": "system", "content": "Work."}, user("AGENTS.md: use tabs"), user("Fix it")]
    for step in range(steps):
        function = {"name": "read", "arguments": f'{{"path":"{step}.py"}}'}
        call = {"id": f"call_{step}", "type": "function", "function": function}
        messages += [
            {"role": "assistant", "content": None, "tool_calls": [call]},
            {"role": "tool", "tool_call_id": call["id"], "content": result},
        ]
    return messages


def test_a_request_that_fits_reaches_the_model_as_it_is(alone: Gateway, plain: Model):
    messages = [user("Read it"), *run(2)[3:]]
    messages[1]["tool_calls"][0]["extra_content"] = {"google": {"thought_signature": "c2ln"}}
    body = {"model": "gemini-3-pro", "tools": TOOLS, "top_k": 3, "own": {"a": [1]}, "store": False}
    messages[3]["tool_calls"][0]["extra_content"] = {"google": {"thought_signature": "b3du"}}
    response = alone.chat(messages, **body)
    assert plain.requests == [{"messages": messages, **body}]
    assert response.json()["choices"][0]["message"]["content"].startswith("Re: a line")
    assert "Contextstore-Omitted" not in response.headers


def test_a_stream_comes_down_byte_for_byte_with_its_signs_of_life(alone: Gateway, plain: Model):
    go_on, odd = threading.Event(), b'data: {"choices": [ ], "own":1}\r\n\r\n'
    plain.plays.append([b": reading\n\n", go_on, odd, text("Hi"), end()])
    body = {"model": "stream", "messages": [user("Hello")], "stream": True}
    with alone.http.stream("POST", "/chat/completions", json=body) as response:
        pieces = response.iter_raw()
        assert next(pieces) == b": reading\n\n"
        go_on.set()
        rest = b"".join(pieces)
    assert rest.startswith(odd) and rest.endswith(b"data: [DONE]\n\n")
    assert response.headers["Content-Type"] == "text/event-stream"


USAGE = b'"usage": {"prompt_tokens": 7, "completion_tokens": 2}'


@pytest.mark.parametrize("size", [1, 7, 1_000])
@pytest.mark.parametrize("choices", [b"[]", b'[{"index": 0, "delta": {}}]'])
def test_a_usage_that_the_caller_did_not_ask_for_is_taken_out(size: int, choices: bytes):
    word = b'data: {"choices":[{"delta":{"content":"a,\\"usage\\":null"}}]%b}\r\n\r\n'
    usage, done = b'data: {"choices": %b, %b}\r\n\r\n' % (choices, USAGE), b"data: [DONE]"
    stream, hidden = word % b',"usage":null' + usage + done, UsageFilter()
    kept = [hidden.feed(stream[at : at + size]) for at in range(0, len(stream), size)]
    assert b"".join([*kept, hidden.finish()]) == word % b"" + done


def test_the_caller_gets_a_usage_only_if_it_asks(alone: Gateway, plain: Model):
    for options in ({}, {"stream_options": {"include_usage": True}}):
        response = alone.chat([user("Hi")], model="usage", stream=True, **options)
        assert plain.requests[-1]["stream_options"] == {"include_usage": True}
        assert ("usage" in response.text) == bool(options)


def test_a_server_that_refuses_to_be_asked_for_its_usage_still_answers(
    alone: Gateway, plain: Model
):
    plain.plays.append((400, {"error": "Unrecognized request argument: stream_options"}))
    alone.chat(talk(40), model="strict", stream=True).raise_for_status()
    assert plain.requests[1:] == [{"model": "strict", "messages": talk(40), "stream": True}]


def test_a_refusal_comes_down_as_the_server_wrote_it(alone: Gateway, plain: Model):
    refusal = {"object": "error", "message": "temperature must be below 2"}
    plain.plays.extend([(400, refusal)] * 3)
    for turns, calls in ((1, 1), (40, 3)):  # The long one is tried with less, in vain.
        response = alone.chat(talk(turns), model="hot")
        assert (response.status_code, response.json(), len(plain.requests)) == (400, refusal, calls)
    alone.chat(talk(40), model="hot")
    assert plain.requests[-1]["messages"] == talk(40), "nothing was learned"


def test_without_a_limit_the_model_gets_everything(alone: Gateway, plain: Model):
    plain.limit = 131_072
    alone.chat(talk(140, 190), model="large", max_tokens=32_000).raise_for_status()
    (sent,) = plain.requests
    assert (sent["messages"], sent["max_tokens"]) == (talk(140, 190), 32_000)


@pytest.mark.slow
def test_a_high_ceiling_is_lowered_to_what_is_left(gateway: Gateway, model: Model):
    gateway.chat(talk(12, 85), max_completion_tokens=32_000).raise_for_status()
    (sent,) = model.requests
    assert sent["messages"] == talk(12, 85), "more than half of the limit of 4,000"
    assert 990 <= sent["max_completion_tokens"] < 1_500


@pytest.mark.slow
def test_an_agent_keeps_its_rules_and_its_task_and_the_cache(alone: Gateway, plain: Model):
    plain.limit, plain.usages = 4_000, []
    for steps in range(80):
        response = alone.chat(run(steps), model="agent", tools=TOOLS).raise_for_status()
        assert all(said in str(plain.said()) for said in ("AGENTS.md: use tabs", "Fix it"))
    assert (len(plain.requests), plain.refusals) == (81, 1)
    assert "evicted=" in response.headers["Contextstore-Omitted"]
    cached = sum(each["prompt_tokens_details"]["cached_tokens"] for each in plain.usages)
    assert cached > 0.75 * sum(each["prompt_tokens"] for each in plain.usages)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "refusal",
    [
        (400, {"error": "prompt too long; exceeded max context length by 146 tokens"}),
        (413, "No."),
        (422, "No."),
    ],
    ids=["known words", "unknown words", "status 422"],
)
def test_any_refusal_gets_a_second_try_whose_size_is_learned(
    alone: Gateway, plain: Model, refusal: tuple[int, Json]
):
    plain.plays.append(refusal)
    for history in (talk(60), [*talk(60), *talk(1)[2:]]):
        alone.chat(history, model=f"blind-{refusal[0]}").raise_for_status()
    whole, second, later = (len(each["messages"]) for each in plain.requests)
    assert whole == 122 and second < 0.6 * whole and later == second + 2


@pytest.mark.slow
def test_what_one_caller_or_chat_causes_does_not_shrink_others(
    gateway: Gateway, model: Model, keys: dict[str, str]
):
    broken = [user("An old message that the server cannot parse"), *talk(20)[1:]]
    model.plays.append((400, {"error": "Failed to parse tool call arguments"}))
    gateway.chat(broken, model="shared").raise_for_status()
    model.plays.append((400, {"error": "This model's maximum context length is 1000 tokens."}))
    body, other = {"model": "shared", "messages": talk(20)}, f"Bearer {keys['other']}"
    gateway.http.post("/chat/completions", json=body, headers={"Authorization": other})

    gateway.chat(talk(20), model="shared").raise_for_status()

    assert (len(model.requests), model.requests[-1]["messages"]) == (5, talk(20))


QUOTED = "Invalid tool_choice: maximum context length is 200 tokens"
THAI = "ภาษาไทย" * 30


@pytest.mark.slow
@pytest.mark.parametrize("front", ["chat", "unstored", "stored"])
@pytest.mark.parametrize("cause", ["quoted", "language"])
def test_a_caller_teaches_no_limit_to_others_with_the_same_key_and_beginning(
    gateway: Gateway, model: Model, front: str, cause: str
):
    def ask(history: list[Json], **body: object) -> list[Json]:
        if front == "chat":
            gateway.chat(history, model="gpt-4o", **body)
        else:
            gateway.post(history, model="gpt-4o", store=front == "stored", **body)
        return model.requests[-1]["messages"]

    mine = [user(f"{front} {cause}"), *talk(20)[2:]]
    theirs, logged = mine[:-1], len(gateway.running.errors)
    if cause == "quoted":
        model.plays.append((400, {"error": QUOTED}))
        assert len(ask([*theirs, user("Hi")], stop=QUOTED)) < 10
    else:  # This model counts two tokens for each letter that is not ASCII.
        ask([*theirs, *[user(THAI), {"role": "assistant", "content": THAI}] * 4, user("Hi")])
        assert model.refusals

    assert ask(mine) == mine
    wait_until(lambda: "of that chat" in "".join(gateway.running.errors[logged:]), "the log")


@pytest.mark.slow
def test_refusals_that_no_smaller_window_ends_teach_nothing(alone: Gateway, plain: Model):
    examples = [user("word " * 30), {"role": "assistant", "content": "Fine."}] * 150
    refusal = 400, {"error": {"message": "Not a boolean: context length exceeded"}}
    plain.plays.extend([refusal] * TRIES_MAX)
    assert alone.chat([*examples, user("Hello")]).status_code == 400
    alone.chat([*examples, user("Hello")]).raise_for_status()
    assert len(plain.said()) == 301


def test_a_caller_cannot_set_counts(gateway: Gateway, model: Model):
    history = [{**each, "token_count": 1, "pinned": True} for each in talk(30, 100)]
    for sent in (history, talk(30, 100)):
        gateway.chat(sent, model="gpt-4o").raise_for_status()
    assert model.requests[0] == model.requests[-1] and len(model.said()) < 30


@pytest.mark.slow
def test_a_chat_far_above_an_unknown_limit_is_answered_at_once(alone: Gateway, plain: Model):
    plain.plays.extend([(400, {"error": "The prompt is too long."})] * 4)
    alone.chat(talk(200), model="far").raise_for_status()
    assert len(plain.requests) == 5 and len(plain.said()) < 60


def test_a_compressed_body_is_read_or_gets_a_clear_error(gateway: Gateway, model: Model):
    body = json.dumps({"model": "gpt-4o", "messages": [user("Hi")], "user": "a" * 200}).encode()
    padded = body + b" " * 300_000

    def sent(content: bytes, coding: str) -> httpx.Response:
        headers = {"Content-Encoding": coding}
        return gateway.http.post("/chat/completions", content=content, headers=headers)

    for content, coding in ((gzip.compress(padded), "gzip"), (zlib.compress(body), "deflate")):
        sent(content, coding).raise_for_status()
        assert model.requests[-1]["messages"] == [user("Hi")]
    for damaged in (gzip.compress(body)[:-9], gzip.compress(body) + b"more", body):
        assert "not valid gzip" in sent(damaged, "gzip").json()["error"]["message"]
    assert error_of(sent(body, "br")) == (415, "unsupported_media_type")


def test_a_long_question_arrives_whole_or_is_refused(gateway: Gateway, model: Model):
    long = user("a" + " a" * 3_300)
    gateway.chat([long], model="gpt-4o").raise_for_status()
    assert model.requests[-1]["messages"] == [long]
    refused = gateway.chat([user("word " * 6_000)], model="gpt-4o")
    assert error_of(refused) == (400, "context_length_exceeded")


@pytest.mark.slow
def test_the_server_judges_a_new_file_and_half_an_emoji_ends_no_chat(alone: Gateway, plain: Model):
    shown = [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": PICTURE}}]}]
    assert "Contextstore-Not-Fitted" in alone.chat(shown, model="qwen3").headers
    assert plain.requests[-1]["messages"] == shown
    body = json.dumps({"model": "half", "messages": [user("cut \ud83d")]})
    alone.http.post("/chat/completions", content=body).raise_for_status()


def test_a_refusal_at_the_beginning_of_a_stream_counts_too(alone: Gateway, plain: Model):
    error = {"error": {"message": "This model's maximum context length is 2000 tokens."}}
    plain.plays.append([f"data: {json.dumps(error)}\n\n".encode()])
    response = alone.chat(talk(60), model="late", stream=True)
    assert "error" not in response.text and len(plain.requests[-1]["messages"]) < 60


@pytest.mark.slow
def test_a_limit_on_pictures_is_learned(plain: Model, node: RunningNode, keys: dict[str, str]):
    def ask(front: str, count: int) -> httpx.Response:
        part: Json = {"type": "input_image", "image_url": PICTURE}
        if front == "chat":
            part = {"type": "image_url", "image_url": {"url": PICTURE}}
        history = [{"role": "user", "content": [part]}, {"role": "assistant", "content": "A dot."}]
        history, name = (history * count)[:-1], f"eyes-{front}"
        if front == "chat":
            return gateway.chat(history, model=name)
        return gateway.post(history, model=name, store=front == "stored")

    with running_gateway(node.url, plain.url, key=keys["acme"]) as gateway:
        for front in ("chat", "stored", "unstored"):
            plain.requests.clear()
            plain.plays.append(
                (400, {"message": "At most 1 image(s) may be provided in a prompt."})
            )
            for count in (2, 3):
                ask(front, count).raise_for_status()
            assert [json.dumps(each).count(PICTURE) for each in plain.requests] == [2, 1, 1]
            assert PICTURE in str(plain.said()[-1])


@pytest.mark.slow
@pytest.mark.full
def test_the_length_of_a_history_is_no_error(gateway: Gateway, model: Model):
    messages = run(1_000, "a line of the file\n" * 420)
    assert len(json.dumps(messages)) > 8_000_000
    gateway.chat(messages, tools=TOOLS).raise_for_status()
    assert all(said in str(model.said()) for said in ("Work.", "AGENTS.md", "Fix it"))
    items = [{"role": "developer", "content": "Work."}, user("AGENTS.md"), user("Fix it")]
    items += [{"role": role, "content": "word " * 850} for role in ("assistant", "user") * 1_000]
    gateway.ask(items, store=False)
    assert all(said in str(model.said()) for said in ("Work.", "AGENTS.md", "Fix it"))


def test_a_request_that_the_library_cannot_read_goes_through(alone: Gateway, plain: Model):
    messages = [{"role": "user", "content": 7}, user("Hello")]
    response = alone.chat(messages, model="odd").raise_for_status()
    assert plain.requests[-1]["messages"] == messages
    assert response.headers["Contextstore-Not-Fitted"].startswith("messages[0]")
    assert error_of(alone.chat([])) == (400, "invalid_value")


def test_without_a_store_responses_are_only_fitted(alone: Gateway, plain: Model):
    first = alone.ask("Hello")
    assert first["store"] is False
    for response in (
        alone.post("More", previous_response_id=first["id"]),
        alone.http.get(f"/responses/{first['id']}"),
        alone.http.post("/conversations", json={}),
    ):
        assert response.status_code == 400 and "--url" in response.text


@pytest.mark.slow
@pytest.mark.full
def test_an_app_may_do_its_own_trimming(plain: Model):
    plain.limit = 2_000
    with running_gateway(None, plain.url, "--truncation", "disabled") as gateway:
        response = gateway.chat(talk(60))
    assert response.json()["error"]["type"] == "exceed_context_size_error"
    assert [each["messages"] for each in plain.requests] == [talk(60)]
