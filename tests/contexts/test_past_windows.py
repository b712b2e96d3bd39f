"""A window can be read again as it was at each version (`at_version`)."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from context_node.state.api.errors import VersionGone
from context_node.state.shard.hiding import Hiding
from context_windows.compaction.explanations import Cause, Explanation, Why
from context_windows.window.synthetic_items import summary_item
from support.contexts.random_commands import KEEPING_HISTORY, Step, logs, perform
from support.contexts.window_messages import Message, assistant, call, result, user
from support.disks.restored_shard import restored_copy
from support.disks.stored_shard import StoredShard
from support.disks.switched_shard import hide
from support.machine.effort import examples

MEMBERS = (
    "messages",
    "version",
    "last_seq",
    "head_seq",
    "used_tokens",
    "segments",
    "prefix_hash",
    "stable_through_seq",
    "rewritten_version",
    "forced",
)
"""What has a version. Budget and ratios are those of today."""


def compared(window: dict[str, Any]) -> dict[str, Any]:
    return {name: window.get(name) for name in MEMBERS}


def live(window: dict[str, Any]) -> set[int]:
    return {message["seq"] for message in window["messages"] if message["seq"]}


def results(window: dict[str, Any]) -> list[int]:
    return [each["seq"] for each in window["messages"] if "tool_result" in str(each["parts"])]


def check_explanation(
    window: dict[str, Any],
    windows: dict[int, dict[str, Any]],
    has_switched: bool,
    has_hidden: bool = False,
) -> None:
    """Check the states of the messages in `window` against the windows that were served, by
    version. If the context `has_switched`, some of them are of other branches."""
    reached = 0
    inside: set[int] = set()
    for first, last, cause in window["explanation"]:
        assert first == reached + 1 and last >= first
        reached = last
        seqs = set(range(first, last + 1))
        if cause.state in ("here", "shortened", "cleared", "partial"):
            inside |= seqs
        elif cause.state in ("evicted", "skipped", "replaced"):
            since = [
                each for at, each in windows.items() if cause.version <= at <= window["version"]
            ]
            if has_switched:
                since = [each for each in since if each["version"] == cause.version]
            assert not any(seqs & live(each) for each in since)
        elif cause.state == "blank":
            # A message with an id may have been open, and had another form.
            before = [each for at, each in windows.items() if at <= window["version"]]
            if has_switched and has_hidden:
                continue  # No record of a switch names what was hidden only at that time.
            if has_switched or has_hidden:  # A result's call may be hidden, or behind the head.
                seqs -= {seq for each in before for seq in results(each)}
            seqs -= {one["seq"] for each in before for one in each["messages"] if "id" in one}
            assert not any(seqs & live(each) - {each["last_seq"]} for each in before)
    assert reached == window["last_seq"]
    assert inside == live(window)


def test_a_window_is_read_as_it_was_before_messages_left_it() -> None:
    shard = StoredShard()
    shard.put(token_budget=100)
    seen = []
    for _ in range(12):
        shard.append(user(20), assistant(20))
        seen.append(compared(shard.window()))
    assert len(seen[-1]["messages"]) < 24
    assert [compared(shard.past_window(version)) for version in range(1, 13)] == seen


def test_a_late_result_is_missing_in_earlier_versions() -> None:
    shard = StoredShard()
    shard.put()
    for message in (user(10), call("a"), user(10), result("a")):
        shard.append(message)
    assert [len(shard.past_window(version)["messages"]) for version in (2, 3, 4)] == [2, 4, 4]
    assert shard.past_window(3)["messages"][2]["metadata"] == {"marker": True}
    assert shard.past_window(4)["messages"][2]["seq"] == 4


def states(shard: StoredShard) -> list[str]:
    """The state of each message in the newest window."""
    explanation = shard.past_window(shard.window()["version"])["explanation"]
    return [cause.state for first, last, cause in explanation for _ in range(first, last + 1)]


@pytest.mark.parametrize("is_restored", [False, True])
def test_messages_without_room_are_evicted_when_a_hidden_one_is_shown_again(
    is_restored: bool,
) -> None:
    shard = StoredShard()
    shard.put(token_budget=100)
    shard.append(user(20), assistant(20))
    hide(shard, hiding := Hiding().with_hidden([(1, 1)], version=2))
    if is_restored:
        shard = restored_copy(shard, sizes=(7,))
    for _ in range(6):
        shard.append(user(20), assistant(20))

    hide(shard, hiding.with_shown([(1, 1)], shard.window()["version"] + 1))

    assert states(shard) == ["evicted"] * 12 + ["here"] * 2


def test_messages_without_room_are_evicted_when_their_summary_is_lost() -> None:
    shard = StoredShard()
    shard.put(token_budget=100)
    shard.append(user(20), assistant(20), user(20))
    shard.rewrite(user(1), covers=(1, 2))
    shard.append(assistant(20), user(20))
    shard.rewrite(user(1), covers=(1, 5))
    shard.append(assistant(20), user(20), assistant(20))

    hide(shard, Hiding().with_hidden([(5, 5)], shard.window()["version"] + 1))

    assert states(shard) == ["evicted"] * 4 + ["hidden", "evicted", "here", "here"]


def test_a_result_that_leaves_with_its_hidden_call_is_not_called_blank() -> None:
    shard = StoredShard()
    shard.put()
    shard.append(user(10), call("a"), result("a"), user(10))

    hide(shard, Hiding().with_hidden([(2, 2)], version=2))

    assert states(shard) == ["here", "hidden", "replaced", "here"]


def test_a_past_window_explains_the_messages_that_were_hidden_only_then() -> None:
    shard = StoredShard()
    shard.put(token_budget=100)
    for _ in range(3):
        shard.append(user(20), assistant(20))
    shard.put(token_budget=1_000)  # So the next window is made from all messages.
    version = shard.window()["version"] + 1
    hide(shard, hiding := Hiding().with_hidden([(1, 1)], version))

    hide(shard, hiding.with_shown([(1, 1)], version + 1))

    explanation = shard.past_window(version)["explanation"]
    assert explanation[0] == (1, 1, Cause("replaced", version, "hide"))


def test_an_explanation_does_not_depend_on_the_length_of_a_history() -> None:
    """A rewrite may put many messages in place of a range, and each of them covers all of it."""
    length = 10**12
    summaries = [
        summary_item((2, length - 1), b'"role":"user"', "user", 5, (), (7, position))
        for position in range(1000)
    ]
    explanation = Explanation(summaries, length)
    for version in range(6, 3, -1):
        explanation.read(version, Why("trigger", evicted=((1, length - 9),)))
    assert explanation.end() == [
        (1, 1, Cause("evicted", 6, "trigger")),
        (2, length - 1, Cause("summarized", 7, "compact")),
        (length, length, Cause("blank")),
    ]


def test_a_version_with_an_earlier_form_of_a_message_is_gone() -> None:
    shard = StoredShard()
    shard.put()
    for count in range(1, 4):
        shard.append(Message("assistant", (("text", 1),) * count, "m", open=True))
    shard.append(user(10))
    for version in (1, 2):
        with pytest.raises(VersionGone):
            shard.past_window(version)
    assert [len(shard.past_window(version)["messages"]) for version in (0, 3, 4)] == [0, 1, 2]


def test_a_compaction_during_a_turn_does_not_make_each_later_save_store_a_snapshot() -> None:
    shard = StoredShard()
    shard.put(token_budget=400)
    while not shard.window().get("rewritten_version", 0) > 1:
        shard.append(user(20), Message("assistant", (("text", 20),), f"{shard.seqs()}", open=True))
    context = shard.context("c")
    assert context is not None
    compacted, step_id = context.meta.version, context.meta.opened[-1].id

    for number in range(5):  # As the TypeScript client saves tool steps.
        draft = Message("assistant", (("mark", 0),), f"step-{number}", open=True)
        shard.append(Message("assistant", (("text", 3),), step_id), draft)
        assert compared(shard.past_window(context.meta.version)) == compared(shard.window())
        shard.append(Message("assistant", (("text", 2),), step_id := f"step-{number}", open=True))
        assert compared(shard.past_window(context.meta.version)) == compared(shard.window())

    shard.flush()
    snapshots = [version for _, version in shard.rewrites if version >= compacted]
    assert snapshots == [compacted, compacted + 1]


def test_an_open_message_of_a_result_without_a_call_enters_with_its_next_revision() -> None:
    shard = StoredShard()
    shard.put()
    shard.append(Message("user", (("result", "a", 0),), "m", open=True))
    shard.append(assistant(10))
    shard.append(Message("user", (("text", 5),), "m", open=True))
    assert live(shard.window()) == {1, 2}
    assert compared(shard.past_window(3)) == compared(shard.window())


@pytest.mark.slow
@pytest.mark.generated
@settings(max_examples=examples(100))
@given(
    before=logs(60, KEEPING_HISTORY),
    after=logs(20, KEEPING_HISTORY),
    restarts=st.sets(st.integers(0, 80)),
)
def test_w5_each_version_equals_the_window_that_was_served(
    before: list[Step], after: list[Step], restarts: set[int]
) -> None:
    shard = StoredShard()
    seen: dict[str, dict[int, dict[str, Any]]] = {"c": {}, "d": {}}
    incarnations: dict[str, int] = {}

    def run(steps: list[Step]) -> None:
        for position, step in enumerate(steps):
            perform(shard, step)
            if position in restarts:
                shard.restart()
            for name, windows in seen.items():
                context = shard.context(name)
                if context is None:
                    windows.clear()
                    continue
                if incarnations.get(name) != context.meta.incarnation:
                    windows.clear()
                    incarnations[name] = context.meta.incarnation
                if not shard.machine.follows_newer_policy(context):
                    windows[context.meta.version] = compared(shard.window(name))

    def check() -> None:
        for name, windows in seen.items():
            for version, window in windows.items():
                context = shard.context(name)
                assert context is not None
                try:
                    found = shard.past_window(version, name)
                except VersionGone:
                    assert context.meta.history.grown_seq
                else:
                    assert compared(found) == window
                    has_switched = context.meta.tree.switched_version > 0
                    check_explanation(
                        found, windows, has_switched, context.meta.history.hiding is not None
                    )

    run(before)
    check()

    shard = restored_copy(shard, sizes=(7,))
    incarnations.clear()
    run(after)
    check()
