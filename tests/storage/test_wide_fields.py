"""Contexts with very many fields of metadata are found by an index of their own."""

from heapq import merge
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from context_node.state.api.requests import ListContexts
from context_node.state.shard.list_filter import ListFilter
from context_node.storage import wide_fields
from context_node.storage.databases import listing
from context_node.storage.databases.state_store import StateStore
from support.disks.state_changes import changes, context, open_state

CROWD = {f"~member:user-{number}": True for number in range(40)}
VALUES = {
    "ann": "ann", "": "", "42": 42, "42.0": 42, "7": 7.0, "0.1": 0.1, "1e22": 1e22, "true": True,
    "null": None, "x" * 99: "x" * 99, "a\0b": "a\0b", str(2**64): 2**64, "-5": -5, "007": "007",
}  # fmt: skip


def found(store: StateStore, **asked: Any) -> list[str]:
    wanted = ListFilter(ListContexts(**asked))
    searches = wanted.searches()
    streams = [store.listings.streams(wanted, search, None, 20) for search in searches]
    return [id for _, id in islice(merge(*[one for some in streams for one in some]), 20)]


def store_rows(store: StateStore, index: int, *metadata: dict[str, Any], first: int = 1) -> None:
    flush = changes(index)
    flush.contexts = [
        context(number, f"chat-{number}", at=number, metadata=fields)
        for number, fields in enumerate(metadata, first)
    ]
    store.flush(flush)


@pytest.mark.parametrize("sorted_max", [1, 256])
@pytest.mark.parametrize("order", ["id", "-last_message_at", "-updated_at"])
def test_each_kind_of_value_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, order: str, sorted_max: int
) -> None:
    monkeypatch.setattr(listing, "SORTED_MAX", sorted_max)
    store = open_state(tmp_path)
    store_rows(store, 1, *[CROWD | {"key": value, "org": "acme"} for value in VALUES.values()])
    for number, text in enumerate(VALUES, 1):
        wanted = {"org": "acme", "key": text}
        assert f"chat-{number}" in found(store, metadata=wanted, order=order, user="user-3"), text
    assert found(store, metadata={"key": "ann"}, order=order) == ["chat-1"]
    assert found(store, metadata={"key": "ann"}, order=order, user="eve") == []
    store.close()


def test_the_index_follows_each_change_and_the_migration_fills_it(tmp_path: Path) -> None:
    store, entries = open_state(tmp_path), "SELECT * FROM wide_fields"
    for index, metadata in enumerate([CROWD, {"user": "ann"}, CROWD | {"user": "bob"}], 1):
        store_rows(store, index, metadata)
        kept = store.query(entries, ())
        assert len(kept) == (len(metadata) if len(metadata) > 1 else 0)
    store._database.execute(wide_fields.DOWN + wide_fields.UP)
    assert store.query(entries, ()) == kept
    flush = changes(9)
    flush.changes.purged = [1]
    store.flush(flush)
    assert store.query(entries, ()) == []
    store.close()


@pytest.mark.slow
def test_a_list_takes_the_same_steps_beside_large_chats_of_strangers(tmp_path: Path) -> None:
    store, counts = open_state(tmp_path), []
    store_rows(store, 1, {"user": "bob"}, CROWD | {"user": "ann", "~member:bob": True})
    for index, strangers in (2, 10), (3, 2_000):
        store_rows(store, index, *[CROWD | {"user": "eve"}] * strangers, first=3)
        steps: list[None] = []
        store._database.set_progress_handler(lambda steps=steps: bool(steps.append(None)), 1)
        assert found(store, user="bob", order="-last_message_at") == ["chat-2", "chat-1"]
        store._database.set_progress_handler(None)
        counts.append(len(steps))
    assert counts[1] <= counts[0] * 1.1
    store.close()
