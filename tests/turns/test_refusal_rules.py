"""What follows from a provider's refusal: a budget, a sentence or a trial. No node runs here."""

from typing import Any

import pytest

from context_node.service.answers.content.messages import Stored
from context_node.service.answers.refusals import remedies
from context_node.service.answers.refusals.remedies import Failures
from context_node.service.answers.refusals.suspects import NOTE, NOTE_OF_CALLS, Suspects
from context_node.service.answers.shared.intents import Output
from context_node.state.api.turns import Refusal
from context_node.state.shard.turns import Trial
from context_windows.preparation.new_messages import NewMessage
from context_windows.refusals import Reading, TooLong
from support.turn_rules.values import asked, call_part, result_part, said, stored, text, tool

WORDS, BLANK = (NewMessage("assistant", [text(words)]) for words in ("Cold.", ""))


@pytest.mark.parametrize(
    ("output", "meant"),
    [
        (Output(reasons=["stop"]), None),
        (Output(reasons=["stop", "content_filter"]), (200, "filter")),
        (Output(reasons=["content_filter"], refusal=Refusal(429)), (429, None)),
        (Output(refusal=Refusal(400, '{"error": {"code": "content_filter"}}')), (400, "filter")),
    ],
)
def test_a_write_reports_a_refusal_by_an_error_or_a_finish_reason(
    output: Output, meant: Any
) -> None:
    reading = remedies.refusal_in(output)
    assert (reading and (reading.status, reading.reason)) == meant


@pytest.mark.parametrize(
    ("output", "draft", "has_spoken"),
    [
        (Output([WORDS]), None, True),
        (Output([BLANK]), None, False),
        (Output([BLANK]), BLANK, False),
        (Output([WORDS]), BLANK, True),
        (Output(refusal=Refusal(503)), WORDS, True),
        (Output([WORDS], ["content_filter"]), WORDS, False),
    ],
)
def test_a_trial_has_helped_once_the_model_says_something_unrefused(
    output: Output, draft: NewMessage | None, has_spoken: bool
) -> None:
    assert remedies.has_spoken(output, draft) is has_spoken


@pytest.mark.parametrize(
    ("stated", "used_tokens", "fixed_tokens", "budget"),
    [
        (TooLong(None, None), 10_000, 0, 6_000),
        (TooLong(8_000, None), 10_000, 0, 6_000),
        (TooLong(4_000, None), 10_000, 0, 3_000),
        (TooLong(4_000, 20_000), 10_000, 0, 1_500),
        (TooLong(4_000, 2_000), 10_000, 0, 3_000),
        (TooLong(4_000, 1_999), 10_000, 0, None),
        (TooLong(100_000, None), 200_000, 0, 83_616),
        (TooLong(8_000, None), 6_000, 0, 3_600),
        (TooLong(None, None), 10_000, 9_000, 9_500),
        (TooLong(None, None), 10_000, 9_500, None),
        (TooLong(32_000, 13_000, 20_000), 13_000, 0, 10_800),
        (TooLong(32_000, 40_000, 1_000), 40_000, 0, 24_000),
        (TooLong(32_000, 5_000, 31_900), 5_000, 0, None),
        (TooLong(30_000, 44_000, is_total=True), 40_000, 0, 20_454),
        (TooLong(8_000, 10_000, is_total=True), 5_000, 0, 2_700),
        (TooLong(8_000, 12_689, is_total=True), 4_689, 0, None),
    ],
)
def test_the_budget_after_a_window_was_too_large(
    stated: TooLong, used_tokens: int, fixed_tokens: int, budget: int | None
) -> None:
    assert remedies.lower_budget(stated, used_tokens, fixed_tokens) == budget


@pytest.mark.parametrize(
    ("failures", "used_tokens", "budget"),
    [
        (Failures(1), 100_000, 50_000),
        (Failures(2), 100_000, 7_000),
        (Failures(2, accepted_tokens=99_000), 100_000, 50_000),
        (Failures(2, accepted_tokens=20_000), 100_000, 18_000),
        (Failures(3, accepted_tokens=99_000), 100_000, 2_500),
        (Failures(1), 4_000, 2_500),
        (Failures(3), 2_600, None),
    ],
)
def test_the_budget_after_an_error_without_a_cause(
    failures: Failures, used_tokens: int, budget: int | None
) -> None:
    assert remedies.much_lower_budget(failures, used_tokens, fixed_tokens=1_000) == budget


def test_a_user_is_told_to_try_again_only_if_that_may_help() -> None:
    def sentence(status: int, reason: Any = None) -> str | None:
        return remedies.sentence_for_user(Reading(status, reason, None, "Secret"))

    plain = "The model's provider has responded with the status {}."
    assert (sentence(400, "filter"), sentence(200)) == (remedies.FILTERED, None)
    assert sentence(401) == plain.format(401)
    assert [*map(sentence, (429, 500))] == [f"{plain.format(at)} Try again." for at in (429, 500)]


def suspects(reason: Any, *earlier: Stored, own: Any = (), error: str = "") -> Suspects:
    return Suspects.among(Reading(400, reason, None, error), earlier, own, 1_000)


def trials(found: Suspects) -> list[tuple[list[int], list[int]]]:
    """What each trial leaves out and hides, if they are all refused."""
    tried, trial = [], None
    while (trial := found.next_trial(trial)) is not None:
        tried.append(([*trial.seqs], [*trial.hides]))
        assert len(tried) <= 2
    return tried


def answered(seq: int, **marks: Any) -> list[Stored]:
    return [asked(seq), said(seq + 1, turn=f"q{seq}", ending="completed", **marks)]


def failure(seq: int, question_seq: int, reason: str | None, **marks: Any) -> Stored:
    refused = {"refused": reason} if reason else {}
    return said(seq, text(""), turn=f"q{question_seq}", ending="failed", **refused, **marks)


def failed(seq: int, reason: str | None = None) -> list[Stored]:
    return [asked(seq), failure(seq + 1, seq, reason)]


def upload(seq: int, url: str) -> Stored:
    return stored(seq, "user", text(), {"type": "image", "url": url}, id=f"q{seq}")


def with_tool(seq: int, reason: str | None) -> list[Stored]:
    """A question, a call and its result, after which the answer has failed."""
    name = {"turn": f"q{seq}"}
    result = stored(seq + 2, "tool", result_part("a"), marks=name)
    return [
        asked(seq),
        said(seq + 1, call_part("a"), **name),
        result,
        failure(seq + 3, seq, reason),
    ]


def left_out(*seqs: Any, tokens: int = 500) -> dict[str, Any]:
    return {"left_out": {"seqs": seqs, "refused_tokens": tokens}}


@pytest.mark.parametrize(
    ("reason", "earlier", "expected"),
    [
        ("filter", answered(1), []),
        ("filter", [*failed(1, "filter"), *answered(3)], []),
        ("filter", [*answered(1), *failed(3)], [([3], [])]),
        ("filter", [*answered(1), *failed(3, "filter")], [([3], [3])]),
        ("filter", [*failed(1, "file"), *failed(3, "filter")], [([3], [3]), ([1, 3], [3])]),
        ("filter", with_tool(1, "filter"), [([1], [1]), ([1, 2, 3], [1, 2, 3])]),
        ("filter", [asked(1), asked(2), failure(3, 1, "filter", joined="q2")], [([1, 2], [1, 2])]),
        ("filter", [asked(1), said(2, turn="q1", refused="filter")], [([1, 2], [1, 2])]),
        ("filter", [asked(1), said(2, turn="q1", ending="failed")], [([1, 2], [])]),
        ("filter", [*failed(1), said(3, call_part("a"), kept=True)], [([1], [])]),
        ("filter", [*failed(1), stored(3, "assistant", text(), hidden=True)], [([1], [])]),
        ("filter", [*failed(1), stored(3, "system", text())], [([1], [])]),
        ("filter", [*failed(1), said(3)], []),
        ("filter", [said(1, call_part("a"), kept=True), *failed(2)], [([2], [])]),
        ("filter", [said(2, turn="q1", refused="filter")], [([2], [2])]),
        ("unknown", failed(1), []),
        ("unknown", [*failed(1), *failed(3, "unknown")], [([3], []), ([1, 3], [])]),
        ("bytes", failed(1, "bytes"), []),
        ("bytes", [upload(1, "https://a.example/1"), failure(2, 1, "bytes")], [([1], [1])]),
        ("bytes", [upload(1, "https://a.example/1"), *with_tool(1, "bytes")[1:]], []),
    ],
)
def test_only_a_suspect_whose_answer_was_refused_for_the_same_reason_is_hidden(
    reason: str, earlier: list[Stored], expected: Any
) -> None:
    assert trials(suspects(reason, *earlier)) == expected


@pytest.mark.parametrize(
    ("reason", "mark", "expected"),
    [
        ("filter", left_out(3), [([3], [3])]),
        ("filter", left_out(1, 3, "x"), [([1], [1]), ([1, 3], [1, 3])]),
        ("filter", left_out(3, tokens=901), [([3], [3])]),
        ("unknown", left_out(3, tokens=900), [([3], [3])]),
        ("unknown", left_out(3, tokens=901), [([3], [])]),
        ("filter", {"left_out": "anything"}, []),
    ],
)
def test_a_suspect_is_hidden_if_it_makes_the_difference_for_a_second_answer(
    reason: str, mark: Any, expected: Any
) -> None:
    assert trials(suspects(reason, *failed(1), *failed(3), *answered(5, **mark))) == expected


def test_the_first_trial_brings_back_only_the_newest_exchange_that_was_left_out() -> None:
    earlier = *failed(1), *failed(3), *failed(5), *answered(7, **left_out(1, 3, 5))
    assert trials(suspects("filter", *earlier)) == [([1, 3], []), ([1, 3, 5], [5])]


def test_a_refused_answer_counts_only_against_the_questions_that_its_turn_has_joined() -> None:
    questions = map(asked, (3, 4, 5))
    found = suspects("filter", *answered(1), *questions, failure(6, 3, "filter", joined="q4"))
    assert trials(found) == [([3, 4], [3, 4]), ([3, 4, 5], [3, 4])]


ONE, TWO = "https://a.example/1", "https://a.example/2"


@pytest.mark.parametrize(
    ("links", "own", "error", "expected"),
    [
        ([ONE], None, "", [([1], [1])]),
        ([ONE], None, "Timeout while downloading", [([1], [])]),
        ([ONE, TWO], None, "", [([1, 3], [])]),
        ([ONE, TWO], None, TWO, [([3], [3]), ([1, 3], [3])]),
        ([ONE], TWO, "", [([1], [])]),
        ([ONE], TWO, TWO, []),
        ([ONE], ONE, ONE, [([1], [1])]),
    ],
)
def test_a_link_is_hidden_only_if_the_error_can_mean_no_other(
    links: list[str], own: str | None, error: str, expected: Any
) -> None:
    earlier = []
    for seq, link in zip((1, 3), links, strict=False):
        earlier += [upload(seq, link), said(seq + 1, turn=f"q{seq}")]
    question = asked(5) if own is None else upload(5, own)

    assert trials(suspects("file", *earlier, own=[question], error=error)) == expected
    assert trials(suspects("filter", *earlier, own=[question], error=error)) == []


def test_neither_an_inline_file_nor_a_link_of_the_model_is_a_suspect_for_a_dead_link() -> None:
    inline = upload(1, "data:image/png;base64,AAAA"), said(2, turn="q1")
    linked = upload(3, ONE), said(4, text(), {"type": "image", "url": TWO}, turn="q3")
    assert trials(suspects("file", *inline, *linked)) == [([3], [3])]


def test_every_file_is_a_suspect_if_the_model_takes_none_and_a_result_goes_with_its_call() -> None:
    picture = {"type": "image", "source": {"type": "base64", "data": "AAAA"}}
    name = {"turn": "q5"}
    result = stored(7, "tool", {**result_part("a"), "output": [picture]}, marks=name)
    earlier = [upload(1, "data:image/png;base64,AAAA"), said(2, turn="q1"), *answered(3)]
    earlier += [asked(5), said(6, call_part("a"), **name), result, said(8, **name)]

    found = suspects("file", *earlier, error="This model does not support images.")

    assert trials(found) == [([1, 6, 7], [])]


def test_an_error_of_the_server_hides_nothing_at_once() -> None:
    reading = Reading(500, "file", None, f"Failed to load image {ONE}")
    earlier = upload(1, ONE), failure(2, 1, "file")

    assert trials(Suspects.among(reading, earlier, (), 1_000)) == [([1], [])]


def test_a_request_that_is_too_large_without_an_earlier_upload_counts_against_its_own() -> None:
    found = suspects("bytes", upload(1, ONE), failure(2, 1, "bytes"))

    trial = found.next_trial(None)

    assert trial == Trial((1,), NOTE, (1,), 1_000)
    assert found.reason_against_own(trial) == "bytes"


def test_a_refusal_counts_against_its_own_question_only_without_other_suspects() -> None:
    found = suspects("filter", *failed(1))
    reasons = [found.reason_against_own(trial) for trial in (None, Trial((1,), ""))]
    assert reasons == ["unknown", "filter"]


@pytest.mark.parametrize(
    ("pin", "tried"), [(1, [([2, 3], [2, 3])]), (2, [([1], [1])]), (3, [([1], [1])])]
)
def test_w3_no_trial_lacks_a_pinned_message_or_its_call_or_result(pin: int, tried: Any) -> None:
    found = Suspects.among(
        Reading(400, "filter", None, ""), with_tool(1, "filter"), (), 1_000, {pin}
    )

    assert trials(found) == tried


def test_a_pinned_suspect_keeps_a_refusal_from_counting_against_the_next_question() -> None:
    found = Suspects.among(Reading(400, "filter", None, ""), failed(1, "filter"), (), 1_000, {1})

    assert (trials(found), found.reason_against_own(None)) == ([], "unknown")


def test_a_trial_names_the_tools_that_it_leaves_out_and_the_first_refused_size() -> None:
    steps = said(2, call_part("a", "look"), tool("b"), tool("c"), turn="q1", refused="filter")
    found = suspects("filter", asked(1), steps)

    first = found.next_trial(None)
    second = found.next_trial(first)

    assert first == Trial((1,), NOTE, (1,), 1_000)
    assert second and second.note == NOTE + NOTE_OF_CALLS.format("look, pay")
    again = suspects("filter", *failed(1), *answered(3, **left_out(1))).next_trial(None)
    assert again and again.refused_tokens == 500
