"""A gap note keeps the best sentences of what leaves a window. `test_identifiers` has the promises
of the list in random lives."""

import json
from random import Random
from typing import Any

import pytest

from context_node.service.preparation import _recount
from context_node.state.shard.commands import AppendMessages, PutConfig
from context_windows import tokens
from context_windows.compaction.explanations import Explanation
from context_windows.preparation.costs import prepare_all
from context_windows.preparation.new_messages import NewMessage
from context_windows.window.sentences import SENTENCES_MAX, TEXT_CHARS_MAX, split_sentences
from formats.replays.chat import Chat, Policy
from support.contexts.window_messages import RULES
from support.contexts.window_rules import check_window
from support.disks.switched_shard import switch
from support.media import png

ALLERGY = "I am not allergic to nuts, but my son is."
SEMANTIC = Policy("semantic")


def small_talk(chat: Chat, turns: int = 80) -> Chat:
    for day in range(turns):
        chat.say({"role": "user", "content": f"How is the weather on day {day}?"})
        chat.say({"role": "assistant", "content": f"On day {day} expect drizzle, hail and mist."})
    return chat


def told(*texts: str, policy: Policy = SEMANTIC, model: str | None = None) -> Chat:
    """The texts have the seqs from 3 on, and have left the window."""
    chat = small_talk(Chat(600, policy, model), 1)
    for text in texts:
        chat.say({"role": "user", "content": text})
    return small_talk(chat)


def own_message(window: dict[str, Any]) -> dict[str, Any]:
    (found,) = [each for each in window["messages"] if each["seq"] is None]
    return dict(found)


def notes(window: dict[str, Any]) -> str:
    return str(own_message(window)["parts"][0]["text"])


@pytest.mark.parametrize(
    "expected",
    [
        ["I live in Bergen.", "Where do you live?", "It is cold here!"],
        ["Prof. Smith pays 3.50 for it, e.g. in cash.", 'He said "take it all."', "then he left"],
        ["Я живу в Осло.", "Здесь очень холодно."],
        ["我对花生过敏。", "请推荐一种零食！"],
    ],
)
def test_a_text_is_split_into_whole_sentences(expected: list[str]) -> None:
    for space in " ", "\n":
        found = split_sentences(space.join(expected))
        assert [each.strip() for each in found] == expected and "".join(found) == space.join(
            expected
        )


@pytest.mark.parametrize("text", ["Never\ngive him penicillin.", "I avoid:\n\n- nuts\n- eggs"])
def test_a_sentence_of_several_lines_stays_whole(text: str) -> None:
    assert split_sentences(f"{text}\n\nThat is all.") == [f"{text}\n\n", "That is all."]


def test_s1_a_long_text_gives_few_sentences_from_both_ends_and_none_that_is_cut() -> None:
    found = split_sentences("First. " + "This is it. " * 100_000 + "Last.")
    assert len(found) == SENTENCES_MAX and found.count("") == 1
    assert set(found) == {"First. ", "This is it. ", "", "Last."}
    for spaces in range(0, 28, 4):
        text = "Hello. " + " " * spaces + "I can eat nuts only never. " * (TEXT_CHARS_MAX // 10)
        assert {each.strip() for each in split_sentences(text)[1:]} == {
            "I can eat nuts only never.",
            "",
        }


def test_a_fact_outlasts_small_talk_word_for_word() -> None:
    window = told(f"Hello! {ALLERGY}").window()
    assert own_message(window)["metadata"] == {"notes": True}
    assert ALLERGY in notes(window) and "assistant" not in notes(window)
    assert own_message(window)["token_count"] <= 300
    assert ALLERGY not in str(told(ALLERGY, policy=Policy("last_n")).window())


def test_a_repeated_fact_is_quoted_once_in_its_newest_place() -> None:
    chat = told(ALLERGY)
    for text in ("My sister Ana moved to Lisbon.", ALLERGY):
        chat.say({"role": "user", "content": text})
    text = notes(small_talk(chat).window())
    assert text.count(ALLERGY) == 1 and text.index("Ana moved") < text.index(ALLERGY)


def test_explain_names_the_quotes_of_a_message() -> None:
    chat = told("My order is A-1042.")
    context = chat.context("c")
    assert context is not None
    found = Explanation(context.window.items, 163).additions(3, 3)
    assert found == {"notes": ["user: My order is A-1042."]}


@pytest.mark.sampled
@pytest.mark.parametrize("model", ["gpt-5", "claude-opus-4-5", "qwen3-32b"])
def test_w1_notes_cost_no_more_than_they_count_also_after_a_recount(model: str) -> None:
    def check(chat: Chat) -> None:
        own = own_message(chat.window())
        real = 4 + sum(tokens.count_parts(tokenizer, own["parts"], model))
        assert real <= own["token_count"] <= real * 1.35 + 40

    texts = ALLERGY, "我对花生过敏。请推荐一种零食。", "Здесь очень холодно."
    own, other = told(*texts, model=model), told(*texts)
    tokenizer, context = own.defaults.tokenizer, other.context("c")
    assert context is not None
    check(own)
    items = context.window.items
    counts = [
        _recount(item, json.loads(item.unedited_body()), tokenizer, model, False) for item in items
    ]
    other.apply(PutConfig("c", other.at_ms, RULES, other.defaults, recounts=tuple(counts)))
    check(other)


def test_a_lower_budget_shrinks_the_notes_and_keeps_the_newest_turns() -> None:
    chat = small_talk(Chat(2_000, SEMANTIC), 200)
    chat.put(token_budget=800)
    window = chat.window()
    assert own_message(window)["token_count"] <= 400 and len(window["messages"]) > 8


def test_the_notes_of_an_open_message_leave_with_its_next_revision() -> None:
    chat = small_talk(Chat(600, SEMANTIC), 1)

    def save(text: str) -> None:
        message = NewMessage("user", [{"type": "text", "text": text}], id="m", open=True)
        prepared = prepare_all([message], chat.defaults.tokenizer, False)
        chat.apply(AppendMessages("c", chat.at_ms, RULES, prepared))

    save(ALLERGY)
    assert ALLERGY in notes(small_talk(chat, 25).window())
    save("I misspoke there.")
    assert ALLERGY not in str(chat.window())
    assert chat.past_window(chat.window()["version"])["messages"] == chat.window()["messages"]


def test_h8_an_erased_message_leaves_the_notes_of_all_windows() -> None:
    chat = told(ALLERGY, "My sister Ana moved to Lisbon.")
    version = chat.window()["version"]
    small_talk(chat).erase(3)
    assert "allergic" not in repr(chat.dump())
    check_window(window := chat.past_window(version))
    assert "Ana moved" in notes(window) and "Ana moved" in notes(chat.window())


def test_w9_a_branch_has_only_its_own_notes() -> None:
    chat = told(ALLERGY, "My sister Ana moved to Lisbon.")
    switch(chat, 3)
    text = notes(small_talk(chat).window())
    assert ALLERGY in text and "Ana" not in text


def test_each_text_of_a_message_gives_notes_also_behind_a_photo() -> None:
    chat, url = small_talk(Chat(2_000, SEMANTIC), 1), f"data:image/png;base64,{png(30, 20)}"
    texts = [{"type": "text", "text": text} for text in (ALLERGY, "My sister lives in Lisbon.")]
    chat.say(
        {"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}, *texts]}
    )
    kept = notes(small_talk(chat, 200).window())
    assert all(part["text"] in kept for part in texts)


FACTS = [
    ("I take warfarin every morning.", "I do not take warfarin any more."),
    ("I work at Halvorsen Shipping.", "I have quit my job at Halvorsen."),
    ("My dog Bruno sleeps beside me.", "Bruno isn't with me now."),
    ("Ich nehme täglich Metformin.", "Ich nehme kein Metformin mehr."),
    ("Я принимаю инсулин каждый день.", "Я больше не принимаю инсулин."),
]


def test_a_retraction_stays_whenever_its_fact_does() -> None:
    facts, retractions = zip(*FACTS, strict=True)
    more = [f"I do like to take item{n} with me any more." for n in range(100, 104)]
    kept = notes(told(*facts, *more, *retractions).window())
    assert any(fact in kept for fact in facts)
    assert all(retraction in kept for fact, retraction in FACTS if fact in kept)


def test_thai_facts_outlast_questions_without_a_question_mark() -> None:
    letters = Random(0)
    words = ["".join(letters.choices("กขคงจชดตทนบปพมยรลวสอาเ", k=6)) for _ in range(70)]
    facts = [f"ฉันชอบ{word}มาก" for word in words[:10]]
    chat = told(*(f"{word}ดีไหม" for word in words[10:]), *facts)
    assert all(fact in notes(chat.window()) for fact in facts)
