"""The range that a compactor outside the state machine replaces, and its runs."""

import pytest
from hypothesis import HealthCheck, example, given, settings

from context_node.state.api.results import Begun, CommandResult, Done, ErrorResult, Rewritten
from context_node.state.shard.commands import BeginRun, FailRun
from context_node.state.shard.compactor_runs import GIVE_UP_FAILURES, HOUR_MS, LATE, Run
from context_node.state.shard.context import Context
from context_node.state.window.selection import Choice, choose_range
from context_windows.compaction.strategies import parse_strategy
from context_windows.errors import InvalidPolicyError
from context_windows.window.synthetic_items import ListItem
from context_windows.window.units import analyse
from support.contexts.random_commands import Step, logs, perform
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
from support.disks.stored_shard import StoredShard
from support.machine.effort import examples


def new_shard(budget: int = 200) -> StoredShard:
    shard = StoredShard()
    shard.put(token_budget=budget, strategy="manual")
    return shard


def choose(shard: StoredShard, max_tokens: int = 10) -> Choice | None:
    context = shard.context("c")
    assert context is not None
    plan = shard.machine.live_plan(context, RULES)
    return choose_range(context.window, plan, max_tokens, context.meta.last_seq)


class TestChoice:
    def test_the_oldest_turns_leave_until_the_target_is_met(self) -> None:
        shard = new_shard()
        shard.append(system(20))
        for _ in range(7):
            shard.append(user(10), assistant(10))
        # The room is 180, the target half of it: 140 - 90 + 10 tokens must go.
        assert choose(shard) == Choice(2, 7, 60, 10)

    def test_the_earlier_summary_is_folded_in(self) -> None:
        shard = new_shard()
        for _ in range(7):
            shard.append(user(10), assistant(10))
        assert shard.rewrite(user(10), covers=(1, 6)) == Rewritten(8)
        for _ in range(3):
            shard.append(user(10), assistant(10))
        choice = choose(shard)
        assert choice is not None and choice.first == 1 and choice.last > 6

    def test_a_long_last_turn_loses_its_oldest_calls_but_not_its_question(self) -> None:
        shard = new_shard(300)
        shard.append(user(10))
        for number in range(8):
            shard.append(call(f"c{number}", tokens=8))
            shard.append(result(f"c{number}", tokens=10))
        assert choose(shard) == Choice(2, 7, 78, 10)

    def test_nothing_is_chosen_if_it_would_gain_too_little(self) -> None:
        shard = new_shard()
        shard.append(user(10), assistant(10))
        shard.append(user(130))
        assert choose(shard) is None


PLAIN_APPEND = {"guard": None, "key": None, "message_id": None, "late_ms": 0}
LISTING = ("last_n", b'{"limit":8,"identifiers":true,"compress":"json"}')
LONG_RESULTS = Message("tool", (("json", "c", 1, 240), ("result", "a", 160), ("long", 200)))
PINNED = Message("user", (("opaque", 20), ("opaque", 6)), pinned=True)
STEP = Message("assistant", (("ui", "c", "input-available", 0), ("json", "a", 2, 240)))
GROWING_LIST = [
    Step("put", "c", {"budget": 500, "ratios": (0.4, 0.1), "policy": LISTING, "key": None}),
    Step("append", "c", {"messages": [LONG_RESULTS], **PLAIN_APPEND}),
    Step("append", "c", {"messages": [PINNED], **PLAIN_APPEND}),
    Step("edit", "c", {"back": 1, "messages": [STEP]}),
    Step("append", "c", {"messages": [PINNED], **PLAIN_APPEND}),
]
"""A log after which a rewrite adds a value to the list of identifiers."""


@pytest.mark.slow
@pytest.mark.generated
@settings(max_examples=examples(400), suppress_health_check=list(HealthCheck))
@given(moves=logs(50))
@example(moves=GROWING_LIST)
def test_w2_w3_a_chosen_range_can_be_replaced_and_has_nothing_of_the_floor(
    moves: list[Step],
) -> None:
    shard = StoredShard()
    for move in moves:
        perform(shard, move)
        context = shard.context("c")
        if context is None or context.status != "active":
            continue
        choice = choose(shard, 8)
        if choice is None:
            continue
        items = context.window.items
        floor = [unit for unit in analyse(items).units if unit.floor]
        staying = [items[position] for unit in floor for position in unit.positions]
        # The list of identifiers stays too, but it gains those of the replaced messages.
        before = [item.body for item in staying if type(item) is not ListItem]
        version = context.meta.version
        result = shard.rewrite(
            user(choice.result_tokens_max), covers=choice[:2], if_version=version
        )
        assert type(result) is Rewritten, (result, choice)
        after = [item.body for item in context.window.items]
        assert all(body in after for body in before)


class TestRuns:
    def begin(self, shard: StoredShard, last: int = 4, per_hour: int = 3) -> CommandResult:
        until_ms = shard.at_ms + 1_000
        return shard.apply(BeginRun("c", shard.at_ms, RULES, (1, last), until_ms, per_hour))[0]

    def last_run(self, shard: StoredShard) -> Run:
        context = shard.context("c")
        assert context is not None and context.meta.window.run is not None
        return context.meta.window.run

    @pytest.fixture
    def shard(self) -> StoredShard:
        shard = new_shard()
        for _ in range(4):
            shard.append(user(10), assistant(10))
        return shard

    def test_a_range_has_one_run_at_a_time(self, shard: StoredShard) -> None:
        assert self.begin(shard) == Begun(1, 4)
        assert type(self.begin(shard)) is ErrorResult
        shard.at_ms += 1_001
        assert self.begin(shard) == Begun(2, 4)
        assert (self.last_run(shard).failures, self.last_run(shard).error) == (1, LATE)

    def test_a_rewrite_of_the_range_ends_the_run(self, shard: StoredShard) -> None:
        self.begin(shard)
        shard.rewrite(user(5), covers=(5, 6))
        assert self.last_run(shard).until_ms, "another range"
        shard.rewrite(user(5), covers=(1, 4))
        assert not self.last_run(shard).until_ms
        assert self.begin(shard, 6) == Begun(2, 6)

    def test_a_failed_run_delays_the_next_one(self, shard: StoredShard) -> None:
        self.begin(shard)
        for number in (2, 1, 1):  # An unknown run, and a repeated report, change nothing.
            command = FailRun("c", shard.at_ms, RULES, number, "No.", shard.at_ms + 50)
            assert shard.apply(command)[0] == Done()
        assert self.last_run(shard).failures == 1
        assert type(self.begin(shard)) is ErrorResult
        shard.at_ms += 50
        assert self.begin(shard) == Begun(2, 4)

    def test_a_context_has_a_maximum_number_of_runs_in_an_hour(self, shard: StoredShard) -> None:
        start_ms = shard.at_ms
        for number in (1, 2, 3):
            assert self.begin(shard) == Begun(number, 4)
            shard.at_ms += 1_001
        assert type(self.begin(shard)) is ErrorResult
        shard.at_ms = start_ms + HOUR_MS
        assert self.begin(shard) == Begun(4, 4)

    def overflow(self, shard: StoredShard) -> Context:
        shard.put(strategy="webhook", config=b'{"url":"https://a"}')
        for _ in range(7):
            shard.append(user(10), assistant(10))
        context = shard.context("c")
        assert context is not None and context.meta.window.unsummarized == ((1, 14),)
        return context

    def test_what_an_option_removes_needs_no_run_and_ends_none(self) -> None:
        shard = StoredShard()
        config = b'{"url":"https://a","skip_parts":{"kinds":["reasoning"]},'
        config += b'"clear_tool_results":{"keep_last":0}}'
        shard.put(token_budget=1_000, strategy="webhook", config=config)
        shard.append(user(), call("a"), result("a", tokens=500), reasoning(300), assistant())
        shard.append(assistant(), user())
        context = shard.context("c")
        assert context is not None and b"cleared]" not in shard.window_bytes()
        version = context.meta.version
        assert self.begin(shard, 5) == Begun(1, version)

        shard.append(assistant(200))

        assert shard.seqs() == [1, 2, 3, 5, 6, 7, 8] and b"cleared]" in shard.window_bytes()
        assert context.meta.window.unsummarized == ()
        assert type(shard.rewrite(user(), covers=(1, 5), if_version=version)) is Rewritten

    def test_a_result_for_evicted_messages_makes_room_for_itself(self, shard: StoredShard) -> None:
        context = self.overflow(shard)
        self.begin(shard, 12)
        for _ in range(5):
            shard.append(user(10), assistant(10))
        assert type(shard.rewrite(user(30), covers=(1, 12))) is Rewritten
        assert shard.seqs()[0] is None and context.meta.window.unsummarized[0][0] == 13

    def test_a_summary_outlasts_the_steps_of_a_long_turn(self, shard: StoredShard) -> None:
        self.overflow(shard)
        shard.rewrite(user(30), covers=(1, 20))
        for _ in range(20):
            shard.append(call("a"), result("a", tokens=30))
        assert shard.seqs()[:2] == [None, 21]

    def test_evicted_messages_are_given_up_after_many_failures(self, shard: StoredShard) -> None:
        context = self.overflow(shard)
        for _ in range(GIVE_UP_FAILURES + 1):
            assert context.meta.window.unsummarized == ((1, 14),)
            self.begin(shard, per_hour=100)
            shard.at_ms += 1_001
        assert context.meta.window.unsummarized == ((5, 14),)

    def test_a_run_survives_a_restart(self, shard: StoredShard) -> None:
        self.begin(shard)
        before = self.last_run(shard)
        shard.flush()
        shard.restart()
        assert self.last_run(shard) == before


@pytest.mark.parametrize(
    ("strategy", "config", "field"),
    [
        ("summarize", {"endpoint": "https://a", "model": ""}, "config.model"),
        ("summarize", {"endpoint": "ftp://a", "model": "m"}, "config.endpoint"),
        ("summarize", {"endpoint": "https://a", "model": "m", "key": "../etc"}, "config.key"),
        ("summarize", {"endpoint": "https://a", "model": "m", "api": "x"}, "config.api"),
        ("webhook", {"url": "https://me:secret@a"}, "config.url"),
        ("webhook", {"url": "https://[example.com]/"}, "config.url"),
        ("webhook", {"url": "https://a b"}, "config.url"),
        ("webhook", {"url": "https://a:99999"}, "config.url"),
        ("webhook", {"url": "https://a", "max_tokens": 1}, "config.max_tokens"),
        ("webhook", {"url": "https://a", "timeout_s": 0}, "config.timeout_s"),
        ("webhook", {"url": "https://a", "runs_per_hour": 0}, "config.runs_per_hour"),
        ("webhook", {"url": "https://a", "timeout": 1}, "config"),
    ],
)
def test_an_invalid_configuration_names_its_field(
    strategy: str, config: dict[str, object], field: str
) -> None:
    with pytest.raises(InvalidPolicyError) as refused:
        parse_strategy(strategy, config)
    assert refused.value.details["field"] == field


def test_an_invalid_configuration_lists_the_valid_names() -> None:
    config = {"endpoint": "https://a", "model": "m"}
    for more, text in (
        ({"api": "Anthropic"}, "Invalid enum value 'Anthropic'; valid: openai, anthropic."),
        ({"api_key": "x"}, "unknown field `api_key`; valid: .*endpoint, model, api, key, prompt"),
    ):
        with pytest.raises(InvalidPolicyError, match=text):
            parse_strategy("summarize", {**config, **more})
