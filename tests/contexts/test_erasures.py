"""An erased message leaves all rows of its shard, and every window stays valid (H8)."""

import json
import re
from contextlib import suppress
from dataclasses import replace
from itertools import count
from random import Random
from typing import Any

import pytest

from context_node.state.api.errors import VersionGone
from context_node.state.apply.checks import window_basis
from context_node.state.apply.pins import find_unit
from context_node.state.shard.commands import (
    BeginRun,
    KeyUse,
    PinMessage,
    RebuildWindow,
)
from context_node.state.shard.context import Context
from context_node.state.shard.erasures import ERASED_DIGEST
from support.contexts.random_commands import KEEPING_HISTORY, perform, random_step
from support.contexts.window_messages import (
    RULES,
    Message,
    assistant,
    call,
    reasoning,
    result,
    system,
    user,
)
from support.contexts.window_rules import check_window
from support.disks.stored_shard import StoredShard, error, fill, two_turns
from support.disks.switched_shard import switch
from support.machine.effort import examples

SECRET = "<secret>"


def context(shard: StoredShard, name: str = "c") -> Context:
    found = shard.context(name)
    assert found is not None
    return found


def has_secret(shard: StoredShard, secret: str = SECRET) -> bool:
    return secret in repr(shard.dump())


def shown(shard: StoredShard, name: str = "c") -> list[Any]:
    """Of each item: its seq, the range of a summary, or "marker"."""
    window = shard.window(name)
    check_window(window)
    return [each["seq"] or each.get("covers", "marker") for each in window["messages"]]


def talk(turns: int, secret_seq: int, **config: Any) -> StoredShard:
    messages = [
        (user if seq % 2 else assistant)(note=SECRET if seq == secret_seq else "")
        for seq in range(1, 2 * turns + 1)
    ]
    return fill(StoredShard(), *messages, **{"token_budget": 1_000, "strategy": "manual"} | config)


def test_w2_the_results_of_an_erased_call_leave_the_window() -> None:
    shard = two_turns()
    shard.erase(3)
    assert shown(shard) == [1, 2, 5, 6, 7, 8, 9, 10]


def test_w2_a_call_does_not_wait_again_for_its_erased_result() -> None:
    shard = fill(StoredShard(), user(), call("a"), result("a"))
    shard.erase(3)
    assert shown(shard) == [1, 2, "marker"]
    assert not context(shard).window.waiting


def test_w2_an_earlier_call_with_the_same_id_keeps_its_own_result() -> None:
    shard = fill(StoredShard(), user(), call("a"), result("a"), call("a"), result("a"))
    shard.erase(4)
    assert shown(shard) == [1, 2, 3]


def test_the_reasoning_that_led_to_an_erased_answer_leaves_the_window() -> None:
    shard = fill(StoredShard(), user(), reasoning(), assistant(), assistant())
    shard.erase(3)
    assert shown(shard) == [1, 4]


def test_pins_and_system_prompts_do_not_keep_an_erased_message() -> None:
    shard = fill(StoredShard(), system(), user(pinned=True), assistant(), user())
    for seq in (1, 2):
        shard.erase(seq)
    assert shown(shard) == [3, 4]
    error(shard.pin(2))


def test_an_earlier_question_returns_for_the_only_one() -> None:
    shard = fill(StoredShard(), user(), assistant(), user(95), token_budget=100)
    assert shown(shard) == [3]
    shard.erase(3)
    assert shown(shard) == [1, 2]


def test_an_erased_open_message_is_sealed_and_its_next_save_stores_nothing() -> None:
    shard = fill(StoredShard(), user(), assistant(id="m", open=True, note=SECRET))
    shard.erase(2)
    shard.append(assistant(20, id="m", open=True, note=SECRET))
    assert shown(shard) == [1] and not context(shard).meta.open_seq and not has_secret(shard)


def test_an_earlier_summary_and_the_newer_messages_return_for_a_summary() -> None:
    shard = talk(5, secret_seq=5)
    shard.rewrite(user(), covers=(1, 4))
    shard.rewrite(user(note=SECRET), covers=(1, 6), key=KeyUse("k", b"digest"))
    shard.rewrite(user(note=SECRET), covers=(1, 8))

    shard.erase(5)

    assert shown(shard) == [[1, 4], 6, 7, 8, 9, 10] and not has_secret(shard)
    assert [row.digest for row in shard.keys.values()] == [ERASED_DIGEST]


def test_only_as_many_messages_return_as_the_budget_takes() -> None:
    shard = talk(5, secret_seq=1)
    shard.rewrite(user(note=SECRET), covers=(1, 8))
    shard.put(token_budget=65)

    shard.erase(1)

    assert shown(shard) == [5, 6, 7, 8, 9, 10]
    assert shard.window()["needs_compaction"]


def test_the_system_prompt_returns_for_one_that_replaced_it() -> None:
    shard = fill(StoredShard(), system(), user(note=SECRET), assistant(), user())
    shard.rewrite(system(note=SECRET), user(), through_seq=3, replace_system=True)
    shard.erase(2)
    assert shown(shard) == [1, 3, 4]


def test_summaries_of_other_messages_and_other_branches_stay() -> None:
    shard = talk(2, secret_seq=3)
    switch(shard, 2)
    shard.append(user(), assistant(), user())
    shard.rewrite(user(), covers=(1, 6))
    shard.erase(3)
    assert shown(shard) == [[1, 6], 7]


def test_messages_return_for_the_erased_summary_of_a_branch_when_it_becomes_active() -> None:
    shard = talk(3, secret_seq=3)
    shard.rewrite(user(note=SECRET), covers=(1, 4))
    switch(shard, 0)
    shard.erase(3)
    switch(shard, 6)
    assert shown(shard) == [1, 2, 4, 5, 6]


def test_a_providers_summary_goes_and_the_messages_before_it_count_again() -> None:
    shard = talk(2, secret_seq=1)
    shard.append(Message("assistant", (("compaction", SECRET, 5), ("text", 6))))
    assert shard.window()["used_tokens"] == 15

    shard.erase(1)

    assert shown(shard) == [2, 3, 4, 5] and not has_secret(shard)
    assert shard.window()["used_tokens"] == 40


def test_what_the_leader_read_before_an_erasure_does_not_bring_the_text_back() -> None:
    shard = talk(4, secret_seq=1, token_budget=50)
    shard.flush()
    rows, version = shard.branch_rows(context(shard)), context(shard).meta.version
    basis = window_basis(context(shard))
    shard.apply(BeginRun("c", shard.at_ms, RULES, (1, 6), shard.at_ms + 1_000, 5))

    shard.erase(1)

    assert (run := context(shard).meta.window.run) is not None and not run.until_ms
    late = shard.rewrite(user(note=SECRET), covers=(1, 6), if_version=version)
    error(late, "version_conflict")
    for command in (
        PinMessage("c", shard.at_ms, RULES, 1, True, tuple(find_unit(rows, 1)), basis),
        RebuildWindow("c", shard.at_ms, RULES, tuple(rows), 8, basis=basis),
    ):
        error(shard.apply(command)[0], "stale")


class Life:
    """Random commands on a context. Each message has a marker of its own, and a summary has the
    markers of all that it stands for."""

    STEPS = tuple(set(KEEPING_HISTORY) - {"purge", "policy", "put_ref", "range", "whole"})

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.shard = StoredShard()
        self.erased: list[str] = []
        self._numbers = count()
        perform(self.shard, random_step(seed, ("put",))._replace(context_id="c"))

    def step(self) -> None:
        rng, shard = self.rng, self.shard
        name, kind = "c", rng.random()
        meta = context(shard, name).meta
        seq = rng.randint(max(1, meta.last_seq - 12), max(1, meta.last_seq))
        if kind < 0.1 and meta.last_seq:
            self.erase(name, seq)
        elif kind < 0.22:
            first = rng.choice((1, 2, rng.randint(1, seq)))
            covered = user(note=self._markers(name, first, seq))
            shard.rewrite(covered, context_id=name, covers=(first, seq))
        elif kind < 0.25:
            summary = "compaction", self._markers(name, 1, meta.last_seq), 5
            shard.append(Message("assistant", (summary, ("text", 3))), context_id=name)
        else:
            step = random_step(rng.getrandbits(32), sorted(self.STEPS))._replace(context_id=name)
            if messages := step.arguments.get("messages"):
                messages[:] = [replace(one, note=f"<{next(self._numbers)}>") for one in messages]
            perform(shard, step)
        if rng.random() < 0.1:
            rng.choice((shard.flush, shard.forget, shard.restart))()

    def erase(self, name: str, seq: int) -> None:
        self.shard.flush()
        ((_, body, _),) = self.shard.history_rows(context(self.shard, name), seq, seq)
        self.erased += filter(None, [json.loads(body)["metadata"].get("note")])
        self.shard.erase(seq, name)
        check_window(self.shard.window(name))

    def check(self) -> None:
        rows = repr(self.shard.dump())
        assert [marker for marker in self.erased if marker in rows] == []
        for version in range(context(self.shard).meta.version + 1)[::3]:
            with suppress(VersionGone):
                check_window(self.shard.past_window(version))

    def _markers(self, name: str, first: int, last: int) -> str:
        items = context(self.shard, name).window.items
        bodies = [item.body for item in items if first <= item.seq and item.to_seq <= last]
        return "of " + "".join(re.findall(r"<\d+>", repr(bodies)))


@pytest.mark.slow
@pytest.mark.generated
def test_h8_no_row_has_an_erased_marker_after_random_lives() -> None:
    erased = 0
    for seed in range(examples(150)):
        life = Life(seed)
        try:
            for _ in range(70):
                life.step()
            life.check()
        except Exception as failure:
            failure.add_note(f"The seed is {seed}.")
            raise
        erased += len(life.erased)
    assert erased > examples(150)
