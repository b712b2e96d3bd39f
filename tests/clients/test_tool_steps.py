"""A write of `respond` also starts the next calls, so that a tool step takes two requests."""

import threading

import pytest

from contextstore import Answer, Store
from contextstore.core.contexts import ContextCalls
from support.archive.archive_calls import metric
from support.machine.waiting import wait_until
from support.requests.scripts import Model, call, question, seen_in


def watch_writes(monkeypatch, on_response):
    """Call `on_response` with each response to a request of a turn, before the client reads it."""
    post_turn = ContextCalls.post_turn

    def watched(*arguments, **options):
        result = yield from post_turn(*arguments, **options)
        on_response(result[0])
        return result

    monkeypatch.setattr(ContextCalls, "post_turn", watched)


def calls(*numbers):
    return call(0) | {"tool_calls": [call(number)["tool_calls"][0] for number in numbers]}


def test_a_tool_step_takes_two_requests_and_two_entries(node, chat, monkeypatch):
    responses = []
    watch_writes(monkeypatch, responses.append)

    def counts():
        return len(responses), metric(node, "entries_applied_total")

    def cost(number, steps):
        before, model = counts(), Model(*[call(10 * number + step) for step in range(steps)])
        chat.respond(question(number), model, run_tool=lambda _: "Paid.").result()
        return tuple(new - old for new, old in zip(counts(), before, strict=True))

    # The least of three, because the node's own work adds an entry now and then.
    plain = min(cost(number, steps=0) for number in (1, 2, 3))
    with_tools = min(cost(number, steps=5) for number in (4, 5, 6))

    assert with_tools == (plain[0] + 2 * 5, plain[1] + 2 * 5)


@pytest.mark.parametrize("closes_at", ["c1", "c2", "c3"])
def test_a_call_that_starts_during_a_shutdown_runs_once_and_the_next_are_handed_over(
    node, chat, monkeypatch, closes_at
):
    def close_on_start(response):
        if response.get("started") == [closes_at]:
            closing.start()
            wait_until(lambda: first._responder.is_closed, "the shutdown")

    def runner(worker):
        return lambda call: ran.append((call.id, worker)) or "Paid."

    def resume(takeover):
        answers.append(takeover.chat.respond(takeover, Model(), run_tool=runner("second")).result())

    ran, answers = [], []
    first = Store(node.url, app=chat.id)
    closing = threading.Thread(target=first.close)
    watch_writes(monkeypatch, lambda response: closing.ident or close_on_start(response))
    model = Model(calls(1, 2, 3))
    first.context(chat.id).respond(question(1), model, run_tool=runner("first")).result()
    closing.join()
    with Store(node.url, app=chat.id) as second:
        wait_until(lambda: second.take_over(resume), "the offer", every_s=0.1)

    assert ran == [(id, "first" if id <= closes_at else "second") for id in ("c1", "c2", "c3")]
    assert answers == [Answer("Fine.", "completed", is_new=True)]


@pytest.mark.parametrize("needs", [["refund"], lambda call: call.name == "refund"])
def test_a_call_that_needs_approval_does_not_start_with_the_result_before_it(chat, needs):
    ran, step = [], calls(1, 2)
    step["tool_calls"][1]["function"]["name"] = "refund"

    reply = chat.respond(question(1), Model(step), run_tool=ran.append, needs_approval=needs)

    assert [each.id for each in reply.result().undecided] == ["c2"]
    assert [each.id for each in ran] == ["c1"]


@pytest.mark.parametrize(
    ("options", "is_joined"), [({}, True), ({"steer": False}, False)], ids=["default", "unsteered"]
)
def test_a_follow_up_during_a_tool_joins_the_answer_only_with_steer(chat, options, is_joined):
    first, second, replies = Model(call(1), call(2), "First."), Model("Second."), []

    def run_tool(_):
        if not replies:
            replies.append(chat.respond(question(2), second))
        return "Done"

    answer = chat.respond(question(1), first, run_tool=run_tool, **options).result()

    assert answer.text == "First."
    assert replies[0].result().text == ("First." if is_joined else "Second.")
    has_read = ["Question 2" in seen_in(window) for window in first.windows]
    assert has_read == [False, is_joined, is_joined]
    assert len(second.windows) == (0 if is_joined else 1)
