"""A recalled block follows the rules of a note (W20, W21), and spares the prompt cache."""

import pytest

from support.contexts.recall_chats import ALWAYS, CHAT, chat, context, recalled, step, talk
from support.contexts.recalls import blocks


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("first", "filler", "last"),
    [
        (
            "Here is a page that I found:\n",
            "Nothing is new in the town. ",
            "Is that a scam, you think?",
        ),
        (
            "Übersetze diese Seite bitte für mich:\n",
            "Es gibt nichts Neues. ",
            "Stimmt das denn alles so?",
        ),
    ],
)
async def test_w21_the_middle_of_a_pasted_page_comes_with_its_ends(
    first: str, filler: str, last: str
):
    page = f"{first}{filler * 900}I am allergic to walnuts. Only in winter. {filler * 900}{last}"

    block = await recalled(chat(page, "Done."), "Can I eat walnuts?")

    assert first.strip() in block and f"… {last}" in block
    assert "I am allergic to walnuts. Only in winter." in block


@pytest.mark.slow
@pytest.mark.full
async def test_w21_a_quote_that_is_shortened_twice_shows_each_cut_once():
    rows = [f"Row {at}\t{'walnuts' if at == 40 else 'rice'}\t{at * 7919}\t" for at in range(200)]
    policy = {**ALWAYS, "recall": {"when": "always", "tokens": 600}}
    for size in range(2_100, 2_600, 100):  # A shorter one is a sentence, which is never cut.
        table = f"Check this table: {' '.join(rows)[:size]}"
        block = await recalled(chat(table, "Done."), "Walnuts?", policy)
        assert "walnuts" in block and "… …" not in block


@pytest.mark.slow
@pytest.mark.full
async def test_w21_a_short_message_is_recalled_whole():
    text = "Translate this. " + "It is a line of the play. " * 18 + "I am allergic to walnuts."
    assert f"1 user: {text}\n" in await recalled(chat(text, "Done."), "Can I eat walnuts?")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("turns", "change"),
    [
        (20, "My address is now 9 Oak Road."),
        (20, "That address is no longer right."),
        (0, "Sorry, I meant 9 Oak Road."),
    ],
)
@pytest.mark.parametrize("tokens", [300, 70])
async def test_w20_an_old_address_is_recalled_only_with_its_change(
    turns: int, change: str, tokens: int
):
    old = chat("My address for parcels is 12 Elm Street.", "Parcels go to 12 Elm Street.")
    policy = {**ALWAYS, "recall": {"when": "always", "tokens": tokens}}

    block = await recalled(
        [*old, *talk(turns), *chat(change, "Ok.")], "Where do parcels go?", policy
    )

    assert change in block or (tokens < 300 and "Elm" not in block)


@pytest.mark.slow
@pytest.mark.full
async def test_w20_a_recalled_reply_comes_with_its_question():
    history = chat("Hello", "Which drug must you avoid?", "Penicillin.", "Noted.")
    policy = {**ALWAYS, "recall": {"when": "always", "tokens": 66}}
    block = await recalled(history, "Is penicillin fine?", policy)
    assert "2 assistant: Which drug must you avoid?\n3 user: Penicillin.\n" in block


@pytest.mark.slow
@pytest.mark.full
async def test_a_block_does_not_repeat_what_a_note_quotes():
    history = [*talk(2), *chat("My locker has the code 4711.", "Sun. " * 9), *talk(30, 25)]
    async with context({"strategy": "semantic"}, history) as api:
        window = await step(api, chat("Which code has my locker?")[0])
    assert str(window["messages"]).count("My locker has the code 4711.") == 1


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize(("subject", "turns"), [("address for parcels", 0), ("address", 6)])
async def test_w20_a_block_repeats_a_noted_correction_of_an_old_answer(subject: str, turns: int):
    old = chat(f"My {subject} is 12 Elm Street.", "Parcels go to 12 Elm Street.")
    change = f"My {subject} is now 9 Oak Road."
    history = [*talk(2), *old, *talk(turns), *chat(change, "Ok."), *talk(30, 25)]
    async with context({"strategy": "semantic"}, history) as api:
        window = await step(api, chat("Where do parcels go?")[0])
    *earlier, block, _ = map(str, window["messages"])
    assert change in "".join(earlier)
    assert "Parcels go to 12 Elm Street." in block and change in block


@pytest.mark.slow
@pytest.mark.full
async def test_a_pause_compacts_a_window_with_recall():
    policy = {"strategy": "auto", "config": {"cache_lifetime_s": 300}, "recall": {"when": "auto"}}
    history = [{**each, "inserted_at": "2020-01-01T00:00:00Z"} for each in talk(20, 25)]
    async with context(policy, history) as api:
        before = (await api.get(f"{CHAT}/context")).json["used_tokens"]
        after = (await step(api, chat("And tomorrow?")[0]))["used_tokens"]
    assert after < before * 2 // 3


@pytest.mark.slow
@pytest.mark.full
async def test_w4_a_distant_block_leaves_only_with_a_compaction_of_the_messages():
    policy = {"strategy": "last_n", "recall": {"when": "auto"}}
    async with context(policy, [*chat("My locker has the code 4711.", "Ok."), *talk(90)]) as api:
        window = await step(api, chat("Which code has my locker?")[0])
        assert blocks(window)
        for message in [*chat("", "It is 4711.")[1:], *chat("Hm.", "Well. " * 8) * 100]:
            before, window = window, await step(api, message)
            if not blocks(window):
                break
    assert window["used_tokens"] < before["used_tokens"] * 2 // 3


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize(
    ("reply", "is_recalled"),
    [
        ("Yes, change my flight to Lisbon.", False),
        ("No. Keep my flight to Lisbon.", False),
        ("はい、Lisbon の flight でお願いします。", False),
        ("Yes. And what did you offer for my flight to Lisbon?", True),
        ("Yesterday you made an offer for my flight to Lisbon.", True),
    ],
)
async def test_w20_no_old_offer_is_recalled_before_a_yes(reply: str, is_recalled: bool):
    history = chat("My flight to Lisbon is on Monday.", "Shall I cancel your flight to Lisbon?")

    block = await recalled(history, reply)

    assert "on Monday" in block and ("Shall I cancel" in block) == is_recalled


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize(
    ("text", "is_recalled"),
    [
        ("continue", False),
        ("Make it shorter.", False),
        ("You can do better than this", False),
        ("Continue the series of primes from before.", True),
        ("Show me that series.", True),
        ("The series, what was it?", True),
    ],
)
async def test_w20_a_follow_up_gets_no_block_unasked(text: str, is_recalled: bool):
    history = chat("Continue this series of primes, and make it shorter and better: 2, 3", "5")
    policy = {"strategy": "last_n", "recall": {"when": "auto"}}
    assert bool(await recalled(history, text, policy)) == is_recalled
    assert await recalled(history, text, ALWAYS)
