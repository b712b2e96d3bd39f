"""The newest message grows while it is open: an append with its id replaces it."""

import json
from typing import Any

import pytest

from context_node.state.api.results import Appended, CommandResult, ErrorResult
from context_node.state.shard.commands import Archived, KeyUse, NoteArchived, Tombstone
from context_node.state.shard.open_messages import OPEN_MS
from support.contexts.window_messages import RULES, Message, assistant, call, system, user
from support.contexts.window_rules import check_window
from support.disks.stored_shard import StoredShard


@pytest.fixture
def shard() -> StoredShard:
    shard = StoredShard()
    shard.put(token_budget=1_000, strategy="last_n")
    return shard


def prepared(*words: int, open: bool = True, **more: Any) -> Message:
    """An answer `m` that has this many tokens in each of its texts."""
    return Message("assistant", tuple(("text", count) for count in words), "m", open=open, **more)


def asked(state: str, *texts: int, message_id: str = "m") -> Message:
    """An answer with a tool call of the AI SDK in this state, and texts."""
    parts = [("ui", "a", state, 5), *[("text", count) for count in texts]]
    return Message("assistant", tuple(parts), message_id)


def stored(shard: StoredShard, seq: int) -> dict[str, Any]:
    shard.flush()
    context = shard.context("c")
    assert context is not None
    ((_, body, _),) = shard.rows(context.ordinal, [(seq, seq)])
    message: dict[str, Any] = json.loads(body)
    return message


def appended(shard: StoredShard, *messages: Message, **more: Any) -> Appended:
    result = shard.append(*messages, **more)[0]
    assert isinstance(result, Appended), result
    return result


def refused(result: CommandResult) -> tuple[str, object]:
    assert isinstance(result, ErrorResult)
    return result.code, result.details.get("seq")


def test_h1_an_open_message_keeps_its_seq_and_gets_its_last_form(shard: StoredShard) -> None:
    appended(shard, user())
    first = appended(shard, prepared(5))
    second = appended(shard, prepared(5, 6))
    last = appended(shard, prepared(5, 6, 7, open=False))
    assert [result.last_seq for result in (first, second, last)] == [2, 2, 2]
    assert [result.version for result in (first, second, last)] == [2, 3, 4]
    message = stored(shard, 2)
    assert (message["revision"], len(message["parts"])) == (2, 3)
    assert shard.window()["messages"][1] == message
    check_window(shard.window())


def test_a_call_that_waits_inside_the_newest_message_keeps_it_open(shard: StoredShard) -> None:
    appended(shard, user(), asked("approval-requested"))
    appended(shard, asked("output-available", 9))
    assert shard.seqs() == [1, 2]
    assert stored(shard, 2)["parts"][0]["state"] == "output-available"
    code = refused(shard.append(asked("output-available", 9, 9))[0])
    assert code == ("idempotency_conflict", 2)


def test_h1_a_message_behind_a_newer_one_is_sealed_after_a_timeout(shard: StoredShard) -> None:
    appended(shard, prepared(5))
    before = stored(shard, 1)
    appended(shard, user())
    shard.at_ms += OPEN_MS
    assert refused(shard.append(prepared(5, 6))[0]) == ("idempotency_conflict", 1)
    assert stored(shard, 1) == before


def test_a_message_without_an_id_is_never_open(shard: StoredShard) -> None:
    appended(shard, Message("assistant", (("ui", "a", "input-available", 5),)))
    context = shard.context("c")
    assert context is not None and not context.meta.opened


def test_h4_a_retry_of_any_form_changes_nothing(shard: StoredShard) -> None:
    forms = [prepared(*range(1, count)) for count in range(2, 6)]
    results = [appended(shard, form) for form in forms]
    shard.forget()
    assert [appended(shard, form) for form in forms] == results
    assert stored(shard, 1)["revision"] == 3
    appended(shard, user())
    assert [appended(shard, form) for form in forms] == results


def test_only_the_newest_former_contents_are_remembered(shard: StoredShard) -> None:
    forms = [prepared(*[1] * count) for count in range(1, 41)]
    results = [appended(shard, form) for form in forms]
    assert appended(shard, forms[-33]) == results[-33]
    assert appended(shard, forms[0]).version == results[-1].version + 1


def test_guards_hold_for_a_growing_message_too(shard: StoredShard) -> None:
    version = appended(shard, prepared(5)).version
    assert refused(shard.append(prepared(5, 6), if_version=version - 1)[0])[0] == "version_conflict"
    assert refused(shard.append(prepared(5, 6), if_seq=0)[0])[0] == "version_conflict"
    assert appended(shard, prepared(5, 6), if_version=version, if_seq=1).last_seq == 1


def test_a_key_covers_a_retry_of_a_growth(shard: StoredShard) -> None:
    appended(shard, prepared(5))
    key = KeyUse("k", b"k" * 16)
    result = appended(shard, prepared(5, 6), key=key)
    appended(shard, prepared(5, 6, 7))
    assert appended(shard, prepared(5, 6), key=key) == result
    assert stored(shard, 1)["revision"] == 2


class TestBatches:
    def test_the_grown_answer_and_the_next_question_go_together(self, shard: StoredShard) -> None:
        appended(shard, user(id="q"), asked("input-available"))
        batch = asked("output-available"), user(id="next")
        result = appended(shard, *batch, batch=True)
        assert (result.first_seq, result.last_seq, result.version) == (2, 3, 2)
        assert stored(shard, 2)["parts"][0]["state"] == "output-available"
        assert appended(shard, *batch, batch=True) == result
        assert shard.seqs() == [1, 2, 3]

    def test_an_unchanged_open_message_may_come_again_before_new_ones(
        self, shard: StoredShard
    ) -> None:
        appended(shard, user(id="q"), asked("input-available"))
        result = appended(shard, user(id="q"), asked("input-available"), user(id="next"))
        assert (result.first_seq, result.last_seq) == (1, 3)
        assert "revision" not in stored(shard, 2)
        assert [each["seq"] for each in shard.window()["messages"]] == [1, 2, None, 3]

    def test_a_batch_that_changes_a_sealed_message_appends_nothing(
        self, shard: StoredShard
    ) -> None:
        appended(shard, user(id="q"), prepared(5))
        result = shard.append(user(id="q", pinned=True), prepared(5, 6))[0]
        assert refused(result) == ("idempotency_conflict", 1)
        assert "revision" not in stored(shard, 2)


class TestWindow:
    def test_w4_a_growing_message_changes_only_the_end(self, shard: StoredShard) -> None:
        appended(shard, system(), user())
        before = shard.window()
        for count in range(1, 5):
            _, event = shard.append(prepared(*[5] * count))
            assert event is not None and not event.compacted
        after = shard.window()
        assert after["messages"][:2] == before["messages"]
        names = "prefix_hash", "stable_through_seq"
        assert [after[name] for name in names] == [before[name] for name in names]

    def test_w4_the_stable_prefix_ends_before_the_open_message(self, shard: StoredShard) -> None:
        appended(shard, user(300), user(300), prepared(200))
        assert shard.seqs() == [2, 3]
        before = shard.window()
        assert before["stable_through_seq"] == 2
        appended(shard, prepared(200, 1))
        assert shard.window()["prefix_hash"] == before["prefix_hash"]

    def test_w1_a_growing_message_evicts_others_but_stays(self, shard: StoredShard) -> None:
        appended(shard, user(300), assistant(200), user(100))
        for count in range(1, 6):
            appended(shard, prepared(*[150] * count))
            check_window(shard.window())
        assert shard.seqs() == [3, 4]

    def test_a_result_in_a_growing_message_keeps_its_place(self, shard: StoredShard) -> None:
        appended(shard, call("a", "b"), assistant())
        half = Message("tool", (("result", "a", 5),), "r", open=True)
        whole = Message("tool", (("result", "a", 5), ("result", "b", 5)), "r")
        appended(shard, half)
        appended(shard, whole)
        parts = [each["parts"][0]["type"] for each in shard.window()["messages"]]
        assert parts == ["tool_call", "tool_result", "tool_result", "text"]
        check_window(shard.window())

    def test_a_result_that_a_growing_message_loses_gets_its_marker_back(
        self, shard: StoredShard
    ) -> None:
        appended(shard, call("a"), assistant())
        appended(shard, Message("tool", (("result", "a", 5), ("text", 5)), "r", open=True))
        appended(shard, Message("tool", (("text", 5),), "r"))
        assert shard.seqs() == [1, None, 2, 3]

    def test_a_call_that_a_growing_message_loses_does_not_return(self, shard: StoredShard) -> None:
        appended(shard, user(), Message("assistant", (("call", "a", 5),), "m", open=True))
        appended(shard, Message("assistant", (("result", "a", 5), ("text", 5)), "m"))
        assert [len(each["parts"]) for each in shard.window()["messages"]] == [1, 1]

    def test_w3_an_open_message_stays_pinned(self, shard: StoredShard) -> None:
        appended(shard, prepared(5))
        shard.pin(1)
        appended(shard, prepared(5, 6))
        appended(shard, user(600), user(600))
        assert shard.seqs() == [1, 3]

    def test_w6_a_rewrite_keeps_the_open_message(self, shard: StoredShard) -> None:
        appended(shard, user(), assistant(), prepared(5))
        result = shard.rewrite(user(), covers=(1, 3))
        assert isinstance(result, ErrorResult) and result.details["nearest"] == [1, 2]
        shard.rewrite(user())
        assert shard.seqs() == [None, 3]
        appended(shard, prepared(5, 6))
        assert shard.window()["messages"][1]["revision"] == 1
        shard.rebuild()
        assert shard.seqs() == [1, 2, 3]
        assert shard.window()["messages"][2]["revision"] == 1

    def test_w6_a_summary_of_an_earlier_form_is_refused(self, shard: StoredShard) -> None:
        appended(shard, user())
        seen = appended(shard, prepared(5)).version
        appended(shard, prepared(5, 6))
        appended(shard, user())
        result = shard.rewrite(user(), covers=(1, 2), if_version=seen)
        assert refused(result)[0] == "version_conflict"

    def test_w3_a_first_message_may_turn_into_the_system_prompt(self, shard: StoredShard) -> None:
        appended(shard, Message("system", (("text", 5),), "s", open=True))
        appended(shard, Message("system", (("text", 5), ("text", 6)), "s"))
        appended(shard, user(600), user(600))
        assert shard.seqs() == [1, 3]


def test_the_archive_never_confirms_an_open_message(shard: StoredShard) -> None:
    appended(shard, user(), prepared(5))
    context = shard.context("c")
    assert context is not None
    mark = Archived("c", context.meta.incarnation, 2, 1, 2)
    shard.apply(NoteArchived(shard.at_ms, (mark,)))
    assert (context.meta.archive.seq, context.meta.archive.trimmed_seq) == (0, 0)
    appended(shard, prepared(5, open=False))
    shard.apply(NoteArchived(shard.at_ms, (mark,)))
    assert context.meta.archive.seq == 2


def test_a_deleted_context_seals_its_open_message(shard: StoredShard) -> None:
    appended(shard, prepared(5))
    shard.apply(Tombstone("c", shard.at_ms, RULES))
    assert refused(shard.append(prepared(5, 6))[0])[0] == "idempotency_conflict"
    shard.put()
    assert refused(shard.append(prepared(5, 6))[0]) == ("idempotency_conflict", 1)


def test_w5_a_replica_that_read_the_window_back_grows_it_alike() -> None:
    steady, restless = StoredShard(), StoredShard()
    for shard in (steady, restless):
        shard.put(token_budget=60)
        appended(shard, system(), user(), call("a"), assistant())
        for count in range(1, 12):
            if shard is restless:
                shard.restart()
            parts = ("result", "a", 3), *[("text", 4)] * count
            appended(shard, Message("tool", parts, "r", open=True))
    assert steady.dump() == restless.dump()
