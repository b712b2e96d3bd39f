"""The system prompt stays also after a greeting, and later system messages have a share (W3)."""

from typing import Any
from uuid import uuid4

import pytest

from context_windows import fit
from contextstore import Store

Json = dict[str, Any]
MODEL, BUDGET = "gpt-5", 2_000
GREETING = {"role": "assistant", "content": "Hello! How can I help?"}
PROMPT = {"role": "system", "content": "You work for Acme. Never promise a refund."}
DEVELOPER = {"role": "developer", "content": "Antworte immer auf Deutsch."}
CALL = {"id": "c", "type": "function", "function": {"name": "profile", "arguments": "{}"}}
LOOKUP: list[Json] = [
    {"role": "assistant", "content": None, "tool_calls": [CALL]},
    {"role": "tool", "tool_call_id": "c", "content": "A customer since 2019."},
]


def turn(number: int) -> list[Json]:
    return [
        {"role": "user", "content": f"And day {number}?"},
        {"role": "assistant", "content": "And so on. " * 30},
    ]


def talk(turns: int) -> list[Json]:
    return [message for number in range(turns) for message in turn(number)]


def system(text: str) -> Json:
    return {"role": "system", "content": text}


def window(store: Store, history: list[Json], policy: str = "auto") -> list[Json]:
    """The window of the library, which must be that of the store."""
    chat = store.context(uuid4().hex, model=MODEL, budget=BUDGET, policy=policy)
    for message in history:
        chat.append(message)
    fitted = fit(history, model=MODEL, budget=BUDGET, policy=policy)
    assert fitted.messages == chat.window("openai").messages
    assert fitted.used_tokens <= BUDGET
    return fitted.messages


def system_messages(sent: list[Json]) -> list[Json]:
    return [each for each in sent if each["role"] in ("system", "developer")]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("opening", "policy"),
    [
        ([GREETING, PROMPT], "auto"),
        ([GREETING, PROMPT], "last_n"),
        ([PROMPT, GREETING, DEVELOPER], "last_n"),
        ([GREETING, PROMPT, GREETING, DEVELOPER], "manual"),
        ([*LOOKUP, PROMPT, DEVELOPER], "auto"),
    ],
)
def test_w3_system_messages_before_the_first_user_message_stay(
    store: Store, opening: list[Json], policy: str
):
    assert system_messages(window(store, [*opening, *talk(30)], policy)) == system_messages(opening)


def test_w3_a_prompt_after_a_greeting_outlasts_a_clear_and_an_edit(store: Store):
    chat = store.context(uuid4().hex, model=MODEL, budget=BUDGET, policy="last_n")
    chat.append([GREETING, PROMPT, *talk(30)])
    chat.append(turn(31)[0], replaces=3)

    chat.clear()
    chat.append(turn(32)[0])

    assert chat.window("openai").messages == [GREETING, PROMPT, turn(32)[0]]


def test_w11_a_system_message_after_a_hidden_question_saves_no_answer_from_a_clear(store: Store):
    chat = store.context(uuid4().hex, model=MODEL)
    chat.append(turn(1))
    chat.hide(1)
    chat.append(PROMPT)

    chat.clear()
    chat.append(turn(2)[0])

    assert chat.window("openai").messages == [turn(2)[0]]


@pytest.mark.slow
@pytest.mark.full
def test_w1_a_chat_without_a_user_can_remove_its_system_messages(store: Store):
    run = [each for at in range(60) for each in (GREETING, system(f"Seen {at}. " + "Rain. " * 20))]
    assert len(window(store, [*run, GREETING])) < 60


@pytest.mark.slow
@pytest.mark.full
def test_w3_a_later_system_message_stays_in_its_place(store: Store):
    sent = window(store, [PROMPT, *talk(5), DEVELOPER, *talk(40)])

    assert system_messages(sent) == [PROMPT, DEVELOPER]
    assert "left out" in sent[sent.index(DEVELOPER) + 1]["content"]


@pytest.mark.slow
@pytest.mark.full
def test_w3_later_system_messages_stay_in_their_share_and_the_newest_first(store: Store):
    rules = [system(f"Rule {at} replaces all others. " + "Obey. " * 10) for at in range(20)]
    history = [each for at, rule in enumerate(rules) for each in (*turn(at), rule)]

    kept = system_messages(window(store, [*history, *talk(30)]))

    assert 3 <= len(kept) <= 8 and kept == rules[-len(kept) :]


@pytest.mark.slow
@pytest.mark.full
def test_w3_a_repeated_or_long_system_message_displaces_no_other(store: Store):
    reminded = [each for at in range(20) for each in (*turn(at), system("Be brief."))]
    long = system("Here are the prices. " + "One costs two. " * 200)

    kept = system_messages(window(store, [*talk(2), DEVELOPER, *reminded, long, *talk(30)]))

    assert [each["content"][:9] for each in kept] == ["Antworte ", "Be brief.", "Here are "]
