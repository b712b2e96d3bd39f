"""Idempotency, guards, configuration, tombstones and purges."""

import pytest

from context_node.state.api.results import Appended, Done, Put
from context_node.state.shard.commands import (
    AppendMessages,
    Defaults,
    KeyUse,
    PatchMetadataCommand,
    Purge,
    Recount,
    Rules,
    Tombstone,
)
from context_node.state.shard.context import ContextMeta
from context_windows.compaction.revisions import REVISION
from context_windows.window.items import MessageItem
from context_windows.window.synthetic_items import SummaryItem
from support.contexts.window_messages import RULES, Message, assistant, prepare_messages, user
from support.disks.stored_shard import StoredShard, error


def key(name: str, digest: int = 1) -> KeyUse:
    return KeyUse(name, b"%016d" % digest)


def meta(shard: StoredShard, context_id: str = "c") -> ContextMeta:
    context = shard.context(context_id)
    assert context is not None
    return context.meta


class TestAppends:
    def test_h2_seqs_are_contiguous_and_a_batch_adds_one_version(self, shard: StoredShard) -> None:
        shard.put()
        assert shard.append(user(), assistant(), batch=True)[0] == Appended(1, 2, 1, 20)
        assert shard.append(user())[0] == Appended(3, 3, 2, 10)

    def test_an_unknown_context_is_created_only_on_request(self, shard: StoredShard) -> None:
        error(shard.append(user())[0], "context_not_found")
        assert shard.append(user(), create=Defaults(token_budget=77))[0] == Appended(1, 1, 1, 10)
        assert meta(shard).config.token_budget == 77

    def test_a_failed_guard_returns_the_present_version_and_seq(self, shard: StoredShard) -> None:
        shard.put()
        shard.append(user(), assistant())
        assert error(shard.append(user(), if_version=0)[0], "version_conflict") == {
            "version": 1,
            "last_seq": 2,
        }
        error(shard.append(user(), if_seq=1)[0], "version_conflict")
        error(shard.append(user(), if_version=1, if_seq=3)[0], "version_conflict")
        assert shard.append(user(), if_version=1, if_seq=2)[0] == Appended(3, 3, 2, 10)
        error(
            shard.append(user(), context_id="new", create=Defaults(), if_seq=1)[0],
            "version_conflict",
        )
        assert shard.context("new") is None

    def test_the_order_of_checks_is_existence_key_status_guards(self, shard: StoredShard) -> None:
        shard.put()
        first, _ = shard.append(user(), key=key("k"))
        shard.apply(Tombstone("c", shard.at_ms, RULES))
        assert shard.append(user(), key=key("k"), if_seq=99)[0] == first
        error(shard.append(user(), if_seq=99)[0], "context_tombstoned")
        error(shard.append(user(), context_id="none", key=key("k"))[0], "context_not_found")

    def test_an_empty_batch_is_refused(self, shard: StoredShard) -> None:
        shard.put()
        error(shard.append()[0], "unprocessable")


class TestIdempotency:
    @pytest.mark.parametrize("pause", ["", "forget", "restart"])
    def test_h4_a_known_key_returns_the_first_result(self, shard: StoredShard, pause: str) -> None:
        shard.put()
        first, _ = shard.append(user(), key=key("k"))
        shard.append(assistant())
        if pause:
            getattr(shard, pause)()
        assert shard.append(user(), key=key("k")) == (first, None)
        assert meta(shard).last_seq == 2
        assert error(shard.append(user(), key=key("k", 2))[0], "idempotency_conflict") == {
            "key": "k"
        }

    def test_h4_keys_expire_by_number_and_by_command_time(self, shard: StoredShard) -> None:
        rules = Rules(keys_max=2, keys_ttl_ms=1_000, compaction_revision=REVISION)
        shard.put()
        for name in "abc":
            shard.append(user(), key=key(name), rules=rules)
        assert shard.append(user(), key=key("b"), rules=rules)[0] == Appended(2, 2, 2, 10)
        assert shard.append(user(), key=key("a"), rules=rules)[0] == Appended(4, 4, 4, 10)
        shard.at_ms += 999
        assert shard.append(user(), key=key("a"), rules=rules)[0] == Appended(4, 4, 4, 10)
        shard.at_ms += 1
        assert shard.append(user(), key=key("a"), rules=rules)[0] == Appended(5, 5, 5, 10)

    def test_w5_a_forgotten_key_stays_forgotten_when_the_setting_grows(
        self, shard: StoredShard
    ) -> None:
        shard.put()
        shard.append(user(), key=key("a"), rules=Rules(keys_max=1, compaction_revision=REVISION))
        shard.append(user(), key=key("b"), rules=Rules(keys_max=1, compaction_revision=REVISION))
        assert shard.append(
            user(), key=key("a"), rules=Rules(keys_max=100, compaction_revision=REVISION)
        )[0] == Appended(3, 3, 3, 10)

    def test_h4_command_time_never_runs_backwards(self, shard: StoredShard) -> None:
        shard.put()
        shard.append(user())
        shard.at_ms -= 5_000
        shard.append(user())
        shard.flush()
        stamps = [body.split(b'"inserted_at":')[1] for body, _ in shard.messages.values()]
        assert stamps[0] == stamps[1]

    def test_h4_a_message_id_never_expires(self, shard: StoredShard) -> None:
        shard.put()
        first, _ = shard.append(user(id="m"))
        shard.at_ms += 10**10
        shard.restart()
        assert shard.append(user(id="m")) == (first, None)

    def test_an_id_with_different_content_is_a_conflict(self, shard: StoredShard) -> None:
        shard.put()
        shard.append(user(id="m"))
        other = Message("assistant", (("text", 6),), "m")
        assert error(shard.append(other)[0], "idempotency_conflict") == {
            "ids": ["m"],
            "seqs": [1],
            "seq": 1,
        }

    def test_the_servers_token_count_is_not_part_of_the_content(self, shard: StoredShard) -> None:
        shard.put()
        first, _ = shard.append(user(10, id="m"))
        assert shard.append(user(12, id="m"))[0] == first

    def test_a_batch_with_known_ids_must_repeat_the_first_batch(self, shard: StoredShard) -> None:
        shard.put()
        first, _ = shard.append(user(id="a"), assistant(id="b"), batch=True)
        assert shard.append(user(id="a"), assistant(id="b"), batch=True)[0] == first
        error(shard.append(assistant(id="b"), user(id="a"), batch=True)[0], "idempotency_conflict")
        assert error(
            shard.append(user(id="a"), assistant(id="new"), batch=True)[0], "idempotency_conflict"
        ) == {"ids": ["a"], "seqs": [1], "seq": 1}
        error(shard.append(user(id="a"), assistant(), batch=True)[0], "idempotency_conflict")
        assert meta(shard).last_seq == 2

    def test_a_batch_with_a_duplicate_id_is_refused(self, shard: StoredShard) -> None:
        shard.put()
        error(shard.append(user(id="a"), user(id="a"), batch=True)[0], "unprocessable")

    def test_keys_work_on_create_patch_and_compact(self, shard: StoredShard) -> None:
        created = shard.put(key=key("p"))
        assert created == Put(True, 0, 1) and shard.put(key=key("p")) == created
        shard.append(user())
        patch = PatchMetadataCommand("c", shard.at_ms, RULES, b'{"a":1}', key("q"))
        assert shard.apply(patch)[0] == shard.apply(patch)[0]
        first = shard.rewrite(user(), covers=(1, 1), key=key("r"))
        assert shard.rewrite(user(), covers=(1, 1), key=key("r")) == first
        error(shard.rewrite(user(), covers=(1, 1), key=key("p", 2)), "idempotency_conflict")

    def test_a_refused_request_leaves_its_key_unused(self, shard: StoredShard) -> None:
        shard.put()
        error(shard.append(user(), if_seq=3, key=key("k"))[0], "version_conflict")
        assert shard.append(user(), key=key("k", 2))[0] == Appended(1, 1, 1, 10)


class TestConfiguration:
    def test_fields_that_a_put_omits_keep_their_values(self, shard: StoredShard) -> None:
        shard.put(token_budget=500, metadata=b'{"a":1}')
        assert shard.put(trigger_ratio=0.8) == Put(False, 0, 2)
        assert (meta(shard).config.token_budget, meta(shard).metadata) == (500, b'{"a":1}')

    def test_an_unchanged_put_changes_nothing(self, shard: StoredShard) -> None:
        shard.put(token_budget=500)
        shard.flush()
        assert shard.put(token_budget=500) == Put(False, 0, 1)
        assert not shard.machine.changes.contexts

    def test_a_put_adds_a_version_only_if_the_window_changes(self, shard: StoredShard) -> None:
        shard.put(token_budget=1_000)
        for _ in range(8):
            shard.append(user())
        assert shard.put(token_budget=900) == Put(False, 8, 10)
        assert shard.put(token_budget=60) == Put(False, 9, 11)

    @pytest.mark.parametrize(("trigger", "target"), [(0.5, 0.5), (0.5, 0.6), (None, 0.7)])
    def test_a_target_not_below_its_trigger_is_refused(
        self, shard: StoredShard, trigger: float | None, target: float
    ) -> None:
        assert (
            error(shard.put(trigger_ratio=trigger, target_ratio=target), "unprocessable")["field"]
            == "target_ratio"
        )
        assert shard.context("c") is None

    def test_a_trigger_below_the_stored_target_is_refused(self, shard: StoredShard) -> None:
        shard.put(target_ratio=0.6)
        error(shard.put(trigger_ratio=0.6), "unprocessable")
        assert meta(shard).config.trigger_ratio == 0.7

    def test_metadata_merges_by_rfc_7396(self, shard: StoredShard) -> None:
        shard.put(metadata=b'{"a":{"b":1,"c":2},"d":3}')
        shard.apply(
            PatchMetadataCommand(
                "c", shard.at_ms, RULES, b'{"a":{"b":null,"e":4},"d":null,"f":[null]}'
            )
        )
        assert meta(shard).metadata == b'{"a":{"c":2,"e":4},"f":[null]}'
        small = Rules(metadata_bytes_max=40, compaction_revision=REVISION)
        error(
            shard.apply(PatchMetadataCommand("c", shard.at_ms, small, b'{"g":"0123456789"}'))[0],
            "too_large",
        )

    def test_a_recount_changes_the_window_and_not_the_history(self, shard: StoredShard) -> None:
        shard.put()
        shard.append(user(10), assistant(20))
        shard.rewrite(user(30), covers=(1, 1))
        shard.flush()
        stored = dict(shard.messages)
        recounts = (Recount(SummaryItem.kind, 1, (5,)), Recount(MessageItem.kind, 2, (7,)))
        assert shard.put(recounts=recounts, tokenizer="cl100k_base") == Put(False, 3, 4)
        window = shard.window()
        assert [message["token_count"] for message in window["messages"]] == [9, 11]
        shard.restart()
        assert shard.window() == window and shard.messages == stored

    def test_a_recount_that_does_not_fit_its_message_is_ignored(self, shard: StoredShard) -> None:
        shard.put()
        shard.append(user(10))
        shard.put(
            recounts=(Recount(MessageItem.kind, 1, (5, 5)), Recount(MessageItem.kind, 9, (5,)))
        )
        assert shard.window()["used_tokens"] == 10


class TestLife:
    def test_a_tombstoned_context_can_be_read_but_refuses_writes(self, shard: StoredShard) -> None:
        shard.put()
        shard.append(user())
        result, event = shard.apply(Tombstone("c", shard.at_ms, RULES))
        assert result == Done() and event is not None and event.kind == "tombstoned"
        assert shard.apply(Tombstone("c", shard.at_ms, RULES)) == (Done(), None)
        for attempt in (
            shard.append(user())[0],
            shard.rewrite(user()),
            shard.pin(1),
            shard.rebuild(),
        ):
            error(attempt, "context_tombstoned")
        error(
            shard.apply(PatchMetadataCommand("c", shard.at_ms, RULES, b"{}"))[0],
            "context_tombstoned",
        )
        assert shard.seqs() == [1]

    def test_put_revives_even_if_nothing_else_changes(self, shard: StoredShard) -> None:
        shard.put()
        shard.apply(Tombstone("c", shard.at_ms, RULES))
        assert shard.put() == Put(False, 0, 3)
        assert shard.append(user())[0] == Appended(1, 1, 1, 10)

    def test_purge_needs_no_tombstone_and_frees_the_id(self, shard: StoredShard) -> None:
        shard.put()
        shard.append(user(id="m"), key=key("k"))
        result, event = shard.apply(Purge("c", shard.at_ms, RULES))
        assert result == Done() and event is not None and event.kind == "purged"
        error(shard.apply(Purge("c", shard.at_ms, RULES))[0], "context_not_found")
        old = 2
        shard.put()
        assert meta(shard).incarnation > old
        assert shard.append(assistant(id="m"), key=key("k", 2))[0] == Appended(1, 1, 1, 10)
        shard.flush()
        assert len(shard.messages) == 1 and len(shard.ids) == 1 and len(shard.keys) == 1

    def test_unknown_contexts_are_not_found(self, shard: StoredShard) -> None:
        for result in (
            shard.rewrite(user()),
            shard.pin(1),
            shard.apply(Tombstone("c", 1, RULES))[0],
        ):
            error(result, "context_not_found")


def test_an_append_works_if_the_context_is_not_in_memory(shard: StoredShard) -> None:
    shard.put()
    shard.forget()
    assert shard.apply(AppendMessages("c", shard.at_ms, RULES, prepare_messages([user()])))[
        0
    ] == Appended(1, 1, 1, 10)
