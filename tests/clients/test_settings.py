"""W12 through both clients: each call gets the window for its own settings."""

import itertools
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from contextstore import InvalidRequest, NotFound, Store
from support.clients.typescript_client import build_client, npm
from support.machine.missing import skip_outside_ci
from support.nodes.processes import running_node, three_nodes

QUESTION = {"role": "user", "content": "Where is my order?"}
ANSWER = {"role": "assistant", "content": "On its way. " * 100}
TOOLS = [{"name": "track", "description": "Tracks a parcel.", "input_schema": {"type": "object"}}]
ENGLISH = {"model": "gpt-5.2", "instructions": "English", "tools": TOOLS}
GERMAN = {"model": "gpt-4", "instructions": "German"}
IDS = map("chat-{}".format, itertools.count())


@pytest.fixture(scope="module", params=[1, pytest.param(3, marks=pytest.mark.slow)])
def urls(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[list[str]]:
    """One URL for each of two workers. In a cluster, they ask different nodes."""
    folder = tmp_path_factory.mktemp("nodes")
    if request.param == 1:
        with running_node(folder, "--shards", "2") as node:
            yield [node.url] * 2
    else:
        with three_nodes(folder) as nodes:
            yield [node.url for node in nodes[:2]]


@pytest.fixture
def workers(urls: list[str]) -> Iterator[list[Store]]:
    with Store(urls[0], discover=False) as first, Store(urls[1], discover=False) as second:
        yield [first, second]


@pytest.mark.slow
def test_w12_a_window_grows_back_after_a_smaller_model_has_read_it(workers: list[Store]) -> None:
    store, id = workers[0], next(IDS)
    store.context(id, model="gpt-5.2").append([QUESTION, ANSWER] * 60)

    small = store.context(id, model="gpt-4").window("openai")
    large = store.context(id, model="gpt-5.2").window("openai")

    assert small.token_budget == 6_144 and len(small.messages) < 30
    assert large.token_budget == 204_000 and large.messages == [QUESTION, ANSWER] * 60


@pytest.mark.slow
def test_w12_two_workers_each_get_their_own_settings(workers: list[Store]) -> None:
    id = next(IDS)
    workers[0].context(id, **ENGLISH).append([QUESTION, ANSWER] * 20)

    def work(number: int) -> None:
        settings = (ENGLISH, GERMAN)[number % 2]
        window = workers[number % 2].context(id, **settings).step("openai", QUESTION)
        assert window.messages[0]["content"] == settings["instructions"]
        assert window.token_budget == (204_000, 6_144)[number % 2]
        assert (len(window.messages) > window.body["last_seq"]) == (settings is ENGLISH)

    for number in range(4):
        work(number)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(20)))
    assert workers[0].context(id).info().last_seq == 64


@pytest.mark.sampled
@pytest.mark.parametrize("settings", [ENGLISH, GERMAN])
def test_a_step_with_unchanged_settings_is_one_request_without_the_tools(
    urls: list[str], workers: list[Store], settings: dict[str, object]
) -> None:
    id, requests = next(IDS), list[httpx.Request]()
    workers[1].context(id, **settings).append(QUESTION)
    http = httpx.Client(event_hooks={"request": [requests.append]})

    with Store(urls[0], discover=False, http=http) as store:
        window = store.context(id, **settings).step("openai", ANSWER, QUESTION)

    assert ("tools" in window.request) == (settings is ENGLISH)
    assert len(requests) == 1 and b"Tracks a parcel" not in requests[0].content


def test_an_update_replaces_the_settings_of_its_object(workers: list[Store]) -> None:
    chat = workers[0].context(next(IDS), **ENGLISH)
    chat.append(QUESTION)

    chat.update(instructions="French")

    assert chat.fork().window("openai").messages[0]["content"] == "French"
    assert chat.window("openai").messages[0]["content"] == "French"


@pytest.mark.parametrize("settings", [{}, GERMAN, ENGLISH])
def test_h8_readmes_answer_does_not_bring_back_an_erased_chat(
    workers: list[Store], settings: dict[str, object]
) -> None:
    (store, eraser), id = workers, next(IDS)
    response = {"choices": [{"message": ANSWER}], "usage": {"prompt_tokens": 9}}
    result = {
        "role": "user",
        "content": [{"type": "tool_result", "tool_use_id": "c", "content": "1"}],
    }
    chat = store.context(id, **settings)
    chat.step("openai", QUESTION)
    eraser.context(id).delete(purge=True)

    for late, answer in ((chat, ANSWER), (chat, result), (store.context(id, **settings), response)):
        with pytest.raises(NotFound, match="An answer does not bring back"):
            late.append(answer)

    assert not list(store.context(id).history())
    assert chat.append(QUESTION).seq == 1
    assert store.context(next(IDS), **settings).append(ANSWER).seq == 1, "a greeting begins a chat"


def test_the_settings_have_the_names_of_fit(workers: list[Store]) -> None:
    settings = {"tokenizer": "cl100k_base", "trigger_ratio": 0.8, "target_ratio": 0.3}
    chat = workers[0].context(next(IDS), **settings)
    assert chat.step("openai", QUESTION).warnings == []
    path = f"/v1/contexts/{chat.id}"
    assert settings.items() <= workers[0].request("GET", path).items()
    chat.update(trigger_ratio=0.9, target_ratio=0.6)
    assert workers[0].request("GET", path)["target_ratio"] == 0.6
    with pytest.raises(InvalidRequest, match="target_ratio"):
        chat.preview_policy(trigger_ratio=0.4, target_ratio=0.5)


def test_a_missing_format_gets_an_error_that_says_what_to_write(workers: list[Store]) -> None:
    with pytest.raises(TypeError, match=r'step\("openai", message\)'):
        workers[0].context(next(IDS)).step(QUESTION)


@pytest.mark.parametrize("name", ["auto", "last_n", "semantic", "manual"])
def test_the_name_of_a_strategy_is_a_policy(workers: list[Store], name: str) -> None:
    chat = workers[0].context(next(IDS), policy=name)
    chat.append(QUESTION)
    assert chat.info().policy["strategy"] == name and "ref" not in chat.info().policy


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("skip_parts", '{"strategy": "skip_parts", "config": {"kinds": '),
        ("summarize", "PUT /v1/policies/NAME"),
        ("webhook", "PUT /v1/policies/NAME"),
    ],
)
def test_a_strategy_without_its_config_gets_an_error_that_says_what_to_write(
    workers: list[Store], name: str, advice: str
) -> None:
    with pytest.raises(NotFound) as raised:
        workers[0].context(next(IDS), policy=name).append(QUESTION)
    assert advice in raised.value.message


def test_a_stored_policy_with_the_name_of_a_strategy_needs_a_ref(
    workers: list[Store], caplog: pytest.LogCaptureFixture
) -> None:
    store = workers[0]
    store.request("PUT", "/v1/policies/support", {"strategy": "manual"})
    assert not caplog.messages
    store.request("PUT", "/v1/policies/semantic", {"strategy": "last_n"})
    assert 'policy={"ref": "semantic"}' in caplog.text
    policies = ["support", "semantic", {"ref": "semantic"}]
    chosen = [store.context(next(IDS)).update(policy=each).policy for each in policies]
    assert [each.get("ref") for each in chosen] == ["support", None, "semantic"]


@pytest.mark.slow  # npm installs the SDKs that the client is tested with
@pytest.mark.full
def test_w12_the_typescript_client_passes_the_same_cases(urls: list[str]) -> None:
    if missing := build_client():
        skip_outside_ci(missing)
    command = "exec", "--", "node", "--test", "test/settings.test.mjs"
    result = npm(*command, CONTEXTSTORE_URL=urls[0], SECOND_URL=urls[1])
    assert result.returncode == 0, result.stdout
