"""Only its owner and the app's staff decide a chat's life, and nothing reaches its next one."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

from contextstore import Context, NotFound, Store, Takeover
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode
from support.pages.questions import asked, say, shown

ANSWER = {"role": "assistant", "content": "For Ann."}
SETTINGS: dict[str, Any] = {
    "model": "gpt-4o",
    "budget": 20_000,
    "instructions": "Be brief.",
    "tools": [{"name": "pay", "description": "Pay.", "parameters": {"type": "object"}}],
    "policy": "last_n",
    "retention": "30d",
    "metadata": {"user": "ann", "plan": "pro"},
}


def pass_to_bob(store: Store, chat: Context) -> Callable[[], None]:
    """Purge a chat, and let Bob begin one with its id. Returns a check that his is untouched."""
    staff = store.context(chat.id)
    staff.delete(purge=True)
    say(staff, asked("Bob's"), owner="bob")
    before = staff.info()

    def check() -> None:
        assert staff.info() == before
        assert shown(staff) == [["Bob's"], ["Fine."]]

    return check


def test_a_member_changes_no_retention(store: Store, chat: Context) -> None:
    store.open_chat(chat.id, "ann", "create").add_member("bob")
    bobs = store.open_chat(chat.id, "bob", "create", retention="24h", tools=SETTINGS["tools"])

    say(bobs, asked("q1"))
    say(store.context(chat.id, retention="24h"), asked("q2"), owner="bob")
    bobs.step("openai", asked("q3"))
    bobs.window("openai")

    assert chat.info().expires_at is None


def test_no_call_shortens_what_update_has_set(store: Store, chat: Context) -> None:
    store.open_chat(chat.id, "ann", "create", retention="24h").update(retention="forever")

    say(store.open_chat(chat.id, "ann", "create", retention="24h"), asked("q"))

    assert chat.info().retention == "forever"


def test_restore_undoes_the_time_to_purge(store: Store, chat: Context) -> None:
    anns = store.open_chat(chat.id, "ann", "create")
    before = chat.info()

    anns.delete(purge_after="30d")
    deleted = chat.info()
    assert deleted.purge_at and deleted.purge_at == deleted.expires_at
    assert timedelta(days=30) <= deleted.purge_at - before.updated_at < timedelta(days=31)

    restored = anns.restore()
    assert (restored.expires_at, restored.updated_at) == (None, before.updated_at)
    anns.delete()
    assert chat.info().expires_at is None


@pytest.mark.parametrize("way", ["window", "handle", "result", "summary", "title"])
def test_late_work_does_not_reach_the_next_chat(store: Store, chat: Context, way: str) -> None:
    window = chat.step("openai", asked("Ann's"))
    chat.info()
    check = pass_to_bob(store, chat)

    with pytest.raises(NotFound):
        match way:
            case "window":
                store.context(chat.id).append(ANSWER, window=window)
            case "handle":
                chat.append(ANSWER)
            case "result":
                chat.append({"role": "tool", "tool_call_id": "a", "content": "For Ann."})
            case "summary":
                chat.compact({"role": "user", "content": "About Ann."}, covers=(1, 1))
            case "title":
                chat.update(metadata={"suggested_title": "Ann's", "suggested_title_seq": 1})
    check()


@pytest.mark.parametrize("beginning", ["question", "turn", "own purge"])
def test_whatever_follows_a_question_stays_in_its_chat(
    store: Store, chat: Context, beginning: str
) -> None:
    if beginning == "question":
        chat.append(asked("Ann's"))
    elif beginning == "turn":
        say(chat, asked("Ann's"), owner="ann")
    else:
        chat.step("openai", asked("Ann's"))
        chat.delete(purge=True)
    check = pass_to_bob(store, chat)

    for late in (
        lambda: chat.append(ANSWER),
        lambda: chat.compact({"role": "user", "content": "About Ann."}, through_seq=2),
        lambda: chat.withdraw(2, "No."),
        lambda: chat.patch_message_metadata(2, {"rating": 1}),
        lambda: chat.run_history_tool("remember", {"text": "Is called Ann."}),
    ):
        with pytest.raises(NotFound):
            late()
    assert "Bob" not in chat.run_history_tool("search_history", {"query": "Bob's"})
    assert "Bob" not in chat.run_history_tool("read_message", {"seq": 1})
    check()


def test_a_bot_greets_after_its_own_purge(chat: Context) -> None:
    say(chat, asked("q"))
    chat.delete(purge=True)

    assert chat.append(ANSWER).seq == 1
    assert chat.withdraw(1, "No.") == [1]


@pytest.mark.parametrize("is_checked", [False, True])
def test_a_turn_stays_in_its_chat(store: Store, chat: Context, is_checked: bool) -> None:
    anns = store.context(chat.id, instructions="Ann's.")
    if is_checked:
        anns = store.open_chat(chat.id, "ann", "create", instructions="Ann's.")
    with anns.turn(asked("Ann's")) as turn:
        turn.append(ANSWER)
        check = pass_to_bob(store, chat)
        with pytest.raises(NotFound):
            turn.window("openai")
    check()


@pytest.mark.parametrize("owner", [..., "ann"])
def test_an_answer_stays_in_its_chat(store: Store, chat: Context, owner: Any) -> None:
    checks = []

    def ask(window: Any) -> str:
        checks.append(pass_to_bob(store, chat))
        return "For Ann."

    assert chat.respond(asked("Ann's"), ask, owner=owner).result().ending == "stopped"
    checks[0]()


def test_a_takeover_stays_in_its_chat(store: Store, node: RunningNode, chat: Context) -> None:
    path = f"/v1/contexts/{chat.id}/turns"
    body = {"token": "t", "message": asked("Ann's"), "recovery": {"app": chat.id}}
    store.request("POST", f"{path}?create=true", body)
    store.request("POST", f"{path}/t/messages", {"hand_over": True})
    checks = []

    def resume(takeover: Takeover) -> None:
        checks.append(pass_to_bob(store, chat))
        with pytest.raises(NotFound):
            takeover.chat.window("openai")

    with Store(node.url, app=chat.id) as worker:
        wait_until(lambda: worker.take_over(resume), "the offer", every_s=0.1)
    checks[0]()


def test_a_bots_handle_works_after_a_purge(store: Store, chat: Context) -> None:
    for round in range(3):
        say(chat, asked("q"))
        chat.append(ANSWER)
        store.context(chat.id).delete(purge=True)
        chat.append(asked("r"))
        chat.append(ANSWER)
        chat.append(ANSWER, window=chat.window("openai"))
        assert chat.info().last_seq == 3, round
        store.context(chat.id).delete(purge=True)


def test_a_handle_that_only_notifies_goes_on_in_the_next_chat(store: Store, chat: Context) -> None:
    chat.append(ANSWER)
    pass_to_bob(store, chat)

    assert chat.append(ANSWER).seq == 3


def test_every_way_to_create_a_chat_leaves_the_same_chat(store: Store, chat: Context) -> None:
    ways: dict[str, Callable[[str], object]] = {
        "open": lambda id: store.open_chat(id, "ann", "create", **SETTINGS),
        "update": lambda id: store.context(id, **SETTINGS).update(),
        "budget": lambda id: store.context(id, **SETTINGS).update(budget=20_000),
        "append": lambda id: store.context(id, **SETTINGS).append(asked("q")),
        "step": lambda id: store.context(id, **SETTINGS).step("openai", asked("q")),
        "respond": lambda id: say(store.context(id, **SETTINGS), asked("q"), owner="ann"),
    }
    names = "own_settings", "instructions", "tools", "retention", "metadata"
    found = []
    for way, create in ways.items():
        create(id := f"{chat.id}-{way}")
        window = store.context(id).step("openai", asked("later"))
        assert (window.messages[0]["content"], window.token_budget) == ("Be brief.", 20_000), way
        view = store.request("GET", f"/v1/contexts/{id}")
        found.append({name: view[name] for name in names})

        later = store.context(id, instructions="Be kind.", retention="24h")
        assert later.window("openai").messages[0]["content"] == "Be kind."
        assert later.info().retention == "24h"
    assert found == [found[0]] * len(ways)
