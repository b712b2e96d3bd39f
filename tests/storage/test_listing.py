"""The index of lists: what a page reads, however large the shard is."""

from collections.abc import Iterator
from heapq import merge
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

from context_node.state.api.requests import ListContexts
from context_node.state.shard.list_filter import ListFilter, Position
from context_node.storage.databases.listing import prefix_end
from context_node.storage.databases.rows import ContextRow
from context_node.storage.databases.state_store import StateStore
from support.disks.state_changes import changes, context, open_state

CONTEXTS, PAGE = 6_000, 5

STEPS_MAX = 6_000
"""Instructions of SQLite for a page. A scan takes at least five for each context."""


def chat(number: int) -> ContextRow:
    """Half of the chats belong to one user, and the oldest to one who has left."""
    user = "old" if number <= 40 else "many" if number % 2 else str(number % 500)
    metadata = {"user": user, "app": "shop", "pinned": number % 97 == 0}
    context_id = f"acme:{user}:x-{number * 7919 % CONTEXTS}"
    status = int(number % 2 == 1 and number > CONTEXTS // 2)
    return context(number, context_id, at=number // 3, status=status, metadata=metadata)


ROWS = [chat(number) for number in range(1, CONTEXTS + 1)]


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StateStore]:
    store = open_state(tmp_path_factory.mktemp("listing"))
    flush = changes(1)
    flush.contexts = ROWS
    store.flush(flush)
    yield store
    store.close()


def page(store: StateStore, request: ListContexts, after: Position | None) -> list[Position]:
    wanted = ListFilter(request)
    streams = [
        stream
        for search in wanted.searches()
        for stream in store.listings.streams(wanted, search, after, PAGE)
    ]
    return list(islice(merge(*streams), PAGE))


def expected(request: ListContexts) -> list[Position]:
    pairs = [f'"{name}": {text}' for name, text in request.metadata.items()]
    pairs = [pair if "pinned" in pair else pair.replace(": ", ': "') + '"' for pair in pairs]
    return sorted(
        (0 if request.order == "id" else -row.last_message_at, row.id)
        for row in ROWS
        if row.id.startswith(request.prefix)
        and request.status in ("any", ("active", "tombstoned")[row.status])
        and all(pair in row.metadata for pair in pairs)
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "asked",
    [
        {},
        {"status": "tombstoned"},
        {"status": "any", "metadata": {"user": "many"}},
        {"metadata": {"user": "many"}},
        {"metadata": {"user": "old"}},
        {"metadata": {"user": "nobody"}},
        {"metadata": {"app": "shop"}},
        {"metadata": {"app": "shop", "user": "old"}},
        {"metadata": {"user": "many", "pinned": "true"}},
        {"prefix": "acme:"},
        {"prefix": "acme:old:"},
        {"prefix": "acme:many:"},
        {"prefix": "acme:ol"},
        {"prefix": "acme:ol", "metadata": {"app": "shop"}},
        {"prefix": "acme:many:x-"},
        {"prefix": "acme:", "metadata": {"user": "42"}},
        {"order": "id", "metadata": {"user": "old"}},
        {"order": "id", "metadata": {"app": "shop"}, "status": "any"},
        {"order": "-updated_at", "metadata": {"user": "old"}},
        {"order": "-updated_at", "metadata": {"app": "shop"}},
    ],
    ids=str,
)
def test_a_page_reads_a_small_part_of_a_large_shard(
    store: StateStore, asked: dict[str, Any]
) -> None:
    request = ListContexts(**{"order": "-last_message_at", **asked})
    wanted = expected(request)
    steps: list[None] = []

    def count() -> bool:
        steps.append(None)
        return False

    store._database.set_progress_handler(count, 10)
    for start in {0, len(wanted) // 2}:
        steps.clear()
        after = wanted[start - 1] if start else None
        assert page(store, request, after) == wanted[start : start + PAGE]
        assert 10 * len(steps) <= STEPS_MAX


def test_the_index_has_no_metadata_and_nothing_of_a_deleted_context(tmp_path: Path) -> None:
    store = open_state(tmp_path)
    for index, (at, user) in enumerate([(1, "ada"), (2, "ada"), (2, "grace")], 1):
        flush = changes(index)
        flush.contexts = [context(1, "a:1", at=at, metadata={"user": user})]
        store.flush(flush)
        entries = store.query("SELECT * FROM listings", ())
        assert [(type(term), *rest) for term, *rest in entries] == [(int, 0, at, "a:1")] * 3
    flush = changes(9)
    flush.changes.purged = [1]
    store.flush(flush)
    assert store.query("SELECT * FROM listings", ()) == []
    store.close()


def test_prefixes_end_where_the_next_text_begins() -> None:
    assert prefix_end("a") == "b"
    assert prefix_end("a\U0010ffff") == "b"
    assert prefix_end("\ud7ff") == "\ue000"
    assert prefix_end("\U0010ffff") is None
    assert prefix_end("") is None
