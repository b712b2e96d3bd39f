"""Named policies: which one a context follows, and how generations act."""

from typing import Any

from msgspec.structs import replace

from context_node.state.api.requests import FOLLOW_POLICY
from context_node.state.api.results import Done, Put
from context_node.state.apply.machine import Machine
from context_node.state.shard.commands import (
    CopyPolicy,
    Defaults,
    DeletePolicyCommand,
    PatchMetadataCommand,
    PolicyRecord,
    PolicySpec,
    Purge,
    PutConfig,
    PutPolicyCommand,
)
from context_node.state.shard.context import ContextMeta
from support.contexts.window_messages import RULES, user
from support.disks.stored_shard import StoredShard, error


def meta(shard: StoredShard, context_id: str = "c") -> ContextMeta:
    context = shard.context(context_id)
    assert context is not None
    return context.meta


def record(name: str, generation: int = 1, **more: Any) -> PolicyRecord:
    fields: dict[str, Any] = {
        "strategy": "last_n",
        "config": b"{}",
        "token_budget": None,
        "trigger_ratio": None,
        "target_ratio": None,
        "tokenizer": None,
        "default": False,
        "created_at_ms": 10,
        "updated_at_ms": 10,
    }
    return PolicyRecord(name, generation, **{**fields, **more})


class TestPoliciesInAShard:
    def test_only_newer_generations_are_accepted(self, shard: StoredShard) -> None:
        shard.apply(CopyPolicy(1, record("p", 2, config=b'{"limit":5}')))
        shard.apply(CopyPolicy(1, record("p", 1, config=b'{"limit":9}')))
        assert shard.machine.policies["p"].strategy.limit == 5

    def test_a_reference_to_an_unknown_or_deleted_policy_is_refused(
        self, shard: StoredShard
    ) -> None:
        put = PutConfig("c", 1, RULES, Defaults(), policy=PolicySpec(ref="p"))
        error(shard.apply(put)[0], "policy_not_found")
        shard.apply(CopyPolicy(1, record("p", 1, deleted=True)))
        error(shard.apply(put)[0], "policy_deleted")

    def test_contexts_keep_a_deleted_policy(self, shard: StoredShard) -> None:
        shard.apply(CopyPolicy(1, record("p", 1, config=b'{"limit":3}')))
        shard.apply(PutConfig("c", 1, RULES, Defaults(), policy=PolicySpec(ref="p")))
        shard.apply(CopyPolicy(1, record("p", 2, config=b'{"limit":3}', deleted=True)))
        assert shard.apply(PutConfig("c", 1, RULES, Defaults(), policy=PolicySpec(ref="p")))[
            0
        ] == Put(False, 0, 1)
        for _ in range(9):
            shard.append(user(5))
        assert len(shard.seqs()) <= 4
        assert shard.machine.policies["p"].users == 1
        shard.apply(Purge("c", 1, RULES))
        assert shard.machine.policies["p"].users == 0

    def test_reads_follow_a_new_generation_before_the_next_command(
        self, shard: StoredShard
    ) -> None:
        shard.apply(CopyPolicy(1, record("p", 1)))
        shard.apply(PutConfig("c", 1, RULES, Defaults(), policy=PolicySpec(ref="p")))
        for _ in range(8):
            shard.append(user(5))
        shard.apply(CopyPolicy(1, record("p", 2, config=b'{"limit":3}')))
        context = shard.context("c")
        assert context is not None and len(context.window.items) == 8
        assert len(shard.seqs()) <= 4, "a read is fitted to the new generation"
        shard.apply(PatchMetadataCommand("c", 1, RULES, b'{"a":1}'))
        assert len(context.window.items) <= 4 and meta(shard).version == 9

    def test_settings_come_from_the_request_the_policy_or_the_cluster(
        self, shard: StoredShard
    ) -> None:
        policy = record("p", token_budget=300, trigger_ratio=0.9, tokenizer="cl100k_base")
        shard.apply(CopyPolicy(1, policy))
        defaults = Defaults(token_budget=200, trigger_ratio=0.6, target_ratio=0.2)
        shard.apply(PutConfig("a", 1, RULES, defaults, policy=PolicySpec(ref="p")))
        config = meta(shard, "a").config
        assert (
            config.token_budget,
            config.trigger_ratio,
            config.target_ratio,
            config.tokenizer,
        ) == (300, 0.9, None, "cl100k_base")
        shard.apply(PutConfig("b", 1, RULES, defaults, token_budget=100))
        config = meta(shard, "b").config
        assert (config.token_budget, config.trigger_ratio, config.target_ratio) == (100, 0.6, 0.2)

    def test_a_policy_target_above_the_trigger_is_derived_instead(self, shard: StoredShard) -> None:
        shard.apply(CopyPolicy(1, record("p", target_ratio=0.8)))
        assert shard.apply(PutConfig("c", 1, RULES, Defaults(), policy=PolicySpec(ref="p")))[
            0
        ] == Put(True, 0, 1)
        assert meta(shard).config.target_ratio == 0.8
        shard.apply(CopyPolicy(1, record("q", trigger_ratio=0.7, target_ratio=0.8)))
        shard.apply(PutConfig("d", 1, RULES, Defaults(), policy=PolicySpec(ref="q")))
        assert meta(shard, "d").config.target_ratio is None

    def test_a_stored_context_without_sources_keeps_its_budget_until_it_is_told_to_follow(
        self, shard: StoredShard
    ) -> None:
        shard.apply(CopyPolicy(1, record("p", token_budget=500)))
        shard.apply(PutConfig("c", 1, RULES, Defaults(), policy=PolicySpec(ref="p")))
        meta(shard).config = replace(meta(shard).config, sources=None)

        shard.apply(CopyPolicy(1, record("p", 2, token_budget=2_000)))
        shard.append(user(5))
        assert meta(shard).config.token_budget == 500

        shard.apply(PutConfig("c", 1, RULES, Defaults(), token_budget=FOLLOW_POLICY))
        assert meta(shard).config.token_budget == 2_000

    def test_an_omitted_trigger_follows_the_strategy(self, shard: StoredShard) -> None:
        shard.apply(CopyPolicy(1, record("p", target_ratio=0.8)))
        shard.apply(PutConfig("c", 1, RULES, Defaults(), policy=PolicySpec(ref="p")))
        assert shard.ratios() == (1.0, 0.8)
        shard.apply(CopyPolicy(1, record("p", 2, strategy="manual")))
        assert shard.ratios() == (0.7, 0.5)

    def test_the_clusters_policy_comes_before_the_oldest_default(self, shard: StoredShard) -> None:
        shard.apply(CopyPolicy(1, record("new", default=True, created_at_ms=20)))
        shard.apply(CopyPolicy(1, record("old", default=True, created_at_ms=10)))
        shard.apply(CopyPolicy(1, record("named")))
        shard.apply(PutConfig("a", 1, RULES, Defaults(policy_ref="named")))
        shard.apply(PutConfig("b", 1, RULES, Defaults()))
        shard.apply(CopyPolicy(1, record("old", 2, default=True, deleted=True)))
        shard.apply(PutConfig("c", 1, RULES, Defaults(policy_ref="old")))
        shard.apply(CopyPolicy(1, record("new", 2)))
        shard.apply(PutConfig("d", 1, RULES, Defaults()))
        assert [meta(shard, name).config.policy.ref for name in "abcd"] == [
            "named",
            "old",
            "new",
            None,
        ]


class TestPoliciesInTheSystemGroup:
    def test_only_a_change_creates_a_generation(self) -> None:
        machine = Machine()
        assert machine.apply(1, PutPolicyCommand(100, record("p", 0)))[0] == Put(True, 1, 1)
        assert machine.apply(2, PutPolicyCommand(200, record("p", 7)))[0] == Put(False, 1, 1)
        assert machine.apply(3, PutPolicyCommand(300, record("p", 0, config=b'{"limit":2}')))[
            0
        ] == Put(False, 2, 2)
        stored = machine.policies["p"].record
        assert (stored.created_at_ms, stored.updated_at_ms, stored.generation) == (100, 300, 2)

    def test_a_recreated_policy_has_the_next_generation(self) -> None:
        machine = Machine()
        machine.apply(1, PutPolicyCommand(100, record("p")))
        assert machine.apply(2, DeletePolicyCommand(200, "p"))[0] == Done()
        error(machine.apply(3, DeletePolicyCommand(200, "p"))[0], "policy_not_found")
        assert machine.apply(4, PutPolicyCommand(400, record("p")))[0] == Put(True, 3, 3)
        assert machine.policies["p"].record.created_at_ms == 400

    def test_a_policy_that_cannot_be_parsed_acts_as_the_default(self, shard: StoredShard) -> None:
        shard.apply(CopyPolicy(1, record("p", strategy="from_the_future", config=b"not json")))
        shard.apply(PutConfig("c", 1, RULES, Defaults(token_budget=60), policy=PolicySpec(ref="p")))
        for _ in range(9):
            shard.append(user())
        assert not shard.window()["over_budget"]
