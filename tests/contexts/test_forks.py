"""Generated lives of contexts and their forks: each version of each window can be read again, byte
for byte, whatever became of the source."""

from random import Random
from typing import Any

import pytest

from context_node.contexts.api.errors import VersionGone
from context_node.contexts.api.results import Appended, Done, ErrorResult, Put
from context_node.contexts.shard.commands import Archived, KeepMessages, NoteArchived, Purge
from context_node.contexts.shard.commands import StoredMessage as Stored
from support.contexts.random_commands import KEEPING_HISTORY, perform, random_step
from support.contexts.window_messages import RULES, Message, assistant, user
from support.disks.forked_shard import fork
from support.disks.restored_shard import copy_policies, parts, restore
from support.disks.stored_shard import StoredShard
from support.machine.effort import EFFORT, examples

LIVES = 10_000 if EFFORT == 1 else examples(1_000)
LIVES_PER_TEST = 50

FACTS = ("messages", "last_seq", "used_tokens", "segments", "prefix_hash", "stable_through_seq")


class Life:
    """A context, a fork of it, a fork of that, and so on. `served` has their windows by version."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.shard = StoredShard()
        self.served: dict[str, dict[int, dict[str, Any]]] = {"c": {}}
        perform(
            self.shard, random_step(self.rng.getrandbits(32), ("put",))._replace(context_id="c")
        )

    def go_on(self, name: str, steps: int) -> None:
        """Run random steps on a context."""
        rng, shard = self.rng, self.shard
        for _ in range(steps):
            step = random_step(rng.getrandbits(32), KEEPING_HISTORY)
            if step.name in ("purge", "policy", "put_ref"):
                continue
            perform(shard, step._replace(context_id=name))
            if rng.random() < 0.1:
                rng.choice((shard.flush, shard.forget, shard.restart))()
            self.note(name)

    def note(self, name: str) -> None:
        window = self.shard.window(name)
        self.served[name][window["version"]] = {fact: window[fact] for fact in FACTS}

    def fork(self, name: str, fork_name: str) -> None:
        """Fork a context at a random message, and sometimes purge it."""
        source = self.shard.context(name)
        assert source is not None
        last = source.meta.sealed_seq
        seq = self.rng.choice((last, self.rng.randint(0, last)))
        assert isinstance(fork(self.shard, name, fork_name, seq), Put)
        made = self.shard.context(fork_name)
        assert made is not None
        assert made.meta.last_seq == seq
        self.served[fork_name] = {
            version: window
            for version, window in self.served[name].items()
            if version < made.meta.version
        }
        self.note(fork_name)
        if self.rng.random() < 0.4:
            self.shard.apply(Purge(name, self.shard.at_ms, RULES))
            del self.served[name]

    def restore(self) -> None:
        """Restore everything into another shard, which has no earlier windows."""
        self.shard.flush()
        copy = StoredShard()
        copy.at_ms = self.shard.at_ms
        copy_policies(self.shard, copy)
        for name in list(self.shard.records):
            restore(copy, parts(self.shard, name, (7,)))
            self.served[name] = {}
        self.shard = copy
        for name in self.served:
            self.note(name)

    def check(self) -> None:
        for name, windows in self.served.items():
            for version, window in windows.items():
                try:
                    found = self.shard.past_window(version, name)
                except VersionGone:
                    context = self.shard.context(name)
                    assert context is not None
                    assert context.meta.grown_seq
                else:
                    assert {fact: found[fact] for fact in FACTS} == window, (name, version)
                    check_explanation(found)


def check_explanation(window: dict[str, Any]) -> None:
    """Each message has exactly one state, which agrees with the window."""
    reached = 0
    inside: set[int] = set()
    for first, last, cause in window["explanation"]:
        assert first == reached + 1
        reached = last
        if cause.state in ("here", "shortened", "cleared", "partial"):
            inside.update(range(first, last + 1))
    assert reached == window["last_seq"]
    assert inside == {message["seq"] for message in window["messages"] if message["seq"]}


@pytest.mark.slow
@pytest.mark.generated
@pytest.mark.parametrize("first", range(0, LIVES, LIVES_PER_TEST))
def test_w5_each_version_equals_the_window_that_was_served_also_on_forks_of_forks(
    first: int,
) -> None:
    for seed in range(first, first + LIVES_PER_TEST):
        life = Life(seed)
        life.go_on("c", life.rng.randrange(50))
        for name, fork_name in ("cd", "de", "ef"):
            life.fork(name, fork_name)
            if name in life.served:
                life.go_on(name, life.rng.randrange(8))
            life.go_on(fork_name, life.rng.randrange(15))
        try:
            life.check()
            life.restore()
            life.fork("f", "g")
            life.go_on("g", 10)
            life.check()
        except AssertionError as error:
            error.add_note(f"The seed is {seed}.")
            raise


def test_a_fork_has_the_window_of_its_message() -> None:
    shard = StoredShard()
    shard.put(token_budget=100)
    windows = [shard.window()["messages"]]
    for _ in range(12):
        shard.append(user(20))
        windows.append(shard.window()["messages"])
    for seq, messages in enumerate(windows):
        fork(shard, "c", f"fork{seq}", seq)
        assert shard.window(f"fork{seq}")["messages"] == messages


def test_a_fork_copies_no_message() -> None:
    shard = StoredShard()
    shard.put()
    for _ in range(50):
        shard.append(user())
    shard.flush()
    before = shard.messages.copy()
    fork(shard, "c", "d", 50)
    fork(shard, "d", "e", 30)
    shard.flush()
    assert shard.messages == before


def test_a_fork_within_a_batch_has_only_the_messages_before_it() -> None:
    shard = StoredShard()
    shard.put()
    shard.append(user(), user())
    shard.append(user(), user(), user())
    fork(shard, "c", "d", 3)
    assert shard.seqs("d") == [1, 2, 3]
    assert shard.past_window(1, "d")["last_seq"] == 2


@pytest.mark.parametrize("is_stored", [False, True])
def test_h4_a_fork_knows_the_ids_of_a_purged_source(is_stored: bool) -> None:
    """H4, W5: whenever a replica stores its changes, it has the same rows."""
    shard = StoredShard()
    shard.put()
    first, _ = shard.append(Message("user", (("text", 1),), "a"))
    if is_stored:
        shard.flush()
    fork(shard, "c", "d", 1)
    source = shard.context("c")
    assert source is not None
    shard.apply(Purge("c", shard.at_ms, RULES))
    shard.flush()
    shard.forget()
    assert list(shard.ids) == [(source.ordinal, "a")]
    again, _ = shard.append(Message("user", (("text", 1),), "a"), context_id="d")
    assert again == first
    assert shard.seqs("d") == [1]


def test_a_message_that_may_grow_cannot_end_a_fork() -> None:
    shard = StoredShard()
    shard.put()
    shard.append(user(), Message("assistant", (("text", 1),), "a", open=True))
    refused = fork(shard, "c", "d", 2)
    assert isinstance(refused, ErrorResult)
    assert refused.details["nearest"] == 1
    assert isinstance(fork(shard, "c", "d", 1), Put)
    grown, _ = shard.append(Message("assistant", (("text", 2),), "a"))
    assert isinstance(grown, Appended)
    assert shard.seqs("d") == [1]


def test_an_existing_context_is_never_replaced_by_a_fork() -> None:
    shard = StoredShard()
    shard.put()
    shard.put("d")
    refused = fork(shard, "c", "d", 0)
    assert isinstance(refused, ErrorResult)
    assert refused.code == "context_exists"


def test_a_trimmed_fork_makes_no_copy_of_a_shared_message_that_an_erasure_would_miss() -> None:
    shard = StoredShard()
    shard.put(token_budget=60)
    for _ in range(10):
        shard.append(user(12), assistant(12))
    assert isinstance(fork(shard, "c", "d", 20), Put)
    made = shard.context("d")
    assert made is not None
    mark = Archived("d", made.meta.incarnation, 20, 0, 18)
    assert shard.apply(NoteArchived(shard.at_ms, (mark,)))[0] == Done()
    shard.flush()

    shard.pin(1, context_id="d")

    assert 1 in shard.seqs("d") and not shard.machine.changes.messages


def test_h6_messages_that_forks_share_are_never_trimmed() -> None:
    shard = StoredShard()
    shard.put(token_budget=60)
    for _ in range(10):
        shard.append(user(12), assistant(12))
    shard.flush()
    context = shard.context("c")
    assert context is not None
    rows = [Stored(*row) for row in shard.history_rows(context, 1, 20)]

    def trim(seq: int) -> None:
        assert context is not None
        mark = Archived("c", context.meta.incarnation, 20, 0, seq)
        assert shard.apply(NoteArchived(shard.at_ms, (mark,)))[0] == Done()
        shard.flush()

    trim(6)
    assert len(shard.history_rows(context, 1, 20)) == 14
    refused = fork(shard, "c", "d", 20)
    assert isinstance(refused, ErrorResult)
    assert refused.code == "stale"
    for first in (0, 3, 3):
        messages = tuple(rows[first : first + 3])
        keep = KeepMessages("c", shard.at_ms, RULES, context.meta.incarnation, messages)
        assert shard.apply(keep)[0] == Done()
    assert isinstance(fork(shard, "c", "d", 16), Put)
    trim(18)
    made = shard.context("d")
    assert made is not None
    assert [Stored(*row) for row in shard.history_rows(made, 1, 16)] == rows[:16]
    shard.apply(Purge("c", shard.at_ms, RULES))
    shard.flush()
    assert [Stored(*row) for row in shard.history_rows(made, 1, 16)] == rows[:16]
