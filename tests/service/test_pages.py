"""Pages, tails, exports and lists contain every message and context once, whether it is in memory
or in the database."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from context_node.cluster.replication import local_history
from context_node.service import history
from context_node.service.lookups import find_context
from context_node.service.reads import reads
from context_node.state.api.requests import Append, ListContexts, PutContext, ReadWindow
from context_node.state.api.views import Page
from support.api.service_calls import append, list_ids, message
from support.nodes.in_process import BY_HAND, EAGER, NodeLife, life, run

Query = tuple[str, int | None, int, bool]
"""`page` or `tail`, the seq or offset, the limit, and whether the page is descending."""

pages = st.one_of(
    st.tuples(
        st.just("page"),
        st.one_of(st.none(), st.integers(-40, 45)),
        st.integers(1, 40),
        st.booleans(),
    ),
    st.tuples(st.just("tail"), st.integers(0, 45), st.integers(1, 40), st.just(False)),
)


def seqs(page: Page) -> list[int]:
    return [json.loads(body)["seq"] for body in page.messages]


def expected(last_seq: int, query: Query) -> tuple[list[int], int | None]:
    """The seqs of a page and the first seq of the next, computed from a plain list."""
    name, at, limit, descending = query
    everything = list(range(1, last_seq + 1))
    if name == "tail":
        assert at is not None
        rest = everything[: max(0, last_seq - at)]
        found = rest[-limit:]
        return found, rest[-limit - 1] if len(rest) > limit else None
    start = at if at is not None else (last_seq if descending else 1)
    if start < 0:
        start = max(1, last_seq + 1 + start)
    rest = (
        [seq for seq in everything if seq <= start][::-1]
        if descending
        else [seq for seq in everything if seq >= start]
    )
    return rest[:limit], rest[limit] if len(rest) > limit else None


async def ask(node: NodeLife, query: Query) -> Page:
    name, at, limit, descending = query
    if name == "tail":
        assert at is not None
        return await node.service.reads.tail("c", at, limit)
    return await node.service.reads.page("c", at, limit, descending)


@pytest.mark.slow
@pytest.mark.full
@settings(max_examples=50, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    stored=st.integers(0, 20),
    fresh=st.integers(0, 20),
    queries=st.lists(pages, min_size=5, max_size=30),
)
def test_h2_pages_join_messages_of_the_database_and_of_memory(
    tmp_path_factory: Any, stored: int, fresh: int, queries: list[Query]
) -> None:
    """H1, H2: a page that spans both equals the page of a plain list."""
    directory = tmp_path_factory.mktemp("pages")

    async def check() -> None:
        node = await life(directory, maintenance=BY_HAND, shards=1).start()
        await node.service.writes.put_context("c", PutContext())
        for count in (stored, fresh):
            if count:
                await append(node.service, "c", *[f"m{number}" for number in range(count)])
            if count is stored:
                await node.flush_all()
        for query in queries:
            page = await ask(node, query)
            assert (seqs(page), page.next_seq) == expected(stored + fresh, query), query
            assert page.last_seq == stored + fresh
        await node.stop()

    run(check())


def test_s2_a_long_page_reads_a_bounded_number_of_rows_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A page that ends early because of its size does not read all requested rows first."""
    monkeypatch.setattr(reads, "PAGE_BYTES_MAX", 3_000)
    monkeypatch.setattr(local_history, "ROWS_PER_QUERY", 10)
    limits: list[int] = []

    async def check() -> None:
        node = await life(tmp_path, shards=1).start()
        await append(node.service, "c", *["some words"] * 500)
        await node.flush_all()
        store = node.replicas[0].store
        page = store.page
        monkeypatch.setattr(
            store, "page", lambda *arguments: limits.append(arguments[3]) or page(*arguments)
        )
        for descending in (False, True):
            limits.clear()
            found = await node.service.reads.page("c", None, 500, descending)
            assert 10 < len(found.messages) < 40
            assert max(limits) == 10 and sum(limits) <= len(found.messages) + 10
        await node.stop()

    run(check())


def test_a_page_of_large_messages_ends_early_and_names_the_next_seq(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reads, "PAGE_BYTES_MAX", 20_000)
    size = reads.PAGE_BYTES_MAX // 4

    async def check() -> None:
        node = await life(tmp_path, maintenance=BY_HAND).start()
        for number in range(10):
            await node.service.appends.append(
                "c", Append([message("x" * size, token_count=1)], create=True)
            )
            if number == 5:
                await node.flush_all()
        for descending in (False, True):
            found: list[int] = []
            start: int | None = None
            calls = 0
            while start is not None or not calls:
                page = await node.service.reads.page("c", start, 1000, descending)
                assert sum(map(len, page.messages)) <= reads.PAGE_BYTES_MAX + size + 1000
                found += seqs(page)
                start, calls = page.next_seq, calls + 1
            assert found == (list(range(10, 0, -1)) if descending else list(range(1, 11)))
            assert calls >= 3
        await node.stop()

    run(check())


def test_h1_an_export_contains_the_history_at_its_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Flushes and appends during an export neither remove nor repeat messages."""
    monkeypatch.setattr(reads, "EXPORT_BYTES", 5_000)

    async def check() -> None:
        node = await life(tmp_path, maintenance=BY_HAND).start()
        count = 617
        for first in range(0, count, 100):
            await append(
                node.service,
                "c",
                *[f"m{number}" for number in range(first, min(first + 100, count))],
            )
        chunks = []
        async for chunk in node.service.reads.export("c"):
            chunks.append(chunk)
            await append(node.service, "c", "later")
            await node.flush_all()
            node.forget_all()
        assert len(chunks) > 10 and max(map(len, chunks)) < 6_000
        lines = b"".join(chunks).splitlines()
        assert [json.loads(line)["seq"] for line in lines] == list(range(1, count + 1))
        await node.stop()

    run(check())


def test_an_export_of_a_purged_context_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reads, "EXPORT_BYTES", 1_000)

    async def check() -> None:
        node = await life(tmp_path).start()
        await append(node.service, "c", *["x"] * 100)
        export = node.service.reads.export("c")
        first = await anext(export)
        assert 1 < len(first.splitlines()) < 20
        await node.service.writes.purge_context("c")
        await append(node.service, "c", *["new"] * 200)
        assert [chunk async for chunk in export] == []
        await node.stop()

    run(check())


async def walk(
    node: NodeLife, limit: int, between: Callable[[], Awaitable[None]], **request: Any
) -> list[str]:
    found: list[str] = []
    cursor: str | None = None
    while True:
        views, cursor = await node.service.lists.list_contexts(
            ListContexts(limit=limit, cursor=cursor, **request)
        )
        found += [view.id for view in views]
        if cursor is None:
            return found
        await between()


@pytest.mark.slow
def test_a_list_contains_every_context_of_all_shards_once(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path, shards=5, maintenance=BY_HAND).start()
        ids = [f"user-{number:03}" for number in range(97)]
        for number, context_id in enumerate(ids):
            await node.service.writes.put_context(
                context_id, PutContext(metadata={"parity": "odd" if number % 2 else "even"})
            )
        by_update = sorted(ids, key=lambda one: -int(one[5:]))

        async def nothing() -> None:
            pass

        for limit in (1, 7, 96, 97, 98, 1000):
            assert await walk(node, limit, nothing) == ids
            assert await walk(node, limit, nothing, order="-updated_at") == by_update
        assert await walk(node, 10, nothing, prefix="user-01") == [
            f"user-01{digit}" for digit in range(10)
        ]
        assert await walk(node, 10, nothing, metadata={"parity": "odd"}) == ids[1::2]
        await node.stop()

    run(check())


def test_paging_through_a_list_that_changes_finds_every_lasting_context_once(
    tmp_path: Path,
) -> None:
    """With order=id, a context that exists from the first page to the last appears exactly once."""

    async def check() -> None:
        node = await life(tmp_path, shards=3, maintenance=EAGER).start()
        stay = [f"s{number:02}" for number in range(40)]
        for context_id in stay:
            await append(node.service, context_id)
        step = 0

        async def change() -> None:
            nonlocal step
            step += 1
            await append(node.service, f"s{step % 40:02}x")
            await append(node.service, stay[step * 7 % 40])
            if step % 3 == 0:
                await node.service.writes.purge_context(f"s{step % 40:02}x")

        found = await walk(node, 3, change)
        assert [one for one in found if one in stay] == stay
        assert len(found) == len(set(found))
        assert step >= 13
        await node.stop()

    run(check())


def test_h5_a_list_contains_writes_that_are_not_in_the_database_yet(tmp_path: Path) -> None:

    async def check() -> None:
        node = await life(tmp_path, maintenance=BY_HAND).start()
        for number in range(12):
            await append(node.service, f"c{number:02}")
            assert await list_ids(node.service) == [f"c{one:02}" for one in range(number + 1)]
        await node.service.writes.delete_context("c03")
        assert "c03" not in await list_ids(node.service)
        assert await list_ids(node.service, status="tombstoned") == ["c03"]
        views, _ = await node.service.lists.list_contexts(ListContexts(prefix="c04"))
        assert views[0] == await node.service.reads.get_context("c04")
        await node.stop()

    run(check())


@pytest.mark.slow
def test_h5_a_read_under_load_contains_every_earlier_append(tmp_path: Path) -> None:
    """H1, H5: also while the node flushes and evicts contexts."""

    async def check() -> None:
        node = await life(tmp_path, maintenance=EAGER).start()

        async def one(context_id: str) -> None:
            for number in range(1, 81):
                result = await append(node.service, context_id, f"m{number}")
                assert result.last_seq == number
                if number % 5 == 0:
                    node.forget_all()
                page = await node.service.reads.page(context_id, -3, 3, False)
                assert seqs(page) == list(range(max(1, number - 2), number + 1))
                window = await node.service.windows.window(context_id, ReadWindow())
                assert window.version == number

        await asyncio.gather(*[one(f"c{number}") for number in range(8)])
        assert node.maintenance.flushes > 8
        await node.stop()

    run(check())


def test_s2_a_page_ends_early_if_its_messages_have_too_many_siblings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reads, "PAGE_SIBLINGS_MAX", 15)

    async def check() -> None:
        node = await life(tmp_path, shards=1).start()
        await append(node.service, "c", "A question.")
        for _ in range(6):
            await node.service.appends.append("c", Append([message("An answer.")], parent=1))
        page = await node.service.reads.page("c", 1, 100, False, None, "all")
        assert (seqs(page), page.next, list(page.siblings)) == ([1, 2, 3], 3, [2, 3])
        await node.stop()

    run(check())


def test_s1_many_short_ranges_of_a_history_are_read_in_slices(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slices = []

    async def next_slice() -> None:
        slices.append(1)

    async def check() -> None:
        node = await life(tmp_path).start()
        await append(node.service, "c", *map(str, range(20)))
        replica, context = await find_context(node.node.shards, "c")
        monkeypatch.setattr(history, "next_slice", next_slice)

        ranges = [(seq, seq) for seq in range(1, 20, 2)]
        rows = await node.node.histories.stored_messages(replica, context, ranges)

        assert [row.seq for row in rows] == list(range(1, 20, 2))
        assert len(slices) == 9
        assert replica.flusher.has_changes, "messages that are not stored yet come from memory"
        await node.stop()

    run(check())
