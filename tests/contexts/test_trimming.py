"""Archive marks, and the trimming of the hot store that follows from them (H6).

Marks never decrease, apply to one incarnation only, and are invisible to clients. A trim leaves
unconfirmed messages and those in a window, and clients see no difference.
"""

from collections.abc import Sequence
from random import Random

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from context_node.state.api.results import Done, ErrorResult
from context_node.state.shard.commands import (
    Archived,
    NoteArchived,
    Purge,
    UseArchive,
)
from context_node.state.shard.context import Context, ContextMeta, archived_upto
from context_windows.window.items import MessageItem
from support.contexts.random_commands import Step, logs, perform
from support.contexts.window_messages import RULES, call, result, system, user
from support.disks.stored_shard import StoredShard
from support.machine.effort import examples

pytestmark = pytest.mark.generated


@pytest.fixture
def shard() -> StoredShard:
    made = StoredShard()
    made.put()
    made.append(user(), user(), user())
    return made


def meta(shard: StoredShard) -> ContextMeta:
    context = shard.context("c")
    assert context is not None
    return context.meta


def note(shard: StoredShard, seq: int, incarnation: int | None = None) -> None:
    mark = Archived("c", meta(shard).incarnation if incarnation is None else incarnation, seq)
    assert shard.apply(NoteArchived(shard.at_ms, (mark,))) == (Done(), None)


def test_a_mark_is_stored_without_a_change_for_clients(shard: StoredShard) -> None:
    before = meta(shard).version, meta(shard).revision, meta(shard).updated_at_ms
    note(shard, 2)
    assert meta(shard).archive.seq == 2
    assert (meta(shard).version, meta(shard).revision, meta(shard).updated_at_ms) == before
    shard.flush()
    shard.machine.contexts.clear()
    assert meta(shard).archive.seq == 2


@pytest.mark.parametrize("seq", [0, 1, 2, 4, 1_000_000])
def test_marks_never_decrease_or_pass_the_newest_message(shard: StoredShard, seq: int) -> None:
    note(shard, 2)
    note(shard, seq)
    assert meta(shard).archive.seq == 2


def test_a_mark_of_another_incarnation_is_ignored(shard: StoredShard) -> None:
    old = meta(shard).incarnation
    shard.apply(Purge("c", shard.at_ms, RULES))
    shard.put()
    shard.append(user(), user(), user())
    note(shard, 3, old)
    assert meta(shard).archive.seq == 0
    assert shard.apply(NoteArchived(shard.at_ms, (Archived("missing", 1, 5),))) == (Done(), None)


def test_a_mark_of_a_context_that_is_not_in_memory_is_stored(shard: StoredShard) -> None:
    incarnation = meta(shard).incarnation
    shard.flush()
    shard.machine.contexts.clear()
    shard.apply(NoteArchived(shard.at_ms, (Archived("c", incarnation, 3),)))
    assert meta(shard).archive.seq == 3


def test_a_purge_is_remembered_until_the_archive_has_erased_it(shard: StoredShard) -> None:
    first = meta(shard).incarnation
    assert shard.apply(Purge("c", shard.at_ms, RULES, is_archived=True))[0] == Done()
    assert isinstance(shard.apply(Purge("c", shard.at_ms, RULES, is_archived=True))[0], ErrorResult)
    shard.put()
    second = meta(shard).incarnation
    shard.apply(Purge("c", shard.at_ms, RULES, is_archived=True))
    assert list(shard.machine.erasures) == [("c", first), ("c", second)]
    shard.apply(NoteArchived(shard.at_ms, erased=(("c", first), ("never", 1))))
    assert list(shard.machine.erasures) == [("c", second)]


def test_a_new_archive_resets_the_marks(
    shard: StoredShard,
) -> None:
    def known() -> int:
        return archived_upto(meta(shard), shard.machine.archive_epoch)

    assert shard.apply(UseArchive(shard.at_ms, "first")) == (Done(), None)
    note(shard, 2)
    assert known() == 2
    assert shard.apply(UseArchive(shard.at_ms, "first")) == (Done(), None)
    assert known() == 2
    assert shard.apply(UseArchive(shard.at_ms, "second")) == (Done(), None)
    assert known() == 0
    note(shard, 1)
    assert known() == 1
    shard.forget()
    assert known() == 1


def test_h6_another_archive_is_refused_after_a_trim(shard: StoredShard) -> None:
    shard.apply(UseArchive(shard.at_ms, "first"))
    shard.put(strategy="last_n", config=b'{"limit":1}')
    mark = Archived("c", meta(shard).incarnation, 3, 0, 1)
    shard.apply(NoteArchived(shard.at_ms, (mark,)))
    assert meta(shard).archive.trimmed_seq == 1
    error, _ = shard.apply(UseArchive(shard.at_ms, "second"))
    assert isinstance(error, ErrorResult)
    assert "exist only in archive first," in error.message
    assert shard.machine.archive_id == "first"
    assert shard.apply(UseArchive(shard.at_ms, "first")) == (Done(), None)


class TrimmedShard(StoredShard):
    """A shard whose old messages are only in an archive. The archive is another shard, which keeps
    everything."""

    def __init__(self, archive: StoredShard) -> None:
        super().__init__()
        self.archive = archive

    def history_rows(
        self, context: Context, first: int, last: int
    ) -> list[tuple[int, bytes, bytes]]:
        self.archive.flush()
        trimmed = min(context.meta.archive.trimmed_seq, last)
        cold = self.archive.rows(context.ordinal, [(first, trimmed)])
        return cold + self.rows(context.ordinal, [(max(first, trimmed + 1), last)])

    def hot(self, context_id: str = "c") -> list[int]:
        """The seqs of a context whose rows are stored."""
        self.flush()
        context = self.context(context_id)
        assert context is not None
        return [key & 0xFFFFFFFF for key in sorted(self.messages) if key >> 32 == context.ordinal]

    def trim(self, upto: int, archived: int | None = None, context_id: str = "c") -> None:
        context = self.context(context_id)
        assert context is not None
        seq = upto if archived is None else archived
        self.apply(
            NoteArchived(
                self.at_ms, (Archived(context_id, context.meta.incarnation, seq, 0, upto),)
            )
        )


def pair() -> tuple[StoredShard, TrimmedShard]:
    whole = StoredShard()
    return whole, TrimmedShard(whole)


def each(shards: Sequence[StoredShard], name: str, *arguments: object, **named: object) -> object:
    """Call the same method of all shards. Their responses must be equal."""
    responses = [getattr(shard, name)(*arguments, **named) for shard in shards]
    assert all(response == responses[0] for response in responses)
    return responses[0]


@pytest.mark.parametrize(
    ("archived", "asked", "trimmed"),
    [(5, 3, 3), (5, 5, 5), (3, 5, 3), (0, 5, 0), (5, 0, 0), (9, 9, 0)],
)
def test_h6_a_trim_removes_only_confirmed_messages(archived: int, asked: int, trimmed: int) -> None:
    shards = pair()
    each(shards, "put", strategy="last_n", config=b'{"limit":1}')
    each(shards, "append", *(user() for _ in range(6)))
    shard = shards[1]
    shard.trim(asked, archived)
    context = shard.context("c")
    assert context is not None
    assert context.meta.archive.trimmed_seq == trimmed
    assert shard.hot() == [seq for seq in range(1, 7) if seq > trimmed or seq in shard.seqs()]
    assert 2 not in shard.seqs()


def test_a_trim_changes_no_version_revision_or_time() -> None:
    shards = pair()
    each(shards, "put", strategy="last_n", config=b'{"limit":2}')
    each(shards, "append", *(user() for _ in range(6)))
    context = shards[1].context("c")
    assert context is not None
    before = context.meta.version, context.meta.revision, context.meta.updated_at_ms
    shards[1].trim(4)
    assert (context.meta.version, context.meta.revision, context.meta.updated_at_ms) == before


def test_messages_in_the_window_stay_until_a_later_trim() -> None:
    shards = pair()
    each(shards, "put", strategy="last_n", config=b'{"limit":2}')
    each(shards, "append", system(), *(user() for _ in range(5)))
    shard = shards[1]
    shard.trim(6)
    assert shard.hot() == [1, 5, 6]
    shard.forget()
    assert shard.seqs() == [1, 5, 6]
    shards[0].apply(NoteArchived(shard.at_ms))
    each(shards, "append", user(), user())
    assert shard.seqs() == [1, 7, 8]
    assert shard.hot() == [1, 5, 6, 7, 8]
    shard.trim(7)
    assert shard.hot() == [1, 7, 8]


def test_pinning_an_archived_message_makes_its_unit_hot_again() -> None:
    shards = pair()
    each(shards, "put", strategy="last_n", config=b'{"limit":1}')
    each(shards, "append", user(), call("a"), result("a"), user(), user(), user())
    shard = shards[1]
    shard.trim(4)
    assert shard.hot() == [5, 6]
    shards[0].apply(NoteArchived(shard.at_ms))
    each(shards, "pin", 3)
    assert shard.hot() == [2, 3, 5, 6]
    shard.forget()
    assert shard.window_bytes() == shards[0].window_bytes()
    each(shards, "pin", 3, False)
    shard.trim(5)
    assert shard.hot() == [seq for seq in shard.seqs() if seq is not None]


def test_a_window_is_rebuilt_from_archived_messages() -> None:
    shards = pair()
    each(shards, "put", strategy="last_n", config=b'{"limit":1}')
    each(shards, "append", *(user() for _ in range(8)))
    shard = shards[1]
    shard.trim(7)
    shards[0].apply(NoteArchived(shard.at_ms))
    each(shards, "put", strategy="last_n", config=b'{"limit":5}')
    each(shards, "rebuild")
    assert shard.seqs() == [4, 5, 6, 7, 8]
    assert shard.hot() == [4, 5, 6, 7, 8]


@pytest.mark.slow
@pytest.mark.full
@settings(max_examples=examples(300), suppress_health_check=list(HealthCheck))
@given(moves=logs(60), seed=st.integers(0, 2**32 - 1))
def test_h6_a_trimmed_shard_responds_like_a_complete_one(moves: list[Step], seed: int) -> None:
    """The same random log on three shards: one keeps everything and two are trimmed at random. One
    of the two also drops its memory and restarts."""
    whole = StoredShard()
    steady, restless = TrimmedShard(whole), TrimmedShard(whole)
    rng = Random(seed)
    for move in moves:
        if pause := rng.choice(("", "", "", "flush", "forget", "restart")):
            getattr(restless, pause)()
        if rng.random() < 0.3:
            _trim_somewhere(rng, whole, (steady, restless))
        responses = [perform(shard, move) for shard in (whole, steady, restless)]
        assert responses[0] == responses[1] == responses[2]
        for name in ("c", "d"):
            if whole.context(name) is not None:
                assert (
                    whole.window_bytes(name)
                    == steady.window_bytes(name)
                    == restless.window_bytes(name)
                )
    for shard in (steady, restless):
        _check_rows(whole, shard)
    assert steady.dump() == restless.dump(), "the stored rows must follow from the log alone (W5)"


def _trim_somewhere(rng: Random, whole: StoredShard, trimmed: Sequence[TrimmedShard]) -> None:
    context_id = rng.choice(("c", "d"))
    context = whole.context(context_id)
    last_seq = context.meta.last_seq if context is not None else 0
    incarnation = context.meta.incarnation if context is not None else 1
    mark = Archived(
        context_id, incarnation, rng.randint(0, last_seq), 0, rng.randint(0, last_seq + 2)
    )
    for shard in trimmed:
        shard.apply(NoteArchived(shard.at_ms, (mark,)))
    whole.apply(NoteArchived(whole.at_ms))


def _check_rows(whole: StoredShard, shard: TrimmedShard) -> None:
    whole.flush()
    shard.flush()
    kept = 0
    for name in ("c", "d"):
        context = shard.context(name)
        if context is None:
            continue
        held = {item.seq for item in context.window.items if type(item) is MessageItem}
        for seq in range(1, context.meta.last_seq + 1):
            key = context.ordinal << 32 | seq
            if seq > context.meta.archive.trimmed_seq or seq in held:
                assert shard.messages[key] == whole.messages[key]
            kept += key in shard.messages
    assert kept == len(shard.messages), "rows that belong to no context"
