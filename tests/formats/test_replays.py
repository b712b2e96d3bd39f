"""Validates the windows of many conversations. `make bench NAME=acceptance` does the same for many
more."""

from fnmatch import fnmatchcase
from random import Random

import pytest

from context_windows.models.catalog import model_profile, read_tables
from formats.replays import ValidationRun, read_made_up
from formats.replays.shrinking import shrunk
from formats.replays.talks import made_up, replayed
from formats.replays.targets import MODELS
from formats.validators import FORMATS, Submission
from formats.validators.later import completed
from formats.validators.rules import broken_rules
from support.machine.effort import examples


@pytest.mark.generated
@pytest.mark.usefixtures("installed_validators")
@pytest.mark.full
def test_w7_windows_of_generated_conversations_are_accepted() -> None:
    validation = ValidationRun()
    read_made_up(range(examples(2_000)), validation)
    validation.close()

    assert [(each.problem, each.origin) for each in validation.rejections] == []
    assert set(validation.validated) == set(FORMATS)


@pytest.mark.slow
@pytest.mark.generated
@pytest.mark.full
def test_w7_windows_of_generated_conversations_keep_the_rules_that_no_package_checks() -> None:
    validation = ValidationRun(by_rules)
    read_made_up(range(examples(700)), validation)
    validation.close()

    assert [(each.problem, each.origin) for each in validation.rejections] == []


def read_after_erasures(seeds: range, validation: ValidationRun) -> None:
    for seed in seeds:
        random, talk = Random(seed), made_up(seed)
        *_, chat = replayed(talk)
        for _ in range(3):
            seq = random.choice([each for each in chat.seqs() if each] or [1])
            chat.erase(seq)
            if random.random() < 0.5 or not chat.seqs():
                chat.say({"role": "user", "content": "Go on."})
            for format in ("anthropic", "openai-responses", random.choice(FORMATS)):
                model = random.choice(MODELS[format])
                validation.add(chat.asked(format, model), (seed, seq))


@pytest.mark.slow
@pytest.mark.generated
def test_w7_windows_keep_these_rules_after_erasures() -> None:
    validation = ValidationRun(by_rules)
    read_after_erasures(range(examples(300)), validation)
    validation.close()

    assert [(each.problem, each.origin) for each in validation.rejections] == []


def by_rules(windows: list[Submission]) -> list[list[str]]:
    """Validators without the SDKs, which are a large download. The AI SDK's messages can only be
    read as the request that it makes of them."""
    return [
        []
        if format.startswith("ai-sdk")
        else list(broken_rules(format, completed(format, body), model))
        for format, body, model in windows
    ]


def test_every_family_of_models_has_windows() -> None:
    names = [model_profile(name).name for models in MODELS.values() for name in models if name]
    with_rules = [each["names"].split() for each in read_tables().families if "rules" in each]

    untested = [
        patterns
        for patterns in with_rules
        if not any(fnmatchcase(name, pattern) for name in names for pattern in patterns)
    ]

    assert untested == []


def test_identical_windows_are_validated_once() -> None:
    asked: list[Submission] = []

    def validate(windows: list[Submission]) -> list[list[str]]:
        asked.extend(windows)
        return [["no"] for _ in windows]

    validation = ValidationRun(validate)
    for text in ("a", "b", "a"):
        validation.add(
            Submission("openai", {"messages": [{"role": "user", "content": text}]}), text
        )
    validation.close()

    assert (validation.read["openai"], validation.validated["openai"], len(asked)) == (3, 2, 2)
    assert [each.origin for each in validation.rejections] == ["a", "b"]


def test_a_talk_shrinks_to_the_message_that_is_refused() -> None:
    talk = made_up(4)
    wanted = talk.messages[len(talk.messages) // 2]

    smallest = shrunk(talk, lambda each: wanted in each.messages)

    assert list(smallest.messages) == [wanted]


@pytest.mark.slow
def test_a_window_can_be_read_again_from_its_origin() -> None:
    validation = ValidationRun(lambda windows: [["no"] for _ in windows])
    read_made_up(range(3), validation)
    validation.close()

    assert validation.rejections
    assert all(each.origin.window() == each.window for each in validation.rejections)
