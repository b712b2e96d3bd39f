"""Callers that name no user and no session get a chat each, however alike they begin."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import pytest

from contextstore import Store
from support.gateway.gateways import Gateway, answer_with_id, recordings, user
from support.gateway.model_server import Json, Model, end, text
from support.machine.waiting import wait_until

EXAMPLES = [
    {"role": role, "content": f"Example {at}"} for at in "12" for role in ("user", "assistant")
]


@dataclass
class Caller:
    gateway: Gateway
    api: str
    history: list[Json] = field(default_factory=list)

    def send(self, question: str, added: str = "") -> None:
        sent = [*self.history, user(question + added)]
        if self.api == "responses":
            answer = answer_with_id(self.gateway.ask(sent))
        else:
            content = self.gateway.chat(sent).json()["choices"][0]["message"]["content"]
            answer = {"role": "assistant", "content": content}
        self.history = [*self.history, user(question), answer]

    def say(self, *questions: str, added: str = "") -> None:
        for question in questions:
            wanted = recordings(self.gateway) + (self.api == "chat")
            self.send(question, added)
            wait_until(lambda wanted=wanted: recordings(self.gateway) >= wanted, "the recording")

    @property
    def texts(self) -> list[str]:
        return [each["content"] for each in self.history]


@pytest.fixture(params=["chat", "responses"])
def api(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(autouse=True)
def empty_store(store: Store) -> None:
    for each in [*store.list()]:
        store.context(each.id).delete(purge=True)


def chats(store: Store, branch: str = "all") -> list[list[str]]:
    histories = [store.context(each.id).history(branch=branch) for each in store.list()]
    parts = [[part for each in history for part in each["parts"]] for history in histories]
    return sorted([part["text"] for part in each if part["type"] == "text"] for each in parts)


@pytest.mark.sampled
@pytest.mark.parametrize("is_interleaved", [False, True])
@pytest.mark.parametrize("common_turns", [2, 0, 7])
@pytest.mark.parametrize("examples", [[], EXAMPLES], ids=["generated", "examples"])
def test_s8_callers_with_the_same_opening_get_a_chat_each(
    gateway: Gateway,
    store: Store,
    api: str,
    examples: list[Json],
    common_turns: int,
    is_interleaved: bool,
):
    callers = {name: Caller(gateway, api, examples) for name in ("Ann", "Bob", "Cem")}
    common = [f"Menu {turn}" for turn in range(common_turns)]
    steps = [
        (turn, callers[name], question)
        for name in callers
        for turn, question in enumerate([*common, f"I am {name}", "Yes", f"Bye from {name}"])
    ]

    for _, caller, question in sorted(steps, key=lambda step: step[0] * is_interleaved):
        caller.say(question)

    assert chats(store) == [each.texts for each in callers.values()]


@pytest.mark.slow
@pytest.mark.full
def test_callers_who_ask_at_the_same_moment_get_a_chat_each(
    gateway: Gateway, store: Store, api: str
):
    callers = [Caller(gateway, api) for _ in range(6)]

    with ThreadPoolExecutor(len(callers)) as pool:
        for question in ("Hello", "Menu", "Orders", "I am {}", "Bye"):
            wanted = recordings(gateway) + len(callers) * (api == "chat")
            [*pool.map(Caller.send, callers, map(question.format, range(len(callers))))]
            wait_until(lambda wanted=wanted: recordings(gateway) == wanted, "the recordings")

    assert chats(store) == [each.texts for each in callers]


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("is_other_ahead", [False, True])
def test_a_repeat_with_a_key_gets_its_response_although_another_chat_is_equal(
    gateway: Gateway, is_other_ahead: bool
):
    other, caller = Caller(gateway, "responses"), Caller(gateway, "responses")
    caller.say("Hello", "Menu")
    other.say("Hello", "Menu", *["Orders"] * is_other_ahead)
    body = {"model": "chat", "input": [*caller.history, user("Mine")]}
    headers = {"Idempotency-Key": f"repeat-{is_other_ahead}"}

    first, second = (gateway.http.post("/responses", json=body, headers=headers) for _ in "12")

    assert first.json()["id"] == second.json()["id"]


@pytest.mark.slow
@pytest.mark.full
def test_one_callers_edits_and_other_tries_stay_in_one_chat(
    gateway: Gateway, store: Store, model: Model, api: str
):
    other, caller = Caller(gateway, api), Caller(gateway, api)
    other.say("Hello", "Menu")
    caller.say("Hello", "Menu", "Mine", "Four")
    for play in [text("Otherwise"), end()], [text("Otherwise"), end()]:
        del caller.history[6:]
        model.plays.append(play)
        caller.say("Four")
    del caller.history[6:]
    caller.say("Edited", "Five")

    assert chats(store, "active") == [other.texts, caller.texts]


@pytest.mark.slow
@pytest.mark.full
def test_a_chat_whose_every_question_is_rewritten_is_one_chat(
    gateway: Gateway, store: Store, model: Model, api: str
):
    caller = Caller(gateway, api, EXAMPLES)
    for turn in range(6):
        model.plays.append([text(f"Answer {turn}"), end()])
        caller.say(f"Question {turn}", added=" and a reminder")

    [chat] = chats(store, "active")
    assert chat == [*caller.texts[:-2], "Question 5 and a reminder", "Answer 5"]


@pytest.mark.slow
@pytest.mark.full
def test_chats_whose_every_answer_is_rewritten_are_one_chat_each(
    gateway: Gateway, store: Store, api: str
):
    callers = {name: Caller(gateway, api, EXAMPLES) for name in ("Ann", "Bob")}
    for turn in range(4):
        for name, caller in callers.items():
            caller.say(f"Step {turn} of {name}" if turn else "Go")
            caller.history[-1]["content"] = f"Rewritten {turn}"

    assert [chat[:-1] for chat in chats(store, "active")] == [
        each.texts[:-1] for each in callers.values()
    ]
