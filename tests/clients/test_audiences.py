"""A message is for the model, the page, both or neither, and an id means all that a page shows."""

from collections.abc import Iterator
from typing import Any

import pytest

from contextstore import AnswerError, Context, NotFound, Store, ToolError
from support.pages.questions import asked, call_of, say, sent_to_page, shown
from support.pages.tabs import read_page

SECRET = "postgres://app:hunter2@db"


@pytest.fixture
def own(store: Store, chat: Context) -> Context:
    return store.open_chat(chat.id, f"user-of-{chat.id}", "create")


@pytest.mark.parametrize(
    ("role", "audience", "readers"),
    [
        ("system", None, {"model", "export"}),
        ("developer", None, {"model", "export"}),
        ("system", "both", {"model", "export", "page", "search"}),
        ("assistant", None, {"model", "export", "page", "search"}),
        ("user", "model", {"model", "export"}),
        ("assistant", "page", {"export", "page", "search"}),
        ("user", "none", set()),
    ],
)
def test_a_message_reaches_its_audience(
    store: Store, chat: Context, own: Context, role: str, audience: str | None, readers: set[str]
) -> None:
    chat.append({"role": role, "content": "walrus"} | ({"audience": audience} if audience else {}))
    say(own, asked("Hi"))
    user = {"user": f"user-of-{chat.id}"}

    got = {
        "model": chat.window("anthropic").request,
        "page": [read_page(own), read_page(own, "tree"), own.page().messages, own.info()],
        "search": [own.search("walrus"), store.search("walrus", metadata=user)],
        "export": [*store.export(metadata=user)],
    }
    assert {name for name, each in got.items() if "walrus" in str(each)} == readers
    assert chat.search("walrus", internal=True) and "walrus" in str(chat.page().messages)
    assert "walrus" in str([*store.export(metadata=user, notes=True)])


@pytest.mark.parametrize("mark", [{"hidden": True}, {"audience": "none"}])
def test_a_hidden_message_is_no_preview_and_no_answer(chat: Context, mark: dict[str, Any]) -> None:
    chat.append(asked("n", "walrus", **mark), asked("Hi"))
    chat.append({"role": "assistant", "content": "A difficult customer.", **mark})

    assert say(chat, asked("Hi")).text == "Fine."
    assert chat.info().preview == "Hi"


def test_a_failure_keeps_its_cause_but_not_its_text(chat: Context, own: Context) -> None:
    def fails(_: Any) -> Any:
        raise ConnectionError(SECRET)

    sent = sent_to_page(own, asked("q"), fails)

    assert "ConnectionError in fails" in chat.page().messages[-1]["metadata"]["error_cause"]
    assert "hunter2" not in str([sent, chat.page().messages])
    assert "ConnectionError" not in str([sent, read_page(own), own.page().messages])


@pytest.mark.parametrize("is_marked", [False, True])
def test_only_marked_words_of_a_framework_reach_a_page(chat: Context, is_marked: bool) -> None:
    def framework(_: Any) -> Iterator[Any]:
        errors = [ToolError("Out of stock."), AnswerError("No credit.")]
        tool, answer = map(str, errors) if is_marked else (SECRET, SECRET)
        yield {"type": "tool-input-available", "toolCallId": "c", "toolName": "buy", "input": {}}
        yield {"type": "tool-output-error", "toolCallId": "c", "errorText": tool}
        yield {"type": "error", "errorText": answer}

    sent = sent_to_page(chat, asked("q"), framework)

    for text in str(sent), str(read_page(chat)), str(chat.page().messages):
        assert "hunter2" not in text
        assert ("Out of stock." in text, "No credit." in text) == (is_marked, is_marked)


@pytest.mark.parametrize(
    "result",
    [
        {"type": "tool", "data": {"tool_call_id": "c", "status": "error", "content": SECRET}},
        {"type": "tool", "tool_call_id": "c", "status": "error", "content": SECRET},
        {
            "role": "user",
            "content": [
                {"type": "tool_result", "tool_use_id": "c", "is_error": True, "content": SECRET}
            ],
        },
    ],
)
def test_a_failed_result_of_a_framework_is_masked(chat: Context, result: Any) -> None:
    sent = sent_to_page(chat, asked("q"), lambda _: iter([call_of("look"), result, "Sorry."]))

    assert shown(chat)[-1] == ["tool-look output-error", "Sorry."]
    assert "hunter2" not in str([sent, chat.page().messages])


def answer_with_pin(chat: Context) -> str:
    """Returns the id under which a page shows the answer."""

    def model(window: Any) -> Any:
        has_result = window.messages[-1]["role"] == "tool"
        return iter(["Your PIN is 4711." if has_result else call_of("pin")])

    chat.respond(asked("q"), model, run_tool=lambda _: "4711.").result()
    return str(read_page(chat)["messages"][-1]["id"])


def test_h8_the_id_on_a_page_erases_the_whole_answer(own: Context) -> None:
    id = answer_with_pin(own)
    say(own, asked("Later"))
    own.erase_message(id)

    assert "4711." not in str([*own.history(branch="all"), own.window("openai").messages])
    assert shown(own)[0] == ["q"] and shown(own)[-2:] == [["Later"], ["Fine."]]


def test_the_id_on_a_page_means_the_whole_answer_in_other_calls(own: Context) -> None:
    id = answer_with_pin(own)
    own.hide(id)
    assert own.window("openai").messages == [{"role": "user", "content": "q"}]
    own.unhide(id)
    assert own.window("openai").messages[-1]["content"] == "Your PIN is 4711."

    say(own, asked("Later"))
    own.append(asked("Instead"), parent=id)
    assert shown(own)[1][-1] == "Your PIN is 4711." and shown(own)[2:] == [["Instead"]]
    own.clear(through=id)
    assert "4711." not in str(own.window("openai").messages)


def test_h8_an_erasure_reaches_the_forks_of_its_owner(store: Store, own: Context) -> None:
    id = answer_with_pin(own)
    private = own.fork()
    public = [each.fork(metadata={"visibility": "public"}) for each in (own, private)]
    given = own.fork(metadata={"visibility": "public", "user": "another"})

    erased = own.erase_message(id)

    for copy in public:
        assert "4711." not in str(read_page(store.open_chat(copy.id, None, "read")))
    assert "4711." not in str([shown(private), private.window("openai").messages])
    assert erased.forks == [given.id]


def test_h8_an_erasure_in_a_fork_leaves_its_source_alone(own: Context) -> None:
    id = answer_with_pin(own)

    own.fork(metadata={"visibility": "public"}).erase_message(id)

    assert "4711." in str(shown(own))


def test_an_erased_edit_keeps_the_way_to_its_first_version(own: Context) -> None:
    say(own, asked("First"))
    say(own, asked("Second"), replaces="First")
    own.erase_message("Second")

    stored = read_page(own)["messages"][0]["metadata"]["stored"]
    own.switch_branch(through=stored["siblings"][0])
    assert shown(own) == [["First"], ["Fine."]]


def test_a_user_cannot_reach_a_note_by_its_name(chat: Context, own: Context) -> None:
    chat.append(asked("note", "walrus", audience="none"))
    for name in 1, "note":
        for refused in own.message, own.erase_message:
            with pytest.raises(NotFound):
                refused(name)
    assert "walrus" in str(chat.page().messages)


def test_the_preview_follows_a_switch_between_edits_of_the_first_question(chat: Context) -> None:
    chat.append(asked("Oslo?"), {"role": "assistant", "content": "Cold."})
    chat.switch_branch(before=1)
    chat.append(asked("Rome?"))
    previews = [chat.info().preview]

    for head in 2, 3:
        chat.switch_branch(head=head)
        previews.append(chat.info().preview)

    assert previews == ["Rome?", "Oslo?", "Rome?"]


@pytest.mark.parametrize("has_turn", [True, False])
def test_a_member_reads_why_an_answer_was_withdrawn_as_its_owner_does(
    store: Store, chat: Context, own: Context, has_turn: bool
) -> None:
    own.add_member("bob")
    own.update(metadata={"visibility": "public"})
    member, visitor = (store.open_chat(chat.id, user, "read") for user in ("bob", None))
    if has_turn:
        say(member, asked("Hi"), "walrus")
    else:
        chat.append(asked("Hi"), {"role": "assistant", "content": "walrus", "metadata": {"a": 1}})

    chat.withdraw(2, "Not safe.")

    answer = read_page(member)["messages"][-1]
    assert (answer["metadata"].get("error"), answer["parts"]) == ("Not safe.", [])
    assert answer == read_page(own)["messages"][-1]
    assert answer == read_page(member, "tree")["messages"][-1]["message"]
    assert "walrus" not in str([read_page(member), member.page().messages])
    assert "Not safe." not in str(read_page(visitor))
