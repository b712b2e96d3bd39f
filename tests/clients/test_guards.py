"""An app's guard, with questions that overlap, with branches, and with tools that still run.
`guards.test.mjs` has the same for the TypeScript client."""

import json
import threading

import httpx
import pytest

from contextstore import InvalidRequest, Passage, Rejected, Withdrawn
from support.nodes.processes import run_command
from support.requests.scripts import Model, Refused, call, question, seen_in, steps_of

pytestmark = [pytest.mark.slow, pytest.mark.full]


def search(query):
    if "Forbidden" in query:
        raise Rejected("No.")
    return [Passage(f"Found for {query}.")]


def guarded(model):
    def ask(window):
        if "Forbidden" in seen_in(window):
            raise Rejected("No.")
        return model(window)

    return ask


def rejected(chat):
    asked = [each for each in chat.history() if each["role"] == "user"]
    return [each["id"] for each in asked if "withdrawn" in each["metadata"] and each["hidden"]]


def during_a_tool(chat, meanwhile, **options):
    """Answer question 1, and call `meanwhile` while its tool runs. Returns its model and answer."""
    model = Model(call(1))

    def pay(_):
        meanwhile()
        return "Receipt 7"

    return model, chat.respond(question(1), model, run_tool=pay, **options).result()


def paid(chat, number=1):
    model = Model(call(number, "Rude remark."), "Rude answer.")
    chat.respond(question(number), model, run_tool=lambda _: "Receipt 7").result()


def next_request(chat, asked, **options):
    answer = chat.respond(asked, model := Model(), **options).result()
    assert answer.ending == "completed"
    return seen_in(model.windows[0])


@pytest.mark.parametrize("first", [search, lambda _: [], None], ids=["found", "empty", "without"])
@pytest.mark.parametrize("names", [(None, None, None), ("Bob", "Bob", "Cy")])
def test_each_question_that_waits_meets_its_own_guard_and_passages(chat, first, names):
    later, replies, texts = Model(), [], ("Red?", "Forbidden", "Blue?")

    def ask_more():
        for number, (text, name) in enumerate(zip(texts, names, strict=True), 2):
            replies.append(chat.respond(question(number, text), later, passages=search, name=name))

    model, answer = during_a_tool(chat, ask_more, passages=first)

    endings = [each.ending for each in (answer, *[reply.result() for reply in replies])]
    assert endings == ["completed", "completed", "failed", "completed"]
    assert rejected(chat) == ["q3"]
    assert not any(text in seen_in(each) for each in model.windows for text in texts)
    red, blue = map(seen_in, later.windows)
    assert [each.count("Found for") for each in (red, blue)] == [1, 1]
    assert ("Found for Red?." in red, "Found for Blue?." in blue) == (True, True)
    assert ("Blue" in red, "Forbidden" in red + blue) == (False, False)


def test_a_turn_with_passages_takes_in_no_question_that_has_none(chat):
    later, replies = Model(), []

    def ask_more():
        replies.append(chat.respond(question(2), later))

    model, _ = during_a_tool(chat, ask_more, passages=search)

    assert replies[0].result().is_new
    assert "Question 2" not in seen_in(model.windows[1])
    assert "Found for" not in seen_in(later.windows[0])


def test_rejected_in_ask_hides_all_questions_that_are_answered_together(chat):
    ask, replies = guarded(Model()), []

    def first(_):
        replies.extend(chat.respond(question(*at), ask) for at in [(2, "Forbidden"), (3, "Well?")])
        return "Fine."

    chat.respond(question(1), first).result()

    assert [each.result().text for each in replies] == ["", ""]
    assert rejected(chat) == ["q2", "q3"]
    assert chat.respond(question(4), ask).result().ending == "completed"


def test_rejected_in_ask_hides_the_senders_earlier_question_that_has_no_answer(chat):
    chat.respond(question(1), Model(), name="Ann").result()
    chat.respond(question(2, "Forbidden"), Model(OSError()), name="Ann").result()
    chat.respond(question(3), Model(OSError()), name="Bob").result()

    chat.respond(question(4), guarded(Model()), name="Ann").result()

    assert rejected(chat) == ["q2", "q4"]


def test_rejected_in_the_search_hides_only_its_own_question(chat):
    chat.respond(question(1), Model(OSError()), passages=search).result()

    chat.respond(question(2, "Forbidden"), Model(), passages=search).result()

    assert rejected(chat) == ["q2"]


def test_a_question_is_rejected_although_the_next_one_has_stopped_its_turn(chat):
    def slow_search(query):
        chat.respond(question(2), Model(), if_busy="stop").result()
        return search(query)

    chat.respond(question(1, "Forbidden"), Model(), passages=slow_search).result()

    assert rejected(chat) == ["q1"]


@pytest.mark.parametrize("bad", [2, 3, 4])
def test_one_of_several_questions_that_wait_is_rejected_alone(chat, bad):
    later, replies = Model(), {}

    def first(_):
        replies.update({at: chat.respond(question(at), later) for at in (2, 3, 4)})
        chat.withdraw(f"q{bad}", "No.")
        return "Fine."

    chat.respond(question(1), first).result()

    texts = {at: reply.result().text for at, reply in replies.items()}
    assert texts == {at: "" if at == bad else "Fine." for at in replies}
    (window,) = later.windows
    assert [at for at in replies if f"Question {at}" not in seen_in(window)] == [bad]


@pytest.mark.parametrize("how", ["edit", "regenerate", "regenerate itself", "switch", "fork"])
def test_the_calls_of_an_older_withdrawn_answer_reach_each_new_branch(chat, how):
    paid(chat)
    for number in 2, 3:
        chat.respond(question(number), Model()).result()
    chat.withdraw(4, "No.")

    asked, options = question(4), {}
    if how == "edit":
        options = {"replaces": "q2"}
    elif how == "switch":
        chat.switch_branch(head=6)
    elif how == "fork":
        chat = chat.fork(6)
    else:
        asked, options = "q2" if how == "regenerate" else "q1", {"regenerate": "again"}
    requests = [next_request(chat, asked, **options), next_request(chat, question(5))]

    assert [each.count("Receipt 7") for each in requests] == [1, 1]
    assert [each.count('"name": "pay"') for each in requests] == [1, 1]
    assert "Rude" not in "".join(requests)


def test_the_calls_of_an_answer_that_is_withdrawn_on_another_branch_stay_there(chat):
    paid(chat)
    chat.respond(question(2), Model(), replaces="q1").result()
    chat.switch_branch(head=4)
    chat.respond(question(3), Model()).result()
    chat.respond(question(4), Model()).result()
    head_seq = chat.info().head_seq
    chat.switch_branch(head=6)

    chat.withdraw(4, "No.")

    assert "Receipt" not in seen_in(chat.window("openai"))
    chat.switch_branch(through=head_seq)
    assert next_request(chat, question(5)).count("Receipt 7") == 1


def test_a_question_that_has_waited_comes_after_the_kept_calls_and_has_its_own_answer(chat):
    later, replies = Model("Rude again."), []

    def ask(window):
        if "Receipt" not in seen_in(window):
            return call(1)
        replies.append(chat.respond(question(2), later))
        raise Withdrawn("No.")

    chat.respond(question(1), ask, run_tool=lambda _: "Receipt 7").result()
    replies[0].result()

    assert seen_in(later.windows[0]).count("Receipt 7") == 1
    assert later.windows[0].messages[-1]["content"] == "Question 2"
    assert chat.respond(question(2), later).result().text == "Rude again."
    chat.withdraw(steps_of(chat)[-1], "No.")
    request = next_request(chat, question(3))
    assert (request.count("Receipt 7"), request.count("Rude")) == (1, 0)


def test_kept_calls_do_not_pass_for_an_answer_that_the_provider_has_accepted(chat):
    def ask(window):
        if "poison" in seen_in(window):
            raise Refused("Filtered.")
        return "Fine."

    paid(chat)
    chat.respond(question(4), ask).result()
    chat.respond(question(2, "poison"), ask).result()
    chat.withdraw(4, "No.")

    answer = chat.respond(question(3), ask).result()

    assert (answer.ending, answer.hidden) == ("completed", (7,))


def test_no_withdrawn_call_comes_back_after_a_clear(chat):
    paid(chat)
    chat.clear()
    chat.withdraw(4, "No.")
    chat.respond(question(2), Model()).result()

    assert "Receipt" not in next_request(chat, question(3), replaces="q2")


def test_a_withdrawn_call_whose_result_is_erased_does_not_wait_for_one(chat):
    paid(chat)
    chat.erase_message(3)

    chat.withdraw(4, "No.")

    assert "outcome of this call is unknown" in next_request(chat, question(2))


@pytest.mark.parametrize("name", ["q1", 2])
@pytest.mark.parametrize("has_gone_on", [False, True])
def test_a_tool_that_runs_during_the_withdrawal_gets_its_result_to_the_model(
    chat, node, name, has_gone_on
):
    def withdraw():
        chat.withdraw(name, "No.")
        if has_gone_on:
            other = threading.Thread(target=next_request, args=(chat, question(2)))
            other.start()
            other.join()

    during_a_tool(chat, withdraw)

    request = next_request(chat, question(3))
    assert (request.count("Receipt 7"), request.count('"name": "pay"')) == (1, 1)
    assert "unknown" not in request
    assert "Receipt" not in httpx.get(f"{node.url}/v1/contexts/{chat.id}/ui/messages").text


@pytest.mark.parametrize("format", ["parts", "openai", "anthropic"])
def test_no_model_reads_a_withdrawn_answer_after_an_export_and_an_import(
    store, chat, node, tmp_path, format
):
    paid(chat)
    chat.withdraw(4, "No.")
    chat.respond(question(2, "Forbidden"), Model(), passages=search).result()
    url, file = f"{node.url}/v1/contexts/{chat.id}/export?format={format}", tmp_path / "chat.jsonl"
    messages = [*map(json.loads, httpx.get(url).text.splitlines())]
    file.write_text(json.dumps({"id": f"{chat.id}-copy", "messages": messages}) + "\n")

    result = run_command("import", str(file), "--url", node.url)

    assert result.returncode == 0, result.stderr
    request = next_request(copy := store.context(f"{chat.id}-copy"), question(3))
    assert [request.count(each) for each in ("Rude", "Forbidden", "Receipt 7")] == [0, 0, 1]
    assert "Rude" not in httpx.get(f"{node.url}/v1/contexts/{copy.id}/ui/messages").text


def test_unhide_gives_nothing_withdrawn_back_to_the_model(chat):
    paid(chat)
    seqs = [each["seq"] for each in chat.history()]
    chat.withdraw(1, "No.")

    for name in *seqs, "q1":
        with pytest.raises(InvalidRequest, match="was withdrawn"):
            chat.unhide(name)

    request = next_request(chat, question(2))
    assert [request.count(each) for each in ("Question 1", "Rude", "Receipt 7")] == [0, 0, 1]
