"""Chats of apps that send their whole history are recorded, each once."""

import json
import re
from pathlib import Path
from uuid import uuid4

import pytest

from context_gateway.protocol.fingerprints import essence
from contextstore import Store
from support.gateway.gateways import Gateway, recordings, running_gateway, user
from support.gateway.model_server import Json, Model, call, end, text
from support.machine.ports import free_port
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode, running_node


class App:
    """Sends a history with a clock in its system prompt. Its chats have their own `session`."""

    def __init__(self, gateway: Gateway, store: Store, **body: Json) -> None:
        self.gateway, self.store, self.session = gateway, store, str(uuid4())
        self.body: Json = {"prompt_cache_key": self.session, **body}
        self.messages_max = 1_000
        """It sends only so many of the newest messages before its question."""

    def say(self, history: list[Json], question: str, attached: str = "") -> list[Json]:
        """The history after the answer, once the gateway has dealt with its recording."""
        before, clock = recordings(self.gateway), {"role": "system", "content": str(uuid4())}
        sent = [clock, *history[-self.messages_max :], user(question + attached)]
        response = self.gateway.chat(sent, **self.body).raise_for_status()
        wait_until(lambda: recordings(self.gateway) > before, "the recording")
        return [*history, user(question), response.json()["choices"][0]["message"]]

    def chats(self, branch: str = "all") -> list[list[str]]:
        """The texts of each context, without the system prompt."""
        found = self.store.list(metadata={"session": self.session})
        histories = [self.store.context(each.id).history(branch=branch) for each in found]
        return sorted(
            [each["parts"][0].get("text", "call") for each in messages if each["role"] != "system"]
            for messages in histories
        )


@pytest.mark.slow
def test_the_metadata_of_a_request_names_its_user(gateway: Gateway, store: Store):
    app = App(gateway, store, metadata={"user": "ana", "memory": "false"})
    app.say(app.say([], "One"), "Two")
    [chat] = store.list(metadata={"session": app.session})
    assert (chat.metadata["user"], chat.metadata["memory"]) == ("ana", "false")


@pytest.mark.slow
def test_a_chat_is_one_context_whatever_the_app_rewrites(gateway: Gateway, store: Store):
    app, history = App(gateway, store), []
    for question in ("One", "Two", "Three", "Four"):
        history = app.say(history, question, attached=" + file" * (question == "Three"))
        app.say([], f"Write a title for {question}")
    (chat,) = app.chats("active")
    assert chat == [each["content"] for each in history]
    assert app.chats()[0][4:6] == ["Three + file", "Re: Three + file"], "on a branch of its own"
    (info,) = store.list(metadata={"session": app.session})
    assert info.id.startswith("chat_") and info.usage["chat"]["output_tokens"] == 15


def test_two_users_with_the_same_greeting_are_two_chats(gateway: Gateway, store: Store):
    app = App(gateway, store)
    for question in ("I am Ana", "I am Bo"):
        app.say(app.say([], "Hello"), question)
    assert [chat[2] for chat in app.chats()] == ["I am Ana", "I am Bo"]


def test_named_users_stay_apart_even_if_all_answers_are_equal(gateway: Gateway, store: Store):
    app = App(gateway, store)
    for name in ("ana", "bo"):
        app.body["user"] = f"{name}-{app.session}"
        app.say(app.say([], "Hello"), "Again")
    assert store.erase(metadata={"user": app.body["user"]}).contexts == 1
    assert len(app.chats()) == 1


@pytest.mark.slow
def test_an_edit_and_another_try_are_branches(gateway: Gateway, store: Store, model: Model):
    app = App(gateway, store)
    two = app.say(app.say([], "One"), "Two")
    app.say(two, "Three")
    model.plays.append([text("Otherwise"), end()])
    app.say(two, "Three")
    app.say(app.say(two, "Edited"), "Four")
    assert app.chats() == [
        [
            *("One", "Re: One", "Two", "Re: Two", "Three", "Re: Three", "Otherwise"),
            *("Edited", "Re: Edited", "Four", "Re: Four"),
        ]
    ]
    assert app.chats("active")[0][4:] == ["Edited", "Re: Edited", "Four", "Re: Four"]


@pytest.mark.slow
@pytest.mark.parametrize("turns", [3, 2])
def test_the_turns_after_an_edited_answer_are_stored(gateway: Gateway, store: Store, turns: int):
    app, history = App(gateway, store), list[Json]()
    for turn in range(turns):
        history = app.say(history, f"Before {turn}")
    original, history[-1] = history[-1], {"role": "assistant", "content": "Edited"}
    history = app.say(app.say(history, "After 1"), "After 2")

    said = [each["content"] for each in history]
    assert app.chats("active") == [said]
    assert sorted(app.chats()[0]) == sorted([*said, original["content"]])


@pytest.mark.slow
@pytest.mark.parametrize("messages", [10, 2, 5])
def test_an_app_that_sends_only_its_last_turns_is_stored_once(
    gateway: Gateway, store: Store, messages: int
):
    app, history = App(gateway, store), list[Json]()
    app.messages_max = messages
    for turn in range(12):
        history = app.say(history, f"Question {turn}")
    assert app.chats() == [[each["content"] for each in history]]


@pytest.mark.slow
@pytest.mark.parametrize("first", [1, 2], ids=["question", "turn"])
def test_an_app_that_sends_its_beginning_and_its_last_turns_is_stored_once(
    gateway: Gateway, store: Store, first: int
):
    app, history = App(gateway, store), list[Json]()
    for turn in range(12):
        sent = history[:first] + history[first:][-6:]
        history += app.say(sent, f"Question {turn}")[-2:]
    assert app.chats() == [[each["content"] for each in history]]


@pytest.mark.slow
def test_eight_callers_with_one_beginning_who_send_their_last_turns_are_stored_once(
    gateway: Gateway, store: Store
):
    app, histories = App(gateway, store), [list[Json]() for _ in range(8)]
    app.messages_max = 10
    for turn in range(10):
        for caller, history in enumerate(histories):
            question = f"Menu {turn}" if turn < 2 else f"Question {turn} of {caller}"
            history[:] = app.say(history, question)
    own = [each for chat in app.chats() for each in chat if " of " in each]
    assert len(own) == len({*own}) == 8 * 16


@pytest.mark.slow
def test_a_chat_that_begins_like_a_deleted_one_is_recorded(gateway: Gateway, store: Store):
    app = App(gateway, store)
    app.say(app.say([], "Hello"), "Menu")
    [deleted] = store.list(metadata={"session": app.session})
    store.context(deleted.id).delete()
    history = app.say(app.say(app.say([], "Hello"), "Menu"), "Orders")
    assert app.chats() == [[each["content"] for each in history]]


@pytest.mark.slow
def test_an_app_that_repeats_itself_has_each_turn_stored(gateway: Gateway, store: Store):
    app, history = App(gateway, store), list[Json]()
    app.messages_max = 10
    for _ in range(8):
        history = app.say(history, "Lights off")
    assert app.chats() == [["Lights off", "Re: Lights off"] * 8]


@pytest.mark.slow
def test_callers_with_equal_answers_and_other_questions_have_their_own_chats(
    gateway: Gateway, store: Store, model: Model
):
    app, histories = App(gateway, store), [list[Json]() for _ in range(8)]
    for turn, answer in enumerate(["Which order?", "Shall I cancel it?", "Done."]):
        for caller, history in enumerate(histories):
            model.plays.append([text(answer), end()])
            histories[caller] = app.say(history, ["Hello", f"Order {caller}", "Yes"][turn])
    assert app.chats() == [[each["content"] for each in history] for history in histories]


def test_numbers_name_users(gateway: Gateway, store: Store):
    app = App(gateway, store)
    for number in (0, 1, 2):
        app.body["user"] = number
        app.say(app.say([], "Hello"), "Again")
    chats = store.list(metadata={"session": app.session})
    assert sorted(each.metadata["user"] for each in chats) == ["0", "1", "2"]


@pytest.mark.slow
def test_an_erased_question_stays_erased_while_the_app_goes_on(gateway: Gateway, store: Store):
    app = App(gateway, store)
    history = app.say(app.say([], "My PIN is 4711"), "Two")
    (info,) = store.list(metadata={"session": app.session})
    chat = store.context(info.id)
    for seq in (2, 3):
        chat.erase_message(seq)
    app.say(history, "Three")
    assert "4711" not in str([*chat.history(branch="all")]) and chat.info().last_seq == 7


@pytest.mark.slow
def test_nothing_that_is_stored_can_be_computed_without_the_secret(
    gateway: Gateway, model: Model, node: RunningNode, keys: dict[str, str], tmp_path: Path
):
    """Otherwise guesses at the tombstone of a message would give back its text."""

    def hashes(through: Gateway, store: Store) -> set[str]:
        history = [user("My PIN is 4711"), {"role": "assistant", "content": "Noted."}, user("Ok")]
        before = recordings(through)
        through.chat(history).raise_for_status()
        through.ask(history)
        wait_until(lambda: recordings(through) > before, "the recording")
        stored = json.dumps([*store.export("c")])
        for each in [*store.list()]:
            store.context(each.id).delete(purge=True)
        in_ids = re.findall(r'"(?:resp|msg)_\w{14}(\w{8})', stored)
        values = re.findall(r'[":_](\w{8}|[0-9a-f]{24})"', stored)
        return {each for each in (*in_ids, *values) if not (each.isalpha() and each.islower())}

    options = "--secret-file", str(tmp_path / "new" / "secret")
    with (
        Store(node.url, keys["other"], prefix="other:") as store,
        running_gateway(node.url, model.url, key=keys["other"]) as same,
        running_gateway(node.url, model.url, *options, key=keys["other"]) as other,
    ):
        first, again, with_other_secret = (hashes(each, store) for each in (same, same, other))
        assert "Created the secret" in "".join(other.running.errors)
    assert len(first & again) > 8
    assert not {each for each in first & with_other_secret if "_" not in each}
    assert (tmp_path / "new" / "secret").stat().st_mode & 0o077 == 0


def test_a_streamed_call_is_recognized_by_its_id(gateway: Gateway, store: Store, model: Model):
    app, history = App(gateway, store), [user("Go")]
    for step in range(3):
        model.plays.append([call("read", '{"n": '), call(None, f"{step}}}"), end("tool_calls")])
        before = recordings(gateway)
        gateway.chat(history, stream=True, **app.body).raise_for_status()
        wait_until(lambda before=before: recordings(gateway) > before, "the recording")
        made = {"id": "id0", "function": {"name": "read", "arguments": f'{{"n":{step}}}'}}
        history += [{"role": "assistant", "tool_calls": [made]}]
        history += [{"role": "tool", "tool_call_id": "id0", "content": "text"}]
    assert app.chats() == [["Go", *["call"] * 5]]


@pytest.mark.slow
def test_gateways_may_take_turns_also_in_a_chat_that_is_older_than_they_are(
    gateway: Gateway, store: Store, model: Model, node: RunningNode, keys: dict[str, str]
):
    app = App(gateway, store)
    history = [
        {"role": role, "content": f"{at}"} for at in range(18) for role in ("user", "assistant")
    ]
    with running_gateway(node.url, model.url, key=keys["acme"]) as other:
        for turn in range(12):
            app.gateway = (gateway, other)[turn % 2]
            history = app.say(history, f"Turn {turn}")
    assert app.chats() == [[each["content"] for each in history]]


@pytest.mark.slow
def test_a_store_that_is_down_fails_no_answer_and_gets_the_turns_later(
    tmp_path: Path, model: Model
):
    port = str(free_port())
    with running_gateway(f"http://127.0.0.1:{port}", model.url) as gateway:
        with (
            running_node(tmp_path, "--shards", "1", "--port", port) as node,
            Store(node.url) as store,
        ):
            app = App(gateway, store)
            history = app.say(app.say([], "One"), "Two")
        answer = gateway.chat([*history, user("Three")], **app.body).raise_for_status().json()
        history += [user("Three"), answer["choices"][0]["message"]]
        with (
            running_node(tmp_path, "--shards", "1", "--port", port) as node,
            Store(node.url) as store,
        ):
            app.store = store
            history = app.say(history, "Four")
            wait_until(lambda: app.chats() == [[each["content"] for each in history]], "all turns")


@pytest.mark.slow
def test_a_question_whose_answer_did_not_reach_the_store_is_completed_later(
    gateway: Gateway, store: Store
):
    app = App(gateway, store)
    history = app.say(app.say(app.say([], "One"), "Two"), "Three")
    (info,) = store.list(metadata={"session": app.session})
    chat = store.context(info.id)
    *arrived, _ = chat.history()
    chat.delete(purge=True)  # The store is put back to the moment before the last answer.
    store.request("PUT", f"/v1/contexts/acme:{info.id}", {"metadata": info.metadata})
    chat.append(arrived)

    history = app.say(app.say(history, "Four"), "Five")

    assert app.chats() == [[each["content"] for each in history]]


@pytest.mark.slow
@pytest.mark.full
def test_the_operator_may_record_responses_with_store_false(
    store: Store, model: Model, node: RunningNode, keys: dict[str, str]
):
    with running_gateway(node.url, model.url, "--record-all", key=keys["acme"]) as gateway:
        app, history = App(gateway, store), list[Json]()
        for question in ("One", "Two", "Three"):
            history += [user(question)]
            history += gateway.ask(history, store=False, **app.body)["output"]
        wait_until(lambda: recordings(gateway, "ok") == 2, "the recordings")
    assert app.chats() == [["One", "Re: One", "Two", "Re: Two", "Three", "Re: Three"]]


def test_an_answer_is_the_same_without_its_thoughts():
    given = [user("?"), {"role": "assistant", "content": "<think>Hm.</think>\nYes "}]
    returned = [{"role": "assistant", "content": [{"type": "text", "text": "Yes"}]}]
    assert essence(given[1]) == essence(returned[0]) is not None
