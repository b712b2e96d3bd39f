"""Only the exchange that a provider refuses is hidden, whatever else has failed around it."""

import threading
from itertools import count

import pytest

from contextstore import Rejected
from support.requests.scripts import Model, Refused, call, question, seen_in

pytestmark = [pytest.mark.slow, pytest.mark.full]

FLAGGED, VAGUE = "Your prompt was flagged.", "Something is wrong."
BUSY = Refused("Rate limit reached.", 429)
PIXEL = (
    "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk"
    "+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg=="
)


@pytest.fixture
def ask(chat):
    numbers = count(1)

    def ask(model, text=None, link=None, **options):
        asked = question(next(numbers), text)
        if link:
            asked["content"] = [{"type": "image_url", "image_url": {"url": link}}]
        return chat.respond(asked, model, **options).result()

    return ask


def refusing(word, message=FLAGGED, status=400):
    def model(window):
        if word in seen_in(window):
            raise Refused(message, status)
        return "Fine."

    return model


def hidden(chat):
    return [each["seq"] for each in chat.history() if each.get("hidden")]


@pytest.mark.parametrize("texts", [("Hello", "poison"), ("poison", "Hello")])
def test_a_question_that_has_failed_for_a_rate_stays(ask, chat, texts):
    model = refusing("poison")
    for text in texts:
        ask(model if text == "poison" else Model(BUSY), text)

    answer = ask(model)

    assert (answer.ending, answer.hidden) == ("completed", (1 + 2 * texts.index("poison"),))


def test_a_question_whose_trial_has_met_an_outage_stays(ask, chat):
    ask(refusing("poison"), "poison")
    ask(Model(Refused(FLAGGED), Refused("Overloaded.", 529)))

    assert ask(refusing("poison")).hidden == (1,)


def test_a_question_that_was_refused_for_an_earlier_one_stays(ask, chat):
    model = refusing("poison")
    ask(model, "poison")
    with pytest.raises(Refused), chat.turn(question(9)):  # It does not ask again.
        raise Refused(FLAGGED)

    assert ask(model).hidden == (1,)


def test_poison_that_has_only_met_a_rate_limit_costs_no_other_answer(ask, chat):
    ask(Model(BUSY), "poison")

    answers = [ask(refusing("poison")) for _ in range(3)]

    assert [each.ending for each in answers] == ["completed"] * 3
    assert hidden(chat) == [1]


@pytest.mark.parametrize(
    ("first", "second"), [(VAGUE, VAGUE), (VAGUE, FLAGGED), (FLAGGED, VAGUE), (BUSY, FLAGGED)]
)
def test_a_trial_that_succeeds_by_chance_hides_nothing(ask, chat, first, second):
    ask(Model(first if first is BUSY else Refused(first)), "Innocent")

    answer = ask(Model(Refused(second)))
    ask(model := Model())

    assert (answer.ending, hidden(chat)) == ("completed", [])
    assert "Innocent" in seen_in(model.windows[0])
    assert "left out" not in seen_in(model.windows[0])


def test_a_trial_that_succeeds_by_its_size_hides_nothing(ask, chat):
    def model(window):
        if len(seen_in(window)) > 8_000:
            raise Refused(VAGUE)
        return "Fine."

    ask(model, "word " * 1_000)
    ask(model, "word " * 1_000)

    assert [ask(model).ending for _ in range(4)] == ["completed"] * 4
    assert hidden(chat) == []


def test_a_question_that_is_refused_in_unknown_words_is_hidden_after_more_trials(ask, chat):
    model = refusing("poison", VAGUE)

    answers = [ask(model, text) for text in ("Hello", "poison", "One", "Two", "Three")]

    assert [each.ending for each in answers].count("failed") == 1
    assert [each.hidden for each in answers] == [(), (), (), (3,), ()]


def test_every_step_lacks_what_a_trial_leaves_out(ask, chat):
    ask(Model(Refused(VAGUE)), "poison")
    model = Model(Refused(VAGUE), call(1))

    ask(model, run_tool=lambda _: "Paid.")

    assert ["poison" in seen_in(each) for each in model.windows] == [True, False, False]


@pytest.mark.parametrize("dead", [{1}, {4}, {1, 2, 4}])
@pytest.mark.parametrize("message", ["Error while downloading {}.", "Unable to download the file."])
def test_of_several_links_only_the_dead_ones_are_hidden(ask, chat, dead, message):
    links = {number: "https://files.example/" + "1" * number for number in range(1, 5)}

    def model(window):
        for link in [links[number] for number in dead if f'{links[number]}"' in seen_in(window)]:
            raise Refused(message.format(link))
        return "Fine."

    for link in links.values():
        ask(Model(), link=link)

    assert [ask(model).ending for _ in range(6)] == ["completed"] * 6
    assert hidden(chat) == sorted(2 * number - 1 for number in dead)


def test_a_question_with_a_good_link_is_not_blamed_for_an_older_one(ask, chat):
    ask(Model(), link="https://files.example/old")

    model = refusing("/old", "Unable to download the file.")
    answers = [ask(model, link="https://files.example/new"), ask(model), ask(model)]

    assert ({each.ending for each in answers}, hidden(chat)) == ({"completed"}, [1])


def test_a_link_that_times_out_once_stays(ask, chat):
    ask(Model(), link=(link := "https://files.example/slow"))

    answer = ask(Model(Refused(f"Timeout while downloading {link}.")))

    assert (answer.ending, hidden(chat)) == ("completed", [])


def test_a_file_that_has_expired_at_gemini_is_hidden(ask, chat):
    for name in "abc123", "def456":
        ask(Model(), link=f"https://generativelanguage.googleapis.com/v1beta/files/{name}")
    message = "You do not have permission to access the File abc123 or it may not exist."

    assert ask(Model(Refused(message, 403))).hidden == (1,)


def test_an_upload_that_is_too_large_for_a_proxy_costs_one_answer(ask, chat):
    model = refusing("base64", "413 Request Entity Too Large", 413)

    answers = [ask(model, link=f"data:image/png;base64,{PIXEL}"), ask(model)]

    assert [(each.ending, each.hidden) for each in answers] == [("failed", ()), ("completed", (1,))]


@pytest.mark.parametrize("has_spoken", [False, True])
def test_a_stop_confirms_a_trial_only_if_its_model_has_spoken(ask, chat, has_spoken):
    is_asked = threading.Event()

    def model(window):
        refusing("poison")(window)
        yield "Well, " if has_spoken else None
        is_asked.set()
        while True:
            yield None

    ask(model, "poison")
    reply = chat.respond(question(2), model)
    assert is_asked.wait(30)

    chat.stop()

    assert (reply.result().ending, reply.result().hidden) == ("stopped", (1,) * has_spoken)
    assert hidden(chat) == [1] * has_spoken
    assert ("Well" in seen_in(chat.window("openai"))) == has_spoken
    assert chat.respond(question(3), refusing("poison")).result().ending == "completed"
    assert hidden(chat) == [1]


def test_an_apps_own_words_stay_on_the_page(ask, chat):
    def model(window):
        raise Rejected("We cannot help with that.") from Refused(FLAGGED)

    assert str(ask(model).error) == "We cannot help with that."


@pytest.mark.parametrize("said", [[], [{"type": "text-delta", "id": "1", "delta": "Well"}]])
def test_a_stream_of_ui_chunks_is_asked_again_only_before_its_first_word(ask, chat, said):
    def model(window):
        yield from ({"type": "start"}, {"type": "start-step"}, {"type": "text-start", "id": "1"})
        if "poison" in seen_in(window):
            yield from said
            yield {"type": "error", "errorText": f"Error code: 400 - {FLAGGED}"}
        else:
            yield {"type": "text-delta", "id": "1", "delta": "Fine."}

    ask(refusing("poison"), "poison")

    assert ask(model).ending == ("failed" if said else "completed")
    assert [part["type"] for part in chat.message(4).parts] == ["step-start", "text"]


def test_a_framework_that_yields_claudes_empty_refusal_is_called_once(ask, chat):
    data = {"content": [], "response_metadata": {"stop_reason": "refusal"}}
    windows = []

    def framework(window):
        windows.append(window)
        yield []
        yield [{"type": "ai", "data": data, "response_metadata": data["response_metadata"]}]

    answer = ask(framework, format="langchain")

    assert (answer.ending, len(windows)) == ("failed", 1)
    assert chat.message(2).metadata["refused"] == "filter"
