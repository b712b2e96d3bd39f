"""The effect of each built-in strategy on a window, and the rejection of invalid configurations
before they can reach the log (S1)."""

import json
from typing import Any

import pytest

from context_windows.compaction.strategies import STRATEGY_NAMES
from context_windows.messages.parts import PLACEHOLDER_TEXT
from context_windows.window.items import PLACEHOLDER_TOKENS
from support.contexts.window_messages import (
    Message,
    assistant,
    call,
    reasoning,
    result,
    system,
    user,
)
from support.disks.stored_shard import StoredShard, fill

NEEDED_CONFIGS = {
    "skip_parts": {"kinds": ["image"]},
    "summarize": {"endpoint": "https://example.com", "model": "m"},
    "webhook": {"url": "https://example.com"},
}


def types(shard: StoredShard) -> list[list[str]]:
    return [[part["type"] for part in message["parts"]] for message in shard.window()["messages"]]


class TestLastN:
    def test_above_its_limit_it_evicts_several_messages_at_once(self, shard: StoredShard) -> None:
        fill(shard, *[user(5) for _ in range(8)], strategy="last_n", config=b'{"limit":7}')
        # Seven messages and the last user message, which does not count.
        assert len(shard.seqs()) == 8
        shard.append(user(5))
        assert shard.seqs() == [4, 5, 6, 7, 8, 9]

    def test_pinned_prefix_and_last_user_message_do_not_count(self, shard: StoredShard) -> None:
        fill(
            shard,
            system(),
            user(5, pinned=True),
            user(5),
            *[assistant(5) for _ in range(3)],
            strategy="last_n",
            config=b'{"limit":3}',
        )
        assert shard.seqs() == [1, 2, 3, 4, 5, 6]
        shard.append(assistant(5))
        assert shard.seqs() == [1, 2, 3, 6, 7]

    def test_a_limit_of_one_keeps_one(self, shard: StoredShard) -> None:
        fill(shard, user(5), assistant(5), assistant(5), strategy="last_n", config=b'{"limit":1}')
        assert shard.seqs() == [1, 3]


class TestSkipParts:
    CONFIG = b'{"kinds":["tool","reasoning"]}'

    def test_a_message_leaves_only_if_no_part_is_left(self, shard: StoredShard) -> None:
        asked = Message("assistant", (("text", 6), ("call", "a", 10)))
        fill(
            shard,
            user(10),
            asked,
            result("a", tokens=40),
            user(10),
            token_budget=1_000,
            strategy="skip_parts",
            config=self.CONFIG,
        )
        shard.put(token_budget=100)
        assert shard.seqs() == [1, 2, 4] and types(shard)[1] == ["text"]
        assert shard.window()["used_tokens"] == 10 + 10 + 10

    def test_w2_calls_and_results_leave_only_in_pairs(self, shard: StoredShard) -> None:
        fill(
            shard,
            user(10),
            call("a"),
            result("a", tokens=40),
            user(10),
            token_budget=1_000,
            strategy="skip_parts",
            config=b'{"kinds":["tool_result"]}',
        )
        shard.put(token_budget=90)
        # Only the result's type matches, so the pair stays complete until an eviction removes it.
        assert shard.seqs() == [1, 4]

    def test_reasoning_leaves_only_finished_turns(self, shard: StoredShard) -> None:
        fill(
            shard,
            user(10),
            Message("assistant", (("reasoning", 30), ("text", 6))),
            user(10),
            Message("assistant", (("reasoning", 30), ("text", 6))),
            assistant(10),
            token_budget=1_000,
            strategy="skip_parts",
            config=self.CONFIG,
        )
        shard.put(token_budget=150, target_ratio=0.69)
        assert types(shard) == [["text"], ["text"], ["text"], ["reasoning", "text"], ["text"]]

    @pytest.mark.parametrize("is_one_message", [True, False])
    def test_w2_reasoning_leaves_with_the_call_that_it_led_to(
        self, is_one_message: bool, shard: StoredShard
    ) -> None:
        parts = [("reasoning", 30), ("mark", 0), ("ui", "a", "output-available", 30)]
        said = [("reasoning", 10), ("text", 6)]
        groups = [parts + said] if is_one_message else [[part] for part in parts] + [said]
        fill(
            shard,
            user(10),
            *[Message("assistant", tuple(group)) for group in groups],
            user(10),
            assistant(10),
            token_budget=1_000,
            strategy="skip_parts",
            config=b'{"kinds":["tool"]}',
        )
        shard.put(token_budget=100, target_ratio=0.69)
        left = [part for message in types(shard) for part in message if part != "step-start"]
        assert left == ["text", "reasoning", "text", "text", "text"]

    def test_a_marker_leaves_with_its_call(self, shard: StoredShard) -> None:
        fill(
            shard,
            user(10),
            call("a"),
            user(10),
            assistant(10),
            token_budget=1_000,
            strategy="skip_parts",
            config=self.CONFIG,
        )
        shard.put(token_budget=100)
        assert shard.seqs() == [1, 3, 4]

    def test_the_floor_and_pinned_units_stay_whole(self, shard: StoredShard) -> None:
        fill(
            shard,
            user(10),
            call("p"),
            result("p", tokens=20, pinned=True),
            user(10),
            call("n"),
            result("n", tokens=60),
            token_budget=1_000,
            strategy="skip_parts",
            config=self.CONFIG,
        )
        shard.put(token_budget=120)
        assert {2, 3, 5, 6} <= set(shard.seqs())

    def test_keep_last_counts_messages_and_keeps_their_whole_units(
        self, shard: StoredShard
    ) -> None:
        messages = [
            user(10),
            call("a"),
            result("a", tokens=20),
            call("b"),
            result("b", tokens=20),
            assistant(10),
        ]
        fill(
            shard,
            *messages,
            user(10),
            token_budget=1_000,
            strategy="skip_parts",
            config=b'{"skip_kinds":["tool"],"keep_last":3}',
        )
        shard.put(token_budget=130, target_ratio=0.6)
        assert shard.seqs() == [1, 4, 5, 6, 7]

    def test_its_limit_also_triggers_a_compaction(self, shard: StoredShard) -> None:
        fill(
            shard,
            *[user(5) for _ in range(4)],
            reasoning(10),
            user(5),
            strategy="skip_parts",
            config=b'{"kinds":["reasoning"],"limit":4}',
        )
        assert len(shard.seqs()) <= 5 and 5 not in shard.seqs()


def clearing(**fields: Any) -> dict[str, Any]:
    return {"strategy": "last_n", "config": json.dumps({"clear_tool_results": fields}).encode()}


class TestClearToolResults:
    def messages(self) -> list[Message]:
        pairs = [message for name in "abcde" for message in (call(name), result(name, tokens=200))]
        return [user(10), *pairs, assistant(10), user(10)]

    def cleared(self, shard: StoredShard) -> list[int]:
        return [
            message["seq"]
            for message in shard.window()["messages"]
            if PLACEHOLDER_TEXT.format(message["seq"])
            in [at.get("output") for at in message["parts"]]
        ]

    def test_old_results_become_placeholders_and_the_newest_stay(self, shard: StoredShard) -> None:
        fill(shard, *self.messages(), token_budget=10_000, **clearing())
        shard.put(token_budget=1_500, target_ratio=0.6)
        assert self.cleared(shard) == [3, 5]
        assert shard.window()["messages"][2]["token_count"] == 4 + PLACEHOLDER_TOKENS
        assert len(shard.seqs()) == 13

    def test_with_fewer_results_than_keep_last_none_is_cleared(self, shard: StoredShard) -> None:
        fill(shard, *self.messages(), token_budget=10_000, **clearing(keep_last=7))
        shard.put(token_budget=1_500, target_ratio=0.6)
        assert self.cleared(shard) == []

    def test_excluded_tools_errors_and_pinned_units_stay(self, shard: StoredShard) -> None:
        messages = self.messages()
        messages[4] = Message("tool", (("failed", "b", 200),))
        messages[6] = result("c", tokens=200, pinned=True)
        config = clearing(keep_last=0, exclude_tools=["tool_a"])
        fill(shard, *messages, token_budget=10_000, **config)
        shard.put(token_budget=1_450, target_ratio=0.69)
        assert self.cleared(shard) == [9, 11]

    def test_a_result_smaller_than_the_placeholder_stays(self, shard: StoredShard) -> None:
        messages = [
            user(10),
            call("a"),
            result("a", tokens=PLACEHOLDER_TOKENS),
            assistant(300),
            user(10),
        ]
        fill(
            shard,
            *messages,
            token_budget=10_000,
            **clearing(keep_last=0),
        )
        shard.put(token_budget=500)
        assert self.cleared(shard) == []

    def test_a_pass_that_gains_too_little_is_skipped(self, shard: StoredShard) -> None:
        fill(
            shard,
            *self.messages(),
            token_budget=10_000,
            **clearing(clear_at_least=257),
        )
        shard.put(token_budget=1_500, target_ratio=0.6)
        assert self.cleared(shard) == []
        again = StoredShard()
        fill(
            again,
            *self.messages(),
            token_budget=10_000,
            **clearing(clear_at_least=256),
        )
        again.put(token_budget=1_500, target_ratio=0.6)
        assert self.cleared(again) == [3, 5]

    def test_a_ui_part_loses_its_output_and_keeps_its_call(self, shard: StoredShard) -> None:
        part = Message("assistant", (("ui", "a", "output-available", 300),))
        fill(
            shard,
            user(10),
            part,
            assistant(10),
            user(10),
            token_budget=10_000,
            **clearing(keep_last=0),
        )
        shard.put(token_budget=400)
        message = shard.window()["messages"][1]
        assert message["parts"][0] == {
            "type": "tool-search",
            "toolCallId": "a",
            "state": "output-available",
            "output": "[old tool result of message seq 2 cleared]",
        }
        assert message["token_count"] == 4 + 1 + PLACEHOLDER_TOKENS

    def test_w5_cleared_and_skipped_parts_are_the_same_after_a_restart(
        self, shard: StoredShard
    ) -> None:
        config = (
            b'{"clear_tool_results":{"keep_last":1},"skip_parts":{"kinds":["reasoning","opaque"]}}'
        )
        thinking = Message("assistant", (("reasoning", 30), ("text", 6), ("opaque", 30)))
        fill(
            shard,
            *self.messages()[:-1],
            thinking,
            user(10),
            token_budget=10_000,
            strategy="last_n",
            config=config,
        )
        shard.put(token_budget=1_100, target_ratio=0.56)
        assert self.cleared(shard) == [3, 5, 7, 9] and ["text"] in types(shard)
        before = shard.window_bytes()
        shard.restart()
        assert shard.window_bytes() == before

    def test_the_history_keeps_results_that_a_window_cleared(self, shard: StoredShard) -> None:
        fill(shard, *self.messages(), token_budget=10_000, **clearing())
        shard.put(token_budget=1_500, target_ratio=0.6)
        shard.flush()
        assert b"cleared]" not in b"".join(body for body, _ in shard.messages.values())


@pytest.mark.parametrize("strategy", STRATEGY_NAMES)
class TestOptions:
    def put(self, shard: StoredShard, strategy: str, *messages: Message) -> None:
        config = {
            "clear_tool_results": {"keep_last": 0},
            "skip_parts": {"kinds": ["reasoning"]},
            **NEEDED_CONFIGS.get(strategy, {}),
        }
        encoded = json.dumps(config).encode()
        fill(shard, *messages, token_budget=10_000, strategy=strategy, config=encoded)

    def test_they_run_in_order_until_the_target_is_met(
        self, shard: StoredShard, strategy: str
    ) -> None:
        thinking = Message("assistant", (("reasoning", 900), ("text", 6)))
        messages = [user(10), call("a"), result("a", tokens=300), thinking, assistant(10), user(10)]
        self.put(shard, strategy, *messages)
        shard.put(token_budget=1_000)
        assert shard.seqs() == [1, 2, 3, 4, 5, 6]
        assert types(shard)[3] == ["text"] and b"cleared]" not in shard.window_bytes()
        shard.put(token_budget=300)
        assert shard.seqs() == [1, 2, 3, 4, 5, 6] and b"cleared]" in shard.window_bytes()

    def test_eviction_is_always_last(self, shard: StoredShard, strategy: str) -> None:
        self.put(shard, strategy, *[assistant(10) for _ in range(9)])
        shard.put(token_budget=60)
        assert shard.seqs() == [7 if strategy in ("last_n", "skip_parts") else None, 8, 9]
