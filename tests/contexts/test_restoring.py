"""A context restored from an archive equals the archived one and behaves like it afterwards."""

import json
from random import Random
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from context_node.cli.archive.restorer import SeqSet
from context_node.contexts.api.results import Appended, Done, ErrorResult, RestoredUpTo
from context_node.contexts.shard.commands import (
    AppendMessages,
    Archived,
    Defaults,
    NoteArchived,
    PatchMetadataCommand,
    PinMessage,
    PolicySpec,
    Purge,
    PutConfig,
    RebuildWindow,
    ReportUsage,
    RewriteWindow,
    Tombstone,
)
from context_node.contexts.shard.context import ContextMeta, read_record
from context_node.contexts.window.extents import Edited
from context_node.contexts.window.items import info_decoder, info_encoder
from support.contexts.random_commands import POLICIES, Step, logs, perform
from support.contexts.window_messages import (
    RULES,
    Message,
    assistant,
    call,
    prepare_messages,
    result,
    user,
)
from support.disks.restored_shard import SOURCE, TALK, copy_policies, parts, restore, talk
from support.disks.stored_shard import StoredShard
from support.machine.effort import examples


def context_meta(shard: StoredShard, context_id: str = "c") -> ContextMeta:
    context = shard.context(context_id)
    assert context is not None
    return context.meta


OWN = (
    "incarnation",
    "archived_seq",
    "archived_revision",
    "trimmed_seq",
    "key_number",
    "keys_from",
    "keys_since_ms",
    "policy_generation",
    "has_recorded_open",
)


def shown(shard: StoredShard, context_id: str) -> dict[str, Any]:
    """The parts of a context that a restore keeps, with its window byte for byte."""
    meta = context_meta(shard, context_id)
    shard.flush()
    context = shard.context(context_id)
    assert context is not None
    record = msgspec.structs.asdict(meta)
    ids = {name: row for (ordinal, name), row in shard.ids.items() if ordinal == context.ordinal}
    messages = {
        key & 0xFFFFFFFF: row for key, row in shard.messages.items() if key >> 32 == context.ordinal
    }
    return {
        **{name: value for name, value in record.items() if name not in OWN},
        "follows_newer_policy": shard.machine.follows_newer_policy(context),
        "window": shard.window_bytes(context_id),
        "extents": msgspec.msgpack.encode(context.window_extents()),
        "rewritten": context.rewritten,
        "ids": ids,
        "messages": messages,
    }


def without_records(view: dict[str, Any], sizes: dict[int, int]) -> dict[str, Any]:
    """A result of `shown` whose sizes leave out window records, which `sizes` has by version."""
    messages = {}
    for seq, (body, data) in view["messages"].items():
        info = info_decoder.decode(data)
        less = sum(size for version, size in sizes.items() if version < info.version)
        info = msgspec.structs.replace(info, bytes_before=info.bytes_before - less)
        messages[seq] = body, info_encoder.encode(info)
    history_bytes = view["history_bytes"] - sum(sizes.values())
    return {**view, "history_bytes": history_bytes, "messages": messages}


def restored_copy(
    old: StoredShard, rng: Random | None = None, sizes: tuple[int, ...] = (3,)
) -> StoredShard:
    new = StoredShard()
    new.at_ms = old.at_ms
    copy_policies(old, new)
    old.flush()
    for context_id in list(old.records):
        restore(new, parts(old, context_id, sizes), rng)
    return new


def without_key(step: Step) -> Step:
    return Step(
        step.name,
        step.context_id,
        {**step.arguments, **({"key": None} if "key" in step.arguments else {})},
    )


@pytest.mark.generated
@settings(max_examples=examples(400))
@given(logs(40), logs(12), st.integers(0, 2**32))
def test_a_restored_shard_equals_the_old_one_and_behaves_like_it(
    before: list[Step], after: list[Step], seed: int
) -> None:
    rng = Random(seed)
    old = StoredShard()
    for step in before:
        perform(old, step)
    old.flush()
    new = restored_copy(old, rng, (rng.randint(1, 9), rng.randint(1, 3)))
    for context_id in old.records:
        assert shown(new, context_id) == shown(old, context_id)
    # A restore records the window. If that has an open message, each growth of it is recorded too.
    records_more = {
        new.records[context_id][0]
        for context_id in old.records
        if context_meta(new, context_id).has_recorded_open
        and not context_meta(old, context_id).has_recorded_open
    }
    restored = set(new.rewrites)
    for step in after:
        step = without_key(step)
        if step.name in ("policy", "switch", "edit") or (
            step.name == "ask" and step.arguments["back"]
        ):
            continue  # An archive has neither generations nor the windows of other branches.
        # Ordinals and incarnations differ between the shards, but no result contains them.
        assert perform(new, step) == perform(old, step), step
        if rng.random() < 0.2:
            rng.choice((new.flush, new.forget, new.restart))()
    old.flush()
    new.flush()
    for context_id, (old_ordinal, _) in old.records.items():
        more = {
            version: len(record)
            for (ordinal, version), record in new.rewrites.items()
            if ordinal == new.records[context_id][0]
            and ordinal in records_more
            and (ordinal, version) not in restored
            and (old_ordinal, version) not in old.rewrites
        }
        assert without_records(shown(new, context_id), more) == shown(old, context_id)


@pytest.mark.generated
@settings(max_examples=examples(400))
@given(logs(40), st.integers(0, 2**32))
def test_a_record_that_is_ahead_of_the_messages_is_cut(before: list[Step], seed: int) -> None:
    rng = Random(seed)
    old, new = StoredShard(), StoredShard()
    for step in before:
        perform(old, step)
    copy_policies(old, new)
    for context_id, (_, record) in old.records.items():
        meta = read_record(record).meta
        if not meta.last_seq:
            continue
        last_seq = rng.randrange(meta.last_seq)
        commands = parts(old, context_id, (rng.randint(1, 9),), last_seq)
        assert restore(new, commands, rng) == RestoredUpTo(last_seq, True)
        cut = context_meta(new, context_id)
        assert (cut.last_seq, cut.version, cut.revision) == (
            last_seq,
            meta.version + 1,
            meta.revision + 1,
        )
        window = new.window(context_id)
        assert cut.branch.ranges == meta.branch.between(1, last_seq)
        assert all(each["seq"] is None or each["seq"] in cut.branch for each in window["messages"])
        pinned = [
            extent
            for extent in read_record(record).window.extents
            if isinstance(extent, Edited) and extent.pinned and extent.seq <= last_seq
        ]
        assert {extent.seq for extent in pinned} <= {
            message["seq"] for message in window["messages"]
        }
        assert window["used_tokens"] <= window["token_budget"] or window["over_budget_reason"]
        before_restart = shown(new, context_id)
        new.restart()
        assert shown(new, context_id) == before_restart


def test_w3_a_cut_record_keeps_a_pinned_result_that_came_late() -> None:
    old, new = StoredShard(), StoredShard()
    old.put()
    for message in (call("a"), user(), result("a", pinned=True), user()):
        old.append(message)
    old.put(token_budget=40)
    assert restore(new, parts(old, "c", (3,), 3)) == RestoredUpTo(3, True)
    assert new.seqs() == [1, 3, 2]


@pytest.mark.parametrize(("last_seq", "seqs"), [(2, [None, None, 1, 2]), (1, [1])])
def test_a_call_without_a_result_in_a_summary_of_no_messages_can_be_restored(
    last_seq: int, seqs: list[int | None]
) -> None:
    old, new = StoredShard(), StoredShard()
    old.put()
    old.rewrite(call("a"))
    old.append(user())
    old.append(assistant())
    assert old.window()["messages"][0]["covers"] == [0, 0]
    assert restore(new, parts(old, "c", (3,), last_seq)) == RestoredUpTo(last_seq, True)
    assert new.seqs() == seqs


def test_message_ids_are_known_after_a_restore() -> None:
    old = talk()
    new = restored_copy(old)
    for shard in (old, new):
        result, _ = shard.append(user(id="u1"))
        assert result == Appended(2, 2, 2, 10)
        result, _ = shard.append(assistant(id="u1"))
        assert isinstance(result, ErrorResult)
        assert result.code == "idempotency_conflict"


def test_a_restored_tombstone_can_be_revived() -> None:
    old = talk()
    old.at_ms += 5
    old.apply(Tombstone("c", old.at_ms, RULES))
    new = restored_copy(old)
    assert context_meta(new).tombstoned_at_ms == old.at_ms
    assert shown(new, "c") == shown(old, "c")
    result, _ = new.append(user())
    assert isinstance(result, ErrorResult)
    assert result.code == "context_tombstoned"
    new.put()
    assert isinstance(new.append(user())[0], Appended)


def test_a_context_refuses_other_commands_during_its_restore() -> None:
    commands = parts(talk(), "c", (4,))
    new = StoredShard()
    assert new.apply(commands[0])[0] == RestoredUpTo(4, False)
    before = new.dump()
    others = [
        AppendMessages("c", 1, RULES, prepare_messages((user(),))),
        AppendMessages("c", 1, RULES, prepare_messages((user(id="u1"),)), create=Defaults()),
        PutConfig("c", 1, RULES, Defaults(), token_budget=9),
        PatchMetadataCommand("c", 1, RULES, b"{}"),
        ReportUsage("c", 1, RULES, 9),
        Tombstone("c", 1, RULES),
        RewriteWindow("c", 1, RULES, prepare_messages((user(),))),
        RebuildWindow("c", 1, RULES, (), 4),
        PinMessage("c", 1, RULES, 2, True),
    ]
    for command in others:
        result, event = new.apply(command)
        assert isinstance(result, ErrorResult), command
        assert (result.code, event) == ("unavailable", None)
        assert new.dump() == before
    context = new.context("c")
    assert context is not None
    assert context.status == "restoring"
    assert json.loads(context.meta.metadata) == {"restored_from": SOURCE}
    # A purge ends the restore.
    assert new.apply(Purge("c", 1, RULES))[0] == Done()
    assert restore(new, commands) == RestoredUpTo(len(TALK), True)


def test_gaps_other_sources_and_existing_contexts_are_refused() -> None:
    old = talk()
    commands = parts(old, "c", (4,))
    new = StoredShard()
    result, _ = new.apply(commands[1])
    assert isinstance(result, ErrorResult)
    assert (result.code, result.details["last_seq"]) == ("version_conflict", 0)
    assert new.context("c") is None
    new.apply(commands[0])
    before = new.dump()
    for wrong in (commands[2], msgspec.structs.replace(commands[1], source="another")):
        result, _ = new.apply(wrong)
        assert isinstance(result, ErrorResult)
        assert result.code == "version_conflict"
        assert new.dump() == before
    restore(new, commands[1:])
    whole = new.dump()
    assert new.apply(commands[-1]) == (RestoredUpTo(len(TALK), True), None)
    assert new.dump() == whole
    new.append(user())
    result, _ = new.apply(commands[-1])
    assert isinstance(result, ErrorResult)
    assert result.code == "version_conflict"


def test_archive_marks_from_the_time_of_a_restore_are_kept() -> None:
    """The new cluster archives and trims the context during the restore. The window stays
    complete."""
    old = talk()
    new = StoredShard()
    commands = parts(old, "c", (4,))
    new.apply(commands[0])
    new.apply(commands[1])
    new.flush()
    new.apply(NoteArchived(new.at_ms, (Archived("c", context_meta(new).incarnation, 7, 0, 7),)))
    new.restart()
    restore(new, commands[2:])
    new.forget()
    assert (
        context_meta(new).archived_seq,
        context_meta(new).trimmed_seq,
        context_meta(new).archived_revision,
    ) == (7, 7, 0)
    assert new.window_bytes() == old.window_bytes()


def test_a_named_policy_acts_as_it_did_before_the_restore() -> None:
    """Its generations get new numbers. A window that has not followed the newest one yet still
    follows it at the next command."""
    old = StoredShard()
    perform(
        old,
        Step(
            "policy", "c", {"named": "p", "policy": POLICIES[0], "generation": 4, "deleted": False}
        ),
    )
    for name in ("c", "d"):
        old.apply(
            PutConfig(
                name, old.at_ms, RULES, Defaults(token_budget=900), policy=PolicySpec(ref="p")
            )
        )
        for _ in range(9):
            old.append(user(20), context_id=name)
    perform(
        old,
        Step(
            "policy", "c", {"named": "p", "policy": POLICIES[1], "generation": 5, "deleted": False}
        ),
    )
    old.append(user(20), context_id="d")
    new = StoredShard()
    result, _ = new.apply(parts(old, "c", (50,))[-1])
    assert isinstance(result, ErrorResult)
    copy_policies(old, new, 1)
    for name in ("c", "d"):
        restore(new, parts(old, name, (50,)))
        assert new.window_bytes(name) == old.window_bytes(name)
        assert new.machine.policies["p"].users == 1 + (name == "d")
    assert (context_meta(new, "c").policy_generation, context_meta(new, "d").policy_generation) == (
        0,
        1,
    )
    for name in ("c", "d"):
        assert new.append(user(20), context_id=name)[0] == old.append(user(20), context_id=name)[0]
        assert new.window_bytes(name) == old.window_bytes(name)


def test_a_set_of_seqs_can_be_searched_in_any_order() -> None:
    held = SeqSet([(2, 3), (7, 7), (9, 12)])
    assert [seq for seq in range(15) if seq in held] == [2, 3, 7, 9, 10, 11, 12]
    assert [seq for seq in (12, 3, 1, 7, 8, 2) if seq in held] == [12, 3, 7, 2]
    assert 1 not in SeqSet([])


def test_an_empty_context_is_restored() -> None:
    old = StoredShard()
    old.put(token_budget=77)
    new = restored_copy(old)
    assert shown(new, "c") == shown(old, "c")
    assert isinstance(new.append(Message("user", (("text", 3),)))[0], Appended)
