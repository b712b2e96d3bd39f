"""A chat has one owner and any members, and a turn serves one of them (H10)."""

import uuid
from typing import Any

import pytest

from contextstore import (
    ChatRequest,
    Conflict,
    Context,
    Decision,
    InvalidRequest,
    NotFound,
    Store,
    history_tools,
)
from support.pages.questions import HeldModel, asked, call_of, posted, say, shown
from support.pages.tabs import Tab, read_page

PAY = {"name": "pay", "description": "Pay.", "parameters": {"type": "object"}}


@pytest.fixture
def team(store: Store, chat: Context) -> tuple[Context, Context]:
    ann = store.open_chat(chat.id, "ann", "create")
    ann.add_member("bob")
    return ann, store.open_chat(chat.id, "bob")


@pytest.mark.parametrize("users", [(41, 42), ("41", 42), (0, 1), (uuid.uuid4(), uuid.uuid4())])
def test_any_kind_of_id_is_checked(store: Store, chat: Context, users: tuple[Any, Any]) -> None:
    own, other = users
    say(chat, asked("secret"), owner=own)

    with pytest.raises(NotFound) as refusal:
        say(chat, asked("q"), owner=other)
    assert refusal.value.message == "There is no such chat."  # The manual shows it to the user.
    for spelling in own, str(own):
        assert shown(store.open_chat(chat.id, spelling)) == [["secret"], ["Fine."]]
        assert chat.id in [each.id for each in store.list(user=spelling)]
    assert chat.id not in [each.id for each in store.list(user=other)]
    assert [*store.export(metadata={"user": own})]
    assert chat.id in store.erase(metadata={"user": own}).ids


@pytest.mark.parametrize("owner", [True, 4.0, b"ann", ["ann"], object()])
def test_an_owner_that_cannot_be_compared_is_refused(
    store: Store, chat: Context, owner: Any
) -> None:
    for refused in (
        lambda: say(chat, asked("q"), owner=owner),
        lambda: store.open_chat(chat.id, owner, "create"),
        lambda: [*store.list(user=owner)],
    ):
        with pytest.raises(TypeError):
            refused()
    assert not chat.page().messages


def test_no_other_field_names_the_owner(store: Store, chat: Context) -> None:
    store.context(chat.id, metadata={"customer_id": 42, "user_id": 42}).append(asked("q"))
    with pytest.raises(NotFound):
        store.open_chat(chat.id, 42, "create")


def test_a_handle_does_not_outlive_its_user(store: Store, chat: Context) -> None:
    old = store.open_chat(chat.id, "gone", "create")
    store.erase(metadata={"user": "gone"})
    with pytest.raises(NotFound):
        old.append(asked("q"))
    say(store.open_chat(chat.id, "next", "create"), asked("secret"))

    for refused in (
        lambda: say(old, asked("q")),
        lambda: old.append(asked("q")),
        lambda: old.step("openai", asked("q")),
        lambda: old.window("openai"),
        lambda: old.update(metadata={"title": "Mine"}),
        lambda: old.erase_message(1),
        old.fork,
        old.clear,
        old.info,
    ):
        with pytest.raises(NotFound):
            refused()
    old.delete(purge=True)
    assert not old.page().messages and not old.search("secret") and not shown(old)
    assert shown(chat) == [["secret"], ["Fine."]]


def test_another_sender_waits_for_a_turn_of_their_own(team: tuple[Context, Context]) -> None:
    (ann, bob), model = team, HeldModel()
    replies = [ann.respond(asked("a1"), model.of("ann"))]
    assert model.has_begun.wait(30)
    for chat, route, id in (bob, "bob", "b1"), (bob, "bob", "b2"), (ann, "ann", "a2"):
        replies.append(chat.respond(asked(id), model.of(route)))
    model.go_on.set()

    assert {reply.result().ending for reply in replies} == {"completed"}
    assert model.read == [
        ("ann", ["a1"]),
        ("bob", ["a1", "b1", "b2"]),
        ("ann", ["a1", "b1", "b2", "a2"]),
    ]
    senders = [each["metadata"].get("sent_by") for each in read_page(bob)["messages"]]
    assert senders.count({"user": "bob"}) == 2


@pytest.mark.parametrize(
    ("settings", "name", "turns"),
    [
        ({"instructions": "It is 12:01."}, None, 2),
        ({"model": "gpt-4o"}, None, 3),
        ({"tools": [PAY]}, None, 3),
        ({}, "Bob", 3),
    ],
)
def test_a_turn_joins_only_questions_of_one_name_model_and_tools(
    store: Store, chat: Context, settings: dict[str, Any], name: str | None, turns: int
) -> None:
    usual = {"model": "gpt-5.2", "instructions": "It is 12:00.", "tools": []}
    model, first = HeldModel(), store.context(chat.id, **usual)
    replies = [first.respond(asked("q1"), model.of("first"), name="Ann")]
    assert model.has_begun.wait(30)
    replies.append(first.respond(asked("q2"), model.of("first"), name="Ann"))
    second = store.context(chat.id, **usual | settings)
    replies.append(second.respond(asked("q3"), model.of("second"), name=name or "Ann"))
    model.go_on.set()

    assert {reply.result().ending for reply in replies} == {"completed"}
    assert len(model.read) == turns
    assert turns == 2 or model.read[1:] == [("first", ["q1", "q2"]), ("second", ["q1", "q2", "q3"])]


def test_only_its_sender_decides_edits_or_regenerates(team: tuple[Context, Context]) -> None:
    (ann, bob), paid = team, list[str]()

    def ask(chat: Context, question: Any, **options: Any) -> None:
        def model(window: Any) -> Any:
            return iter(["Paid." if window.messages[-1]["role"] == "tool" else call_of("pay")])

        tools = {"run_tool": lambda call: paid.append(call.name), "needs_approval": ["pay"]}
        chat.respond(question, model, **tools, **options).result()

    ask(bob, asked("q"))
    for refused in (
        lambda: ask(ann, Decision("c", True)),
        lambda: ask(ann, asked("q")),
        lambda: ask(ann, "q", regenerate="again"),
        lambda: ask(ann, asked("edit"), replaces="q"),
        lambda: ask(ann, posted("q", "Edited", messageId="q")),
        lambda: ann.append(asked("edit"), replaces="q"),
    ):
        with pytest.raises(Conflict) as error:
            refused()
        assert error.value.code == "not_yours"
    assert not paid
    ask(bob, Decision("c", True))
    assert paid == ["pay"]


def test_only_the_owner_manages_a_chat(store: Store, team: tuple[Context, Context]) -> None:
    ann, bob = team
    say(ann, asked("q"))
    for refused in (
        bob.delete,
        bob.clear,
        bob.fork,
        lambda: bob.add_member("eve"),
        lambda: bob.update(metadata={"user": "bob"}),
        lambda: bob.erase_message("q"),
        lambda: bob.switch_branch(before=1),
        lambda: bob.append(asked("Afresh"), parent=0),
    ):
        with pytest.raises(Conflict):
            refused()
    assert (ann.info().role, bob.info().role, ann.info().members) == ("owner", "member", ["bob"])
    assert ann.id in [each.id for each in store.list(user="bob")]

    with Tab(lambda: store.open_chat(ann.id, "bob", "follow"), 60) as tab:
        ann.remove_member("bob")
        tab.wait(lambda: tab.is_refused, "the refusal")
    with pytest.raises(NotFound):
        say(bob, asked("b"))
    assert ann.id not in [each.id for each in store.list(user="bob")]


def test_a_page_cannot_say_who_wrote_it(team: tuple[Context, Context]) -> None:
    _, bob = team
    say(bob, posted("q", "Hi", {"source": "web"}), name="Bob")
    say(bob, asked("r", metadata={"sent_by": {"user": "ann"}}))

    assert bob.message("q").metadata == {"source": "web", "sent_by": {"user": "bob", "name": "Bob"}}
    assert bob.message("r").metadata == {"sent_by": {"user": "bob"}}


def test_h10_a_chat_with_members_shares_nothing_with_other_chats(store: Store) -> None:
    policy = {"recall": {"scope": "user", "when": "always"}}
    settings = {"policy": policy, "tools": history_tools(profile=True)}
    own, team, new = (store.open_chat(id, "ivy", "create", **settings) for id in ("i1", "i2", "i3"))
    own.append(asked("q", "My locker code is zebra."))
    own.run_history_tool("remember", {"text": "Keeps a llama."})
    before = team.step("openai", asked("a", "What is my locker code?"))
    assert "zebra" in str(before.messages) and "llama" in str(before.messages)

    team.add_member("bob")
    bob = store.open_chat("i2", "bob", **settings)
    seen = [bob.step("openai", asked("b", "The locker code is walrus.")).messages]
    seen += [chat.run_history_tool("search_history", {"query": "locker"}) for chat in (team, bob)]
    bob.run_history_tool("remember", {"text": "Likes walrus."})

    assert "zebra" not in str(seen) and "llama" not in str(seen)
    assert "walrus" not in str(new.step("openai", asked("c", "What is the locker code?")).messages)


def test_h8_erasing_a_member_erases_their_exchanges(store: Store, chat: Context) -> None:
    ann = store.open_chat(chat.id, "ann", "create")
    ann.add_member(77)
    say(ann, asked("Mine"))
    say(store.open_chat(chat.id, 77), asked("q", "I have asthma."), "Asthma is noted.")
    store.open_chat(chat.id, 77).append(asked("And?"), {"role": "assistant", "content": "Asthma."})

    assert store.erase(metadata={"user": 77}).shared == [chat.id]
    assert "sthma" not in str([*chat.history(branch="all"), chat.window("openai").messages])
    assert shown(ann)[:2] == [["Mine"], ["Fine."]] and "77" not in str(ann.info().metadata)
    assert ann.info().metadata["memory"] is False


def test_h10_a_chat_that_quotes_another_takes_no_member(store: Store) -> None:
    settings = {"policy": {"recall": {"scope": "user"}}, "tools": history_tools()}
    own, team = (store.open_chat(id, "joe", "create", **settings) for id in ("j1", "j2"))
    own.append(asked("q", "My diagnosis is lupus."))
    team.append(asked("Which?"), call_of("search_history"))
    found = team.run_history_tool("search_history", {"query": "diagnosis"})
    team.append({"role": "tool", "tool_call_id": "c", "content": found})

    with pytest.raises(InvalidRequest) as error:
        team.add_member("bob")
    team.erase_message(*error.value.details["seqs"])
    team.add_member("bob")
    assert "lupus" in found and "lupus" not in str(team.window("openai").messages)


def test_h10_no_edit_or_regeneration_drops_another_exchange(team: tuple[Context, Context]) -> None:
    ann, bob = team
    say(bob, asked("b1"))
    say(ann, asked("a1"))
    for question, options in (asked("e"), {"replaces": "b1"}), ("b1", {"regenerate": "r"}):
        with pytest.raises(Conflict, match="Somebody else"):
            say(bob, question, **options)

    say(ann, "a1", regenerate="r")
    say(ann, asked("a2"), "Edited.", replaces="a1")
    assert shown(bob) == [["b1"], ["Fine."], ["a2"], ["Edited."]]


@pytest.mark.parametrize("is_checked", [True, False])
def test_h10_an_edit_drops_no_step_of_the_answer_that_it_has_waited_for(
    chat: Context, team: tuple[Context, Context], is_checked: bool
) -> None:
    ann, bob = team if is_checked else (chat, chat)
    replies = []

    def model(window: Any) -> Any:
        return iter(["Paid." if window.messages[-1]["role"] == "tool" else call_of("pay")])

    def pay(_: Any) -> None:
        replies.append(bob.respond(asked("typo"), lambda _: iter(["Fine."]), name="Bob"))

    ann.respond(asked("Pay"), model, run_tool=pay, name="Ann").result()
    replies[0].result()
    with pytest.raises(Conflict, match="Somebody else"):
        say(bob, asked("fixed"), replaces="typo", name="Bob")


def test_a_page_with_branches_edits_its_own_question(team: tuple[Context, Context]) -> None:
    _, bob = team
    for id in "12":
        say(bob, ChatRequest(posted(id, id).body, branches=True))
    assert shown(bob) == [["2"], ["Fine."]]


def test_one_person_lifts_no_need_for_another(store: Store, team: tuple[Context, Context]) -> None:
    ann, _ = team
    ann.update(needs_approval=["pay"])
    say(store.open_chat(ann.id, "bob", tools=[{**PAY, "needs_approval": False}]), asked("b"))

    own = store.open_chat(ann.id, "ann", tools=[PAY])
    own.respond(asked("a"), lambda _: iter([call_of("pay")]), run_tool=pytest.fail).result()
    assert shown(ann)[-1] == ["tool-pay approval-requested"]


@pytest.mark.parametrize(
    ("stop", "endings"),
    [
        (lambda ann, bob: ann.stop(), "completed stopped stopped completed"),
        (lambda ann, bob: ann.stop("Ann"), "completed stopped completed completed"),
        (lambda ann, bob: bob.stop(), "stopped completed completed stopped"),
    ],
)
def test_a_stop_ends_only_the_turns_that_it_means(
    team: tuple[Context, Context], stop: Any, endings: str
) -> None:
    """The owner speaks under two names, and Cy asks in vain to stop a member's answer."""
    (ann, bob), model = team, HeldModel()
    replies = [bob.respond(asked("b1"), model.of("bob"))]
    assert model.has_begun.wait(30)
    replies.append(ann.respond(asked("Ann"), model.of("ann"), name="Ann"))
    replies.append(ann.respond(asked("Cy"), model.of("cy"), name="Cy", if_busy="stop"))
    replies.append(bob.respond(asked("b2"), model.of("bob")))
    stop(ann, bob)
    model.go_on.set()

    assert [reply.result().ending for reply in replies] == endings.split()


def test_a_page_approves_two_calls_at_once(store: Store, chat: Context) -> None:
    own, paid = store.context(chat.id, tools=[{**PAY, "needs_approval": True}]), list[str]()
    calls = [*call_of("pay", "a")["tool_calls"], *call_of("pay", "b")["tool_calls"]]

    def model(window: Any) -> Any:
        is_done = window.messages[-1]["role"] == "tool"
        return iter(["Paid." if is_done else {"role": "assistant", "tool_calls": calls}])

    own.respond(asked("q"), model, run_tool=pytest.fail).result()
    messages = read_page(own)["messages"]
    for part in messages[-1]["parts"][1:]:
        part |= {"state": "approval-responded", "approval": {**part["approval"], "approved": True}}
    request = ChatRequest({"messages": messages})
    own.respond(request, model, run_tool=lambda call: paid.append(call.id)).result()

    assert paid == ["a", "b"]


@pytest.mark.slow
def test_a_member_finds_a_joined_chat_leaves_it_and_is_erased_within_an_organisation(
    store: Store, chat: Context
) -> None:
    user = uuid.uuid4()
    ann = store.open_chat(chat.id, "ann", "create", metadata={"org": chat.id})
    ann.add_member(user, *[uuid.uuid4() for _ in range(999)])
    joined = store.open_chat(chat.id, user)
    say(joined, asked("swordfish"))
    assert [hit.context_id for hit in store.search("swordfish", user=user)] == [chat.id]
    with pytest.raises(ValueError, match="None or empty"):
        store.search("swordfish", user=None)

    joined.remove_member(user)
    assert not store.search("swordfish", user=user) and not [*store.list(user=user)]

    assert store.erase(metadata={"user": user, "org": "another"}).shared == []
    ann.delete()
    assert store.erase(metadata={"user": user, "org": chat.id}).shared == [chat.id]
    ann.restore()
    assert "swordfish" not in str(shown(ann)) and str(user) not in str(ann.info())
