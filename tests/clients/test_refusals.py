"""Refusals and withdrawals, with all that they meet. `test_whole_requests.py` has the real SDKs."""

import json
import threading

import httpx
import pytest

from contextstore import Conflict, Withdrawn
from support.requests.scripts import Model, Refused, call, question, seen_in

TOO_LONG = "prompt is too long: 5000 tokens > 4000 maximum"


def filled(chat):
    for number in range(100, 110):
        chat.respond(question(number, "word " * 500), Model()).result()
    return chat


def shown(node, chat):
    return httpx.get(f"{node.url}/v1/contexts/{chat.id}/ui/messages").json()["messages"]


def test_a_lower_budget_is_for_one_model_and_survives_the_settings_of_calls(store):
    chat = filled(store.context("models", model="gpt-4.1", budget=20_000))

    answer = chat.respond(question(1), Model(Refused(TOO_LONG))).result()

    def budget(model, **more):
        return store.context("models", model=model, **more).window("openai").token_budget

    assert (answer.ending, answer.token_budget) == ("completed", 3_000)
    assert budget("gpt-5.2", budget=20_000) == 20_000
    assert budget("gpt-4.1", budget=30_000, instructions="New.") == 3_000
    assert budget("gpt-4.1", budget=2_000) == 2_000


@pytest.mark.slow
def test_the_model_is_asked_again_at_most_twice_and_the_last_refusal_counts_too(store):
    chat = store.context("stubborn", budget=100_000)
    for number in range(100, 140):
        chat.append(question(number, "word " * 2_000), {"role": "assistant", "content": "Fine."})
    model = Model(*[Refused("Input is too long.")] * 9)

    answer = chat.respond(question(1), model).result()

    sizes = [each.used_tokens for each in model.windows]
    assert (answer.ending, len(sizes)) == ("failed", 3)
    assert sizes[0] > sizes[1] > sizes[2] > chat.info().token_budget == answer.token_budget


def test_a_ceiling_for_the_answer_that_is_too_high_lowers_no_budget(store):
    chat = filled(store.context("ceiling", budget=20_000))
    text = "The maximum context length is 32000. You requested 69000 (5000 in the messages)."

    answer = chat.respond(question(1), Model(Refused(text))).result()

    assert (answer.ending, chat.info().token_budget) == ("failed", 20_000)


PAID, REMINDER = {"role": "tool", "content": "Paid."}, {"role": "user", "content": "Be brief."}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("sent", "has_run_a_tool"),
    [
        ([question(1), PAID], True),
        ([question(1), PAID, REMINDER], True),
        ([question(9, "A tool asks a model of its own.")], True),
        ([PAID, question(1)], False),
        ([question(1), REMINDER], False),
    ],
)
def test_h11_an_ask_that_has_run_tools_unseen_is_not_called_again(chat, sent, has_run_a_tool):
    chat.update(budget=20_000)
    filled(chat)
    request = httpx.Request("POST", "http://model.invalid", json={"messages": sent})
    response = httpx.Response(400, text=TOO_LONG, request=request)
    model = Model(httpx.HTTPStatusError("Bad", request=request, response=response))

    answer = chat.respond(question(1), model).result()

    assert (answer.token_budget, len(model.windows)) == (3_000, 1 if has_run_a_tool else 2)


@pytest.mark.parametrize("how", ["finish_reason", "exception"])
@pytest.mark.parametrize("runs_tools", [False, True])
def test_h11_an_ask_that_may_have_run_the_windows_tools_is_not_called_again(store, how, runs_tools):
    tools = [{"type": "function", "function": {"name": "pay", "parameters": {"type": "object"}}}]
    chat = store.context(f"offered-{how}-{runs_tools}", tools=tools)
    choice = {"message": {"role": "assistant", "content": None}, "finish_reason": "content_filter"}
    error = Refused("content_filter", has_request=False)
    refusal = {"choices": [choice]} if how == "finish_reason" else error
    options = {"run_tool": print} if runs_tools else {}
    chat.respond(question(1), Model(refusal), **options).result()

    chat.respond(question(2), model := Model(refusal), **options).result()

    assert len(model.windows) == (2 if runs_tools else 1)


@pytest.mark.parametrize("text", [TOO_LONG, "Input is too long."])
def test_h11_without_evidence_a_lower_budget_is_for_the_next_question(store, text):
    known, chat = [filled(store.context(f"{at}-{len(text)}", budget=20_000)) for at in "ab"]
    budget = known.respond(question(1), Model(Refused(text))).result().token_budget
    model = Model(Refused(text, has_request=False))

    answers = [chat.respond(question(at), model).result() for at in (1, 2)]

    assert [each.ending for each in answers] == ["failed", "completed"]
    assert [each.token_budget for each in model.windows] == [20_000, budget]


def paying_unseen(payments):
    def ask(window):
        payments.append(window)
        if "poison" in seen_in(window):
            raise Refused("content_filter", has_request=False)
        return "Fine."

    return ask


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("third", "options"), [(question(3), {}), ("q2", {}), (question(3), {"replaces": "q2"})]
)
def test_h11_without_evidence_the_next_turn_makes_the_trial(chat, third, options):
    ask = paying_unseen(payments := [])
    answers = [chat.respond(asked, ask).result() for asked in (question(1, "poison"), question(2))]

    answers.append(chat.respond(third, ask, **options).result())

    assert [answer.ending for answer in answers] == ["failed", "failed", "completed"]
    assert (len(payments), answers[-1].hidden) == (3, (1,))


def test_a_trial_is_not_inherited_once_its_suspect_is_edited(chat):
    ask = paying_unseen(payments := [])
    for asked in question(1, "poison"), question(2):
        chat.respond(asked, ask).result()

    answer = chat.respond(question(3), ask, replaces="q1").result()

    assert (answer.ending, answer.hidden) == ("completed", ())
    assert payments[-1].messages == [{"role": "user", "content": "Question 3"}]


def test_h11_a_framework_that_has_yielded_a_call_is_not_run_again(store):
    chat, runs = filled(store.context("framework", budget=20_000)), []

    def framework(window):
        runs.append(window)
        yield call(1)
        yield {"role": "tool", "tool_call_id": "c1", "content": "Paid."}
        raise Refused(TOO_LONG)

    answer = chat.respond(question(1), framework).result()

    assert (answer.ending, len(runs), answer.token_budget) == ("failed", 1, 3_000)


def test_two_refused_questions_go_together_and_a_retry_finds_them(chat):
    def ask(window):
        if "poison" in seen_in(window):
            raise Refused("Filtered.")
        return "Fine."

    texts = "Hello", "poison", "more poison", "Thanks"
    answers = [chat.respond(question(at, text), ask).result() for at, text in enumerate(texts)]

    assert [each.ending for each in answers] == ["completed", "failed", "failed", "completed"]
    assert [each.hidden for each in answers] == [(), (), (), (3, 5)]


@pytest.mark.parametrize("name", [4, "page id"])
def test_an_older_answer_is_withdrawn_with_the_words_beside_its_calls(chat, node, name):
    first = Model(call(1, "Rude remark."), "Rude answer.")
    chat.respond(question(1), first, run_tool=lambda _: "Receipt 7").result()
    chat.respond(question(2), Model("Kind answer.")).result()
    name = shown(node, chat)[1]["id"] if name == "page id" else name

    seqs = [chat.withdraw(name, "Not fit to show.") for _ in range(2)]

    chat.respond(question(3), model := Model()).result()
    window, page = seen_in(model.windows[0]), shown(node, chat)
    assert seqs == [[2, 3, 4]] * 2
    assert "Rude" not in window + json.dumps(page)
    assert [window.count(each) for each in ("Receipt 7", "Kind", "Question 1")] == [1, 1, 1]
    assert [each["role"] for each in page] == ["user", "assistant"] * 3
    assert page[1]["metadata"]["error"] == "Not fit to show."
    assert chat.respond(question(1), model).result().text == ""
    assert "Rude answer." in json.dumps([*chat.history()])


def test_h8_the_copy_of_a_withdrawn_call_is_erased_with_it(chat):
    chat.respond(question(1), Model(call(1)), run_tool=lambda _: "Receipt 7").result()
    chat.withdraw(4, "No.")

    chat.erase_message(3)

    assert "Receipt" not in json.dumps([*chat.history(branch="all")])


def test_no_user_reads_or_finds_a_withdrawn_answer(store):
    chat = store.open_chat("guarded", "ann", "create")
    chat.respond(question(1), Model("Rude answer.")).result()

    chat.withdraw(2, "No.")

    assert "Rude" not in json.dumps([*chat.history(branch="all")])
    assert not chat.search("rude")


def test_a_guard_beside_the_answer_stops_it_and_its_stream_ends_with_the_reason(chat):
    has_spoken = threading.Event()

    def ask(window):
        yield "Rude "
        has_spoken.set()
        while True:
            yield None

    reply = chat.respond(question(1), ask)
    stream = reply.sse()
    next(chunk for chunk in stream if b"Rude" in chunk)

    chat.withdraw("q1", "We cannot help with that.")

    rest = b"".join(stream).decode()
    assert "reset-step" in rest
    assert '"errorText":"We cannot help with that."' in rest
    assert (reply.result().ending, reply.result().text) == ("failed", "")
    chat.respond(question(2), model := Model()).result()
    assert model.windows[0].messages == [{"role": "user", "content": "Question 2"}]
    with pytest.raises(Conflict):
        chat.respond("q1", model, regenerate="again")


def test_a_question_that_waits_is_rejected_alone(chat):
    def reject_meanwhile(_):
        replies.append(chat.respond(question(2, "Forbidden"), model))
        chat.withdraw("q2", "No.")
        return "Paid."

    model, replies = Model(call(1)), []

    answer = chat.respond(question(1), model, run_tool=reject_meanwhile).result()

    rejected = replies[0].result()
    assert (answer.ending, rejected.ending, str(rejected.error)) == ("completed", "failed", "No.")
    assert not any("Forbidden" in seen_in(each) for each in model.windows)


def test_a_question_that_waits_for_a_withdrawn_answer_does_not_read_it(chat):
    def ask(window):
        yield "Rude answer."
        replies.append(chat.respond(question(2), model))
        raise Withdrawn("No.")

    model, replies = Model(), []

    answer = chat.respond(question(1), ask).result()

    assert (answer.ending, answer.text, replies[0].result().text) == ("failed", "", "Fine.")
    assert "Rude" not in seen_in(model.windows[0])


def test_a_withdrawn_answer_can_be_regenerated_and_knows_its_calls(chat, node):
    model = Model(call(1), Withdrawn("No."), "Better.")
    chat.respond(question(1), model, run_tool=lambda _: "Receipt 7").result()

    answer = chat.respond("q1", model, regenerate="again", run_tool=str).result()

    assert answer.text == shown(node, chat)[-1]["parts"][-1]["text"] == "Better."
    assert "Receipt 7" in seen_in(model.windows[-1])
