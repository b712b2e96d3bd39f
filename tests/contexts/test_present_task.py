"""An agent's window has the present task, no request that only looks open, and loaded skills."""

from typing import Any

import pytest

from contexts.test_shortening import Json, calls, chat_of, checked, returns, says, ui_steps, words
from formats.replays.chat import Chat


def user(text: str) -> Json:
    return {"role": "user", "content": text}


def assistant(text: str) -> Json:
    return {"role": "assistant", "content": text}


def steps(count: int, tokens: int = 120) -> list[Json]:
    return [calls("a"), returns("a", words(tokens))] * count


def said(chat: Chat, budget: int | None = None) -> str:
    """The window without its list, whose quotes are marked as past."""
    messages = checked(chat, budget)["messages"]
    return str([message["parts"] for message in messages if message["seq"]])


def shown(chat: Chat, budget: int | None = None) -> str:
    return str([message["parts"] for message in checked(chat, budget)["messages"]])


TWO_TASKS = [
    user("Drop the test database."),
    *steps(5),
    assistant("It is dropped."),
    user("Now fix the parser."),
    *steps(3),
]
PAUSE = assistant(words(200))
FOLLOW_UPS = {
    "none": [],
    "after an answer": [PAUSE, user("Go on.")],
    "after an interruption": [user("继续")],
    "again and again": [PAUSE, user("Go on."), *steps(1)] * 18,
    "in other words": [each for text in ("ok", "yes", "Weiter!") for each in (PAUSE, user(text))],
    "screenshots": [each for at in range(18) for each in (*steps(1), user(f"Screen {at}"))],
    "a large call": [calls("b", input={"text": words(1_200)}), returns("b", "ok"), user("Go on.")],
    "a pasted log": [PAUSE, says("user", 300), *steps(1), PAUSE, user("Go on.")],
    "a log and short replies": [
        each
        for text in (words(450), "ok", "yes", "Weiter!", "Go on.")
        for each in (assistant("Nearly."), user(text), *steps(1))
    ],
}


@pytest.mark.sampled
@pytest.mark.parametrize("kind", FOLLOW_UPS)
def test_the_present_task_stays_and_an_old_one_only_with_its_answer(kind: str) -> None:
    chat = chat_of(2_000, *TWO_TASKS, *FOLLOW_UPS[kind], *steps(15), strategy="auto")
    texts = [(shown(chat, budget), said(chat, budget)) for budget in (None, 1_500)]
    chat.rebuild()
    for text, turns in (*texts, (shown(chat), said(chat))):
        assert "Now fix the parser." in text
        assert ("Drop the test database." in turns) <= ("It is dropped." in turns)


ASKED = [user("Drop the test database."), *steps(1), assistant("Shall I really?")]
DONE = [*steps(1), assistant("It is dropped.")]
YES = [user("yes"), *steps(1), assistant("Not yet.")]
TESTS = [user("Run the tests."), *steps(1), assistant("They pass.")]
NEXT_TASK = [user("Now fix the parser."), *steps(1), assistant("May I edit?")]
FOLLOWED_UP = {
    "the same word later": [user("yes"), *DONE, *NEXT_TASK],
    "many times": [*YES * 18, user("yes"), *DONE, *NEXT_TASK],
    "too long to stay": [says("user", 850), *DONE],
    "just before": [user("yes"), *DONE],
    "before a repeated task": [user("yes"), *DONE, *TESTS, *NEXT_TASK, *TESTS],
}


@pytest.mark.sampled
@pytest.mark.parametrize("kind", FOLLOWED_UP)
def test_an_old_request_is_only_quoted_whatever_followed_it(kind: str) -> None:
    run = [user("Hi."), assistant("Hello."), *ASKED, *FOLLOWED_UP[kind], user("yes"), *steps(15)]
    chat = chat_of(2_000, *run, strategy="auto")
    assert "Drop the test database." in shown(chat) and "Drop the test database." not in said(chat)


def test_old_requests_leave_with_their_answers() -> None:
    tasks = [(user(f"Task {at}."), *steps(1), assistant(f"Done {at}.")) for at in range(30)]
    text = said(chat_of(1_000, *[each for task in tasks for each in task], strategy="auto"))
    assert "Task 1." not in text
    assert all(f"Done {at}." in text for at in range(30) if f"Task {at}." in text)


def test_a_long_task_stays_whole_and_its_long_answer_is_cut() -> None:
    task = says("user", 700)
    run = [task, *steps(1), says("assistant", 900), user("Go on."), *steps(10)]
    messages = checked(chat_of(2_000, *run, strategy="auto"))["messages"]
    assert messages[0]["parts"][0]["text"] == task["content"]
    assert [each["seq"] for each in messages if "shortened" in each][:1] == [4]


def test_an_agent_whose_outputs_have_no_mark_keeps_its_first_request() -> None:
    talk = [assistant("```sh\nls\n```"), says("user", 300)] * 8
    assert 1 in chat_of(2_000, user("Fix the parser. " * 20), *talk, strategy="auto").seqs()


def test_a_question_leaves_with_an_answer_that_cannot_stay() -> None:
    answer = {**assistant("It is dropped."), "token_count": 995}
    assert chat_of(1_000, user("Drop it."), answer, says("user", 10)).seqs() == [3]


def skill(name: str, tokens: int = 500, tool: str = "load_skill") -> list[Json]:
    call = {"type": "tool_call", "tool_call_id": name, "name": tool, "input": {}}
    return [{"role": "assistant", "parts": [call]}, returns(name, f"{name}: {words(tokens)}")]


EXCLUDED = {"exclude_tools": ["load_skill", "note"]}
POLICIES: list[tuple[str, dict[str, Any]]] = [
    ("last_n", {"clear_tool_results": EXCLUDED}),
    ("last_n", {"clear_tool_results": EXCLUDED, "limit": 6}),
    ("auto", EXCLUDED),
    ("auto", {**EXCLUDED, "clear_tool_results": {"keep_last": 0}}),
    ("webhook", {"clear_tool_results": EXCLUDED, "url": "https://example.com"}),
]


@pytest.mark.sampled
@pytest.mark.parametrize(("strategy", "config"), POLICIES)
def test_a_loaded_skill_stays_whole(strategy: str, config: dict[str, Any]) -> None:
    notes = [each for at in range(6) for each in skill(f"note {at}", 200, "note")]
    run = [
        user("Begin."),
        *skill("pdf"),
        PAUSE,
        user("More."),
        *notes,
        *steps(12),
        *steps(1, 3_000),
    ]
    chat = chat_of(2_000, *run, strategy=strategy, **config)
    text = shown(chat)
    assert f"pdf: {words(500)}" in text and "note 5: " in text and "note 0: " not in text
    chat.rebuild()
    assert f"pdf: {words(500)}" in shown(chat)


def test_a_loaded_skill_stays_whole_in_a_message_with_many_steps() -> None:
    message = ui_steps(f"pdf: {words(500)}", *[words(300)] * 30)
    message["parts"][0]["type"] = "tool-load_skill"
    run = [user("Begin."), message, user("More."), *steps(15)]
    assert f"pdf: {words(500)}" in shown(chat_of(2_000, *run, strategy="auto", **EXCLUDED))


def answer_in_steps(count: int, text: str) -> Json:
    """An answer of the AI SDK, which has all of its steps in one message."""
    ends = [*ui_steps(*[words(100)] * count)["parts"], {"type": "text", "text": text}]
    parts = [part for end in ends for part in ({"type": "step-start"}, end)]
    return {"role": "assistant", "id": "m", "parts": parts}


@pytest.mark.slow
@pytest.mark.parametrize("count", [0, 5])
def test_a_quoted_rule_stays_while_an_answer_grows_to_fill_the_window(count: int) -> None:
    earlier = user("Never push."), calls("a"), returns("a", words(700)), user("Fix the parser.")
    chat = chat_of(1_000, *earlier, strategy="auto")
    for tokens in range(600 - 110 * count, 1_600 - 110 * count, 15):
        chat.say({**answer_in_steps(count, words(tokens)), "open": True})
        # For a moment, the whole answer needs the room of the quote.
        assert "Never push." in shown(chat) or 850 < tokens < 1_000, tokens


def test_a_question_does_not_push_out_all_steps_of_the_answer_before_it() -> None:
    answer = answer_in_steps(7, "Shall I commit?")
    chat = chat_of(1_000, user("Fix the parser."), answer, says("user", 200), strategy="auto")
    kept = [each["parts"] for each in checked(chat)["messages"] if each["seq"] == 2]
    assert kept and 2 < len(kept[0]) < len(answer["parts"])
    assert kept[0] == answer["parts"][-len(kept[0]) :]


@pytest.mark.parametrize("count", [8, 14], ids=["for the next question", "for its own steps"])
def test_a_users_reply_stays_when_an_answer_drops_its_oldest_steps(count: int) -> None:
    answer = answer_in_steps(count, "Shall I commit?")
    answer["parts"][1].update(type="tool-ask_user", output="Never push to main.")
    chat = chat_of(1_000, user("Fix the parser."), answer, says("user", 160), strategy="auto")
    window = str(checked(chat)["messages"])
    assert "Never push to main." in window and "Shall I commit?" in window
