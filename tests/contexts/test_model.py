"""Compares the state machine with a slow model of the same rules, and checks W1 to W4 and W6 after
every step."""

import json
from collections.abc import Sequence
from fractions import Fraction
from random import Random
from typing import Any

import msgspec
import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from context_node.state.api.results import (
    Appended,
    CommandResult,
    Done,
    ErrorResult,
    Put,
    Rewritten,
)
from context_node.state.shard.branches import seqs_in
from context_node.state.shard.commands import (
    Defaults,
    KeyUse,
    PatchMetadataCommand,
    Purge,
    Tombstone,
)
from context_node.state.window.limits import Limits
from context_windows.compaction.kept_conversation import KeptConversation
from context_windows.messages.parts import PartInfo
from context_windows.window.items import Item, MessageItem
from context_windows.window.synthetic_items import MarkerItem, SummaryItem
from support.contexts import window_rules
from support.contexts.random_commands import random_messages
from support.contexts.reference import Entry, Model, Refused, read
from support.contexts.window_messages import RULES, Message, prepare_one
from support.disks.stored_shard import StoredShard
from support.disks.switched_shard import new_head, switch
from support.machine.effort import examples

pytestmark = pytest.mark.generated

KINDS = {MessageItem: "live", SummaryItem: "summary", MarkerItem: "marker"}
seeds = st.integers(0, 2**32 - 1)


@pytest.fixture(autouse=True)
def _no_refills(monkeypatch: pytest.MonkeyPatch) -> None:
    """The model describes the state machine. A refill is the leader's work (`test_refills.py`)."""
    monkeypatch.setattr(Limits, "match", lambda *_: True)


@pytest.fixture(autouse=True)
def _no_spared_exchange(monkeypatch: pytest.MonkeyPatch) -> None:
    """The model has `last_n` as the original defines it. That the last exchange stays if it fits
    (W15) is checked in `tests/library/test_true_notes.py`."""
    monkeypatch.setattr(KeptConversation, "last_exchange", lambda _: [])


def _plain(rng: Random, *sizes: int) -> list[Message]:
    return [
        Message(rng.choice(("user", "assistant", "system")), (("text", rng.randint(0, 9)),))
        for _ in range(rng.choice(sizes))
    ]


def _seen(item: Item) -> tuple[Any, ...]:
    active: Sequence[tuple[int, PartInfo]] = list(item.active_parts())
    return (
        KINDS[type(item)],
        item.seq,
        item.to_seq,
        item.role,
        [position for position, _ in active],
        item.tokens,
        type(item) is MessageItem and item.pinned,
    )


def _expected(entry: Entry) -> tuple[Any, ...]:
    return (
        entry.kind,
        entry.seq,
        entry.to_seq,
        entry.role,
        list(entry.parts),
        entry.tokens,
        entry.pinned,
    )


def _content(message: Message) -> object:
    """The client's part of a message, without the server's token counts."""
    return message.role, [part[:-1] for part in message.parts], message.pinned, message.token_count


class ModelComparison(RuleBasedStateMachine):
    """Appends, branches, configuration, pins and ranges on one context, in the state machine and
    the model."""

    def __init__(self) -> None:
        super().__init__()
        self.shard = StoredShard(Defaults())
        self._begin()

    def _begin(self) -> None:
        """Reset the expected state to that of a new context."""
        self.model = Model()
        self.bodies: list[bytes] = []
        self.history: dict[int, tuple[bytes, bytes]] = {}
        self.results: dict[tuple[str, str], tuple[object, CommandResult]] = {}
        self.metadata: dict[str, int] = {}
        self.revision = 1
        self.is_active = True
        self.forms = 0

    @initialize()
    def create(self) -> None:
        """The model describes `last_n`, but not `auto`, whose rules `manual` has too."""
        assert self.shard.put(strategy="last_n", config=b"{}") == Put(True, 0, 1)

    @rule(seed=seeds)
    def append(self, seed: int) -> None:
        self._append(random_messages(Random(seed), 1, 1, 1, 2, 3))

    @rule(seed=seeds)
    def append_more(self, seed: int) -> None:
        for offset in range(4):
            self._append(random_messages(Random(seed + offset), 1, 1, 2))

    @rule(seed=st.integers(0, 9), name=st.sampled_from(["k1", "k2", "m1", "m2"]))
    def append_again(self, seed: int, name: str) -> None:
        """H4: use a known key or message id again, with the same or different content."""
        way = "key" if name.startswith("k") else "id"
        messages = random_messages(Random(seed), 1)
        use = None
        if way == "id":
            messages = [
                Message(each.role, each.parts, name, each.pinned, each.token_count)
                for each in messages
            ]
        else:
            use = KeyUse(name, b"%016d" % seed)
        if way == "id" and prepare_one(messages[0]).stays_open():
            return
        known = self.results.get((way, name))
        if known is None:
            result = self._append(messages, key=use)
            if isinstance(result, Appended):
                self.results[way, name] = (_content(messages[0]) if way == "id" else seed, result)
            return
        result, event = self.shard.append(*messages, key=use)
        assert event is None
        same_content = _content(messages[0]) == known[0] if way == "id" else known[0] == seed
        if same_content:
            first = known[1]
            assert isinstance(first, Appended)
            assert result == (
                msgspec.structs.replace(first, forced=False) if way == "id" else first
            )
        else:
            assert isinstance(result, ErrorResult) and result.code == "idempotency_conflict"

    @rule(seed=seeds, forms=st.integers(1, 4), again=st.booleans())
    def grow(self, seed: int, forms: int, again: bool) -> None:
        """H1: the newest message grows while it is open. With `again`, go on with the last one if
        it is still open."""
        rng = Random(seed)
        if not (again and self.model.has_open):
            seq = self.model.last_seq + 1
            if not isinstance(self._append([self._form(rng, seq)]), Appended):
                return
            self.model.open_seq = seq
        seq = self.model.open_seq
        for _ in range(forms):
            message = self._form(rng, seq)
            context, before = self.shard.context("c"), self.model.window[:]
            assert context is not None
            stable = before[: context.window.stable_count] * (context.window.stable_seq < seq)
            result, event = self.shard.append(message)
            self.model.grow(message)
            # A marker that an earlier rewrite has left may go with the old form.
            self.model.changed |= self.model.kept < len(stable)
            self.revision += 1
            assert event is not None and event.compacted == self.model.changed
            assert result == Appended(seq, seq, self.model.version, message.tokens, event.forced)
            del self.bodies[self.model.kept :]
            self._check_growth()

    def _form(self, rng: Random, seq: int) -> Message:
        """A new form of the open message `seq`."""
        self.forms += 1
        parts = [
            ("ui", f"form {self.forms}", "output-available", rng.randint(1, 9)),
            rng.choice((("ui", f"of {seq}", "input-available", 9), ("reasoning", 5), ("blank", 1))),
            ("text", rng.randint(1, 60)),
        ]
        kept = tuple(parts[: rng.randint(1, 3)])
        return Message("assistant", kept, f"open {seq}", rng.random() < 0.1, open=True)

    @rule(
        seed=seeds,
        off_version=st.sampled_from([None, 0, 0, 1]),
        off_seq=st.sampled_from([None, 0, 0, 1]),
    )
    def append_guarded(self, seed: int, off_version: int | None, off_seq: int | None) -> None:
        guards = {
            "if_version": None if off_version is None else self.model.version + off_version,
            "if_seq": None if off_seq is None else self.model.last_seq + off_seq,
        }
        messages = random_messages(Random(seed), 1)
        if 1 in (off_version, off_seq) and self.is_active:
            result, event = self.shard.append(*messages, **guards)
            assert (
                isinstance(result, ErrorResult)
                and result.code == "version_conflict"
                and event is None
            )
        else:
            self._append(messages, **guards)

    def _append(self, messages: list[Message], **more: Any) -> CommandResult:
        result, event = self.shard.append(*messages, batch=len(messages) > 1, **more)
        if not self.is_active:
            assert isinstance(result, ErrorResult) and result.code == "context_tombstoned"
            return result
        first = self.model.last_seq + 1
        self.model.append(messages)
        self.revision += 1
        estimate = sum(message.tokens for message in messages)
        assert event is not None and event.compacted == self.model.changed
        assert result == Appended(
            first, self.model.last_seq, self.model.version, estimate, event.forced
        )
        self._check_growth()
        return result

    @rule(seed=seeds, is_edit=st.booleans())
    def branch(self, seed: int, is_edit: bool) -> None:
        """Return to an earlier head: with a switch, or with an append behind it."""
        model, rng = self.model, Random(seed)
        heads = [at for at in model.branches if at != model.head and model.keeps_its_window(at)]
        if not heads or not self.is_active:
            return
        head = rng.choice(heads)
        model.switch(head)
        if is_edit:
            messages = random_messages(rng, 1, 2)
            result, _ = self.shard.append(*messages, parent=new_head(self.shard, "c", head))
            model.append(messages)
            model.changed = True
            assert isinstance(result, Appended) and result.version == model.version
        else:
            assert switch(self.shard, head) == Rewritten(model.version)
        self.revision += 1
        self._check_growth()

    @rule(value=st.sampled_from([{"a": 1}, {"a": None, "b": 2}, {"b": None}]))
    def patch(self, value: dict[str, int | None]) -> None:
        result, _ = self.shard.apply(
            PatchMetadataCommand("c", self.shard.at_ms, RULES, json.dumps(value).encode())
        )
        if not self.is_active:
            assert isinstance(result, ErrorResult) and result.code == "context_tombstoned"
            return
        merged: dict[str, int | None] = {**self.metadata, **value}
        kept = {name: number for name, number in merged.items() if number is not None}
        self.revision += kept != self.metadata
        self.metadata = kept
        assert result == Put(False, self.model.version, self.revision)

    @precondition(lambda self: self.model.version > 3)
    @rule()
    def tombstone(self) -> None:
        result, event = self.shard.apply(Tombstone("c", self.shard.at_ms, RULES))
        assert result == Done() and (event is not None) == self.is_active
        self.revision += self.is_active
        self.is_active = False
        self.model.open_seq = 0

    @rule()
    def revive(self) -> None:
        self.revision += not self.is_active
        self.is_active = True
        assert self.shard.put() == Put(False, self.model.version, self.revision)

    @precondition(lambda self: self.model.version > 20)
    @rule()
    def purge(self) -> None:
        """The id is free again, and nothing of the old context remains."""
        assert self.shard.apply(Purge("c", self.shard.at_ms, RULES))[0] == Done()
        self._begin()
        self.create()

    @rule(
        budget=st.sampled_from([20, 60, 90, 120, 200, 400]),
        ratios=st.sampled_from(
            [(None, None), ("0.7", None), ("0.9", "0.3"), ("1.0", "0.6"), ("0.4", "0.1")]
        ),
        policy=st.sampled_from(["all", "all", "limit 3", "limit 7"]),
    )
    def configure(self, budget: int, ratios: tuple[str | None, str | None], policy: str) -> None:
        trigger, target = ratios
        limit = int(policy.split()[1]) if policy.startswith("limit") else None
        config = b"{}" if limit is None else b'{"limit":%d}' % limit
        before = (self.model.settings(), self.is_active)
        self.model.configure(
            budget,
            None if trigger is None else Fraction(trigger),
            None if target is None else Fraction(target),
            limit,
            False,
        )
        after = (self.model.settings(), True)
        result = self.shard.put(
            strategy="last_n",
            config=config,
            token_budget=budget,
            trigger_ratio=None if trigger is None else float(trigger),
            target_ratio=None if target is None else float(target),
        )
        self.revision += before != after
        self.is_active = True
        assert result == Put(False, self.model.version, self.revision)
        self._check_growth()

    @rule(back=st.integers(0, 12), pinned=st.booleans())
    def pin(self, back: int, pinned: bool) -> None:
        live = [entry.seq for entry in self.model.window if entry.kind == "live"]
        if live and self.is_active:
            seq = live[-1 - back % len(live)]
            self.model.pin(seq, pinned)
            self.revision += self.model.changed
            assert self.shard.pin(seq, pinned) == Rewritten(self.model.version)
            self._check_growth()

    @rule(
        seed=seeds,
        back=st.integers(-1, 12),
        size=st.sampled_from([-1, 0, 1, 2, 4, 8]),
        lag=st.sampled_from([None, None, 0, 1, 3]),
    )
    def replace(self, seed: int, back: int, size: int, lag: int | None) -> None:
        first = self.model.head - back
        messages = _plain(Random(seed), 0, 1, 2)
        if_version = None if lag is None else max(0, self.model.version - lag)
        result = self.shard.rewrite(*messages, covers=(first, first + size), if_version=if_version)
        try:
            self._check_active()
            self.model.replace(first, first + size, messages, if_version)
        except Refused as error:
            self._check_error(result, str(error), first, first + size)
        else:
            self.revision += 1
            assert result == Rewritten(self.model.version)
        self._check_growth()

    @rule(
        seed=seeds,
        back=st.sampled_from([None, None, -1, 0, 1, 3, 6]),
        lag=st.sampled_from([None, None, 0, 1]),
        system=st.booleans(),
    )
    def replace_all(self, seed: int, back: int | None, lag: int | None, system: bool) -> None:
        through = None if back is None else self.model.head - back
        messages = _plain(Random(seed), 0, 1, 2, 3)
        if_version = None if lag is None else max(0, self.model.version - lag)
        result = self.shard.rewrite(
            *messages, through_seq=through, if_version=if_version, replace_system=system
        )
        try:
            self._check_active()
            self.model.replace_all(through, messages, if_version, system)
        except Refused as error:
            assert isinstance(result, ErrorResult) and result.code == str(error), result
        else:
            self.revision += 1
            assert result == Rewritten(self.model.version)
        self._check_growth()

    def _check_active(self) -> None:
        self.model.changed = False
        if not self.is_active:
            raise Refused("context_tombstoned")

    def _check_error(self, result: CommandResult, code: str, first: int, last: int) -> None:
        assert isinstance(result, ErrorResult) and result.code == code, result
        if "nearest" not in result.details:
            return
        nearest = result.details["nearest"]
        if nearest is not None:
            assert self.model.works(*nearest), (
                f"{nearest} was suggested instead of [{first}, {last}], but it is invalid"
            )
        elif 1 <= first <= last <= self.model.head:
            inner = [(low, high) for low in range(first, last + 1) for high in range(low, last + 1)]
            assert not any(self.model.works(low, high) for low, high in inner), (
                "a part of the range is valid"
            )

    def _check_growth(self) -> None:
        """W4: between rewrites a window changes only at its end."""
        context = self.shard.context("c")
        assert context is not None
        bodies = [item.body for item in context.window.items]
        if not self.model.changed:
            assert bodies[: len(self.bodies)] == self.bodies, "W4"
        self.bodies = bodies

    @invariant()
    def they_agree(self) -> None:
        context = self.shard.context("c")
        if context is None:
            return
        model, window = self.model, context.window
        assert [_seen(item) for item in window.items] == [
            _expected(entry) for entry in model.window
        ]
        meta = context.meta
        assert list(seqs_in(meta.branch.ranges)) == model.path
        assert (meta.version, meta.last_seq, meta.revision) == (
            model.version,
            model.last_seq,
            self.revision,
        )
        assert (
            json.loads(meta.metadata) == self.metadata
            and (context.status == "active") == self.is_active
        )
        assert (window.tokens, window.prefix_tokens) == (
            model.tokens,
            sum(entry.tokens for entry in model.prefix()),
        )

    @invariant()
    def the_promises_hold(self) -> None:
        context = self.shard.context("c")
        if context is None:
            return
        window = self.shard.window()
        window_rules.check_window(window)
        model = self.model
        floor = model.floor()
        free = [entry for entry in model.window if entry not in floor]
        if window["over_budget"]:
            assert not any(entry.tokens for entry in free), (
                "W1: over its budget with units left to evict"
            )
        assert window["needs_compaction"] == (bool(free) and model.is_above())
        _, open_calls = read(model.window)
        waiting = {call.entry.seq for call in open_calls if call.marker is None}
        summaries = any(entry.kind == "summary" for entry in model.window)
        if not summaries:
            positions = window_rules.unanswered(window["messages"], model.linked())
            assert not positions, (
                f"W2: calls at {positions} have neither result nor marker; waiting are {waiting}"
            )

    @invariant()
    def history_is_never_touched(self) -> None:
        """H1, H2, W6: stored messages never change, and seqs are contiguous."""
        self.shard.flush()
        stored = self.shard.messages
        assert self.history.items() <= stored.items()
        new = [
            json.loads(stored[key][0])["seq"] for key in sorted(stored) if key not in self.history
        ]
        assert new == list(range(len(self.history) + 1, self.model.last_seq + 1))
        self.history = dict(stored)
        if self.model.has_open:
            self.history.popitem()


TestModelComparison = ModelComparison.TestCase
TestModelComparison.settings = settings(
    max_examples=examples(200),
    stateful_step_count=50,
    suppress_health_check=list(HealthCheck),
)


@pytest.mark.slow
def test_they_agree_when_a_context_outgrows_its_first_budget() -> None:
    """Few generated runs append this much before they change the configuration."""
    comparison = ModelComparison()
    comparison.create()
    for seed in range(0, 200, 4):
        comparison.append_more(seed)

    assert sum(message.tokens for message in comparison.model.history) > comparison.model.budget
    comparison.they_agree()
