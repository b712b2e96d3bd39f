"""The archive in Postgres: rows never change, and replaced leaders cannot write."""

import asyncio
from typing import Any

import asyncpg
import msgspec
import pytest

from context_node.jobs.archive.batches import BatchLimits
from context_node.jobs.archive.errors import ArchiveError, Fenced, MessagesMissing
from context_node.jobs.archive.postgres import ROWS_AT_ONCE, Postgres
from context_node.jobs.archive.rows import fits_jsonb, joined_columns
from support.archive.archive_rows import (
    CLUSTER,
    archive,
    mark,
    message,
    query,
    read,
    run,
    until_found,
)


def watched(postgres: Postgres, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The ways in which messages are written from now on: "batch" for one statement, "any" for a
    step that expects existing rows."""
    ways: list[str] = []
    put, add = postgres._put_messages, postgres._add

    async def watch(connection: Any, messages: Any) -> bool:
        ways.append("any")
        return await put(connection, messages)

    async def watch_batch(*batch: Any) -> bool:
        ways.append("batch")
        return await add(*batch)

    monkeypatch.setattr(postgres, "_put_messages", watch)
    monkeypatch.setattr(postgres, "_add", watch_batch)
    return ways


@pytest.mark.slow
def test_a_message_written_twice_is_stored_once_byte_for_byte(dsn: str) -> None:
    async def check(postgres: Postgres) -> None:
        first, second = message(1, '  spaces \t and "quotes" 🙂 '), message(2)
        await postgres.write(3, 1, [first, second], [mark("talk", 7, 2)])
        # Another leader writes an existing row again, and a new one.
        await postgres.write(3, 2, [second, message(3)], [mark("talk", 7, 3)])
        assert await read(postgres, "talk", 7, 1, 10) == [
            (1, first.raw),
            (2, second.raw),
            (3, message(3).raw),
        ]
        assert await read(postgres, "talk", 7, 2, 3, bytes_max=1) == [(2, second.raw)]
        newest = [(3, message(3).raw), (2, second.raw)]
        assert (
            await read(postgres, "talk", 7, 1, 3, bytes_max=len(second.raw) + 1, descending=True)
            == newest
        )
        rows = await query(
            dsn,
            "SELECT seq, role, token_count, body->'parts'->0->>'text' FROM contextstore.messages "
            "ORDER BY seq",
        )
        assert rows[0] == (1, "user", 3, '  spaces \t and "quotes" 🙂 ')
        assert await query(
            dsn, "SELECT context_id, shard, archived_seq FROM contextstore.contexts"
        ) == [("talk", 3, 3)]

    run(dsn, check)


@pytest.mark.slow
def test_after_a_good_batch_the_next_one_is_expected_to_be_new(
    dsn: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check(postgres: Postgres) -> None:
        ways = watched(postgres, monkeypatch)
        texts = [
            "first",
            '  spaces \t and "quotes" 🙂 ',
            "a NUL \x00 which jsonb cannot store",
            "back\\slash \\N \n line",
            "",
        ]
        said = [message(index, text) for index, text in enumerate(texts, 1)]
        await postgres.write(3, 1, said[:1], [mark("talk", 7, 1)])
        await postgres.write(3, 1, said[1:], [mark("talk", 7, 5)])
        assert ways == ["any", "batch"]
        assert await read(postgres, "talk", 7, 1, 10) == [(one.seq, one.raw) for one in said]
        rows = await query(
            dsn, "SELECT body->'parts'->0->>'text' FROM contextstore.messages ORDER BY seq"
        )
        assert [row[0] for row in rows] == [None if "\x00" in text else text for text in texts]

    run(dsn, check)


@pytest.mark.slow
def test_rows_that_were_expected_to_be_new_but_exist_are_left_unchanged(
    dsn: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They come from a batch whose commit was not confirmed. Different rows, from a restored
    archive, are an error."""

    async def check(postgres: Postgres) -> None:
        ways = watched(postgres, monkeypatch)
        await postgres.write(3, 1, [message(1)], [mark("talk", 7, 1)])
        await postgres.write(3, 1, [message(1), message(2)], [mark("talk", 7, 2)])
        assert ways == ["any", "batch", "any"]
        assert [row[0] for row in await read(postgres, "talk", 7, 1, 10)] == [1, 2]
        # After a batch with existing rows, the next one may have some too.
        await postgres.write(3, 1, [message(2), message(3)], [mark("talk", 7, 3)])
        await postgres.write(3, 1, [message(4)], [mark("talk", 7, 4)])
        await postgres.write(3, 1, [message(5)], [mark("talk", 7, 5)])
        assert ways[3:] == ["any", "any", "batch"]
        with pytest.raises(ArchiveError, match="different messages 5") as found:
            await postgres.write(
                3, 1, [message(5, "not what is there"), message(6)], [mark("talk", 7, 6)]
            )
        assert found.value.cause == "differs"
        assert [row[0] for row in await read(postgres, "talk", 7, 1, 10)] == [1, 2, 3, 4, 5], (
            "nothing is added or lost"
        )
        # After a failure and in another term, rows may exist.
        await postgres.write(3, 1, [message(6)], [mark("talk", 7, 6)])
        await postgres.write(3, 2, [message(7)], [mark("talk", 7, 7)])
        assert ways[6:] == ["batch", "any", "any", "any"]
        assert [row[0] for row in await read(postgres, "talk", 7, 1, 10)] == list(range(1, 8))

    run(dsn, check)


@pytest.mark.slow
def test_a_batch_in_one_statement_writes_the_same_rows_as_steps_do(
    dsn: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In every column, for several contexts, one of them without new messages, and for many kinds
    of text."""
    texts = [
        "",
        "a",
        "a\\x1eb",
        "\x1e",
        "{1,2}",
        "\x00",
        "\\u0000",
        "NULL",
        "null",
        "ümlaut \U0001f642",
        "'; --",
        "x" * 5_000,
        "\n\t",
    ]

    async def check(postgres: Postgres) -> None:
        for way in ("steps", "batch"):
            await postgres.write(
                0, 1, [message(1, context_id=f"{way}-a")], [mark(f"{way}-a", 7, 1)]
            )
            with monkeypatch.context() as patched:
                if way == "steps":
                    patched.setattr(postgres, "_likely_new", {})
                ways = watched(postgres, patched)
                said = [
                    message(seq, text, f"{way}-a", role="a" * seq, tokens=seq**9)
                    for seq, text in enumerate(texts, 2)
                ]
                said += [message(1, "b", f"{way}-c", tokens=0)]
                marks = [
                    mark(f"{way}-a", 7, len(texts) + 1),
                    mark(f"{way}-b", 7, 0),
                    mark(f"{way}-c", 7, 1),
                ]
                await postgres.write(0, 1, said, marks)
                assert ways == (["batch"] if way == "batch" else ["any"])
        # The digest at the beginning of node_data depends on the id.
        columns = "incarnation, seq, role, token_count, inserted_at, body::text, raw"
        columns += ", substr(node_data, 9)"
        asked = (
            f"SELECT substr(context_id, 7), {columns} FROM contextstore.messages"
            " WHERE context_id LIKE '%s-%%' ORDER BY 1, 2, 3"
        )
        steps, batch = [await query(dsn, asked % way) for way in ("steps", "batch")]
        assert batch == steps and len(batch) == len(texts) + 2
        assert [row[5].isoformat() for row in batch[:2]] == [
            "2030-01-01T00:00:01.123001+00:00",
            "2030-01-01T00:00:02.123002+00:00",
        ]
        assert sum(row[6] is None for row in batch) == 1

    run(dsn, check)


def test_a_batch_that_is_not_in_order_is_not_joined() -> None:
    """It is then written in steps."""
    first, second = (
        [message(seq) for seq in (1, 2, 3)],
        [message(seq, context_id="other") for seq in (5, 6)],
    )
    marks = [mark("talk", 7, 3), mark("other", 7, 6)]
    assert (joined := joined_columns(first + second, marks)) is not None
    assert (
        joined[0] == [0, 4]
        and joined[1][0].split("\x1e") == [one.raw.decode() for one in first]
        and joined[-1] == [None, None]
    )
    separator = msgspec.structs.replace(first[1], raw=b'"\x1e"')
    role = msgspec.structs.replace(
        first[1], columns=msgspec.structs.replace(first[1].columns, role="a\x1eb")
    )
    for messages, contexts in (
        (second + first, marks),
        (first + second, marks[::-1]),
        (first + second, marks[:1]),
        (first[::2] + second, marks),
        ([first[0], first[0], first[2], *second], marks),
        (first[:2] + second, marks),
        (first, []),
        ([first[0], separator, first[2], *second], marks),
        ([first[0], role, first[2], *second], marks),
        ([*first, message(4)], [mark("talk", 7, 3)]),
        (first, [mark("talk", 8, 3)]),
        ([first[0], message(2, incarnation=6), first[2], *second], marks),
        (
            [first[0], message(2, context_id="other"), first[2]],
            [mark("talk", 7, 3), mark("other", 7, 2)],
        ),
        (
            [
                msgspec.structs.replace(
                    first[0], columns=msgspec.structs.replace(first[0].columns, role="")
                )
            ],
            [mark("talk", 7, 1)],
        ),
    ):
        assert joined_columns(messages, contexts) is None


@pytest.mark.slow
def test_text_that_jsonb_cannot_store_is_kept_in_raw_only(dsn: str) -> None:
    async def check(postgres: Postgres) -> None:
        texts = ["a \x00 b", "a backslash before it: \\u0000", "\\\x00", "a pair \U0001f642"]
        given = [message(seq, text) for seq, text in enumerate(texts, 1)]
        assert [fits_jsonb(one.raw) for one in given] == [False, True, False, True]
        await postgres.write(0, 1, given, [mark("talk", 7, 4)])
        assert [raw for _, raw in await read(postgres, "talk", 7, 1, 4)] == [
            one.raw for one in given
        ]
        rows = await query(dsn, "SELECT body IS NULL FROM contextstore.messages ORDER BY seq")
        assert rows == [(True,), (False,), (True,), (False,)]

    run(dsn, check)


@pytest.mark.slow
def test_a_replaced_leader_cannot_write_or_erase(dsn: str) -> None:
    async def check(postgres: Postgres) -> None:
        await postgres.write(0, 5, [message(1)], [mark("talk", 7, 1)])
        with pytest.raises(Fenced):
            await postgres.write(0, 4, [message(2)], [mark("talk", 7, 2)])
        with pytest.raises(Fenced):
            await postgres.erase(0, 4, [("talk", 7)])
        await postgres.write(1, 1, [message(1, context_id="other")], [mark("other", 7, 1)])
        assert len(await read(postgres, "talk", 7, 1, 10)) == 1

    run(dsn, check)


def test_an_open_transaction_of_an_old_leader_cannot_commit_after_a_newer_one(dsn: str) -> None:
    """It holds the shard's fence, so the newer leader waits. After the newer leader has raised the
    fence, the old one is refused."""

    async def check(postgres: Postgres) -> None:
        async with postgres._fenced(0, 1):
            newer = asyncio.create_task(postgres.write(0, 2, [message(1)], [mark("talk", 7, 1)]))
            done, _ = await asyncio.wait({newer}, timeout=0.5)
            assert not done, "the newer leader did not wait"
        await newer
        with pytest.raises(Fenced):
            await postgres.write(0, 1, [message(2)], [])

    run(dsn, check)


@pytest.mark.slow
def test_a_batch_in_one_statement_is_fenced_and_checked_like_steps(
    dsn: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is refused, waits and is rolled back in the same cases."""

    async def check(postgres: Postgres) -> None:
        ways = watched(postgres, monkeypatch)
        other = archive(dsn)
        await other.open(CLUSTER)
        everything = (
            "SELECT context_id, seq FROM contextstore.messages"
            " UNION ALL SELECT context_id, -archived_seq FROM contextstore.contexts"
        )
        await postgres.write(0, 1, [message(1)], [mark("talk", 7, 1)])
        before = sorted(await query(dsn, everything))
        # The archive has less than the mark claims.
        missing = msgspec.structs.replace(mark("talk", 7, 3), held=2)
        unknown = msgspec.structs.replace(mark("lost", 9, 5), held=4)
        with pytest.raises(MessagesMissing) as error:
            await postgres.write(0, 1, [message(3)], [missing, unknown])
        assert error.value.held == {"talk": 1, "lost": 0}
        assert sorted(await query(dsn, everything)) == before
        # The write waits for the transaction that holds the fence, and is then repeated in steps.
        await postgres.write(0, 1, [message(2)], [mark("talk", 7, 2)])
        async with other._fenced(0, 1):
            waiting = asyncio.create_task(postgres.write(0, 1, [message(3)], [mark("talk", 7, 3)]))
            done, _ = await asyncio.wait({waiting}, timeout=0.5)
            assert not done, "it did not wait for the fence"
        await waiting
        assert [seq for seq, _ in await read(postgres, "talk", 7, 1, 10)] == [1, 2, 3]
        # A newer leader takes over during the wait.
        before = sorted(await query(dsn, everything))
        async with other._fenced(0, 2):
            waiting = asyncio.create_task(postgres.write(0, 1, [message(4)], [mark("talk", 7, 4)]))
            done, _ = await asyncio.wait({waiting}, timeout=0.5)
            assert not done
        with pytest.raises(Fenced):
            await waiting
        assert sorted(await query(dsn, everything)) == before
        assert ways == ["any", "batch", "any", "batch", "any", "batch"]
        await other.close()

    run(dsn, check)


@pytest.mark.slow
def test_an_abandoned_batch_cannot_write_after_a_later_erasure(dsn: str) -> None:
    """Postgres runs the statement only after its context was erased."""

    async def check(postgres: Postgres) -> None:
        await postgres.write(0, 1, [message(1)], [mark("talk", 7, 1)])
        locker = await asyncpg.connect(dsn)
        lock = locker.transaction()
        await lock.start()
        # CREATE INDEX takes this lock. Every write waits for it first.
        await locker.execute("LOCK TABLE contextstore.messages IN SHARE MODE")
        running = (
            "SELECT count(*) FROM pg_stat_activity"
            " WHERE query LIKE '%fences%' AND query NOT LIKE '%pg_stat%' AND state = 'active'"
        )
        given_up = asyncio.create_task(postgres.write(0, 1, [message(2)], [mark("talk", 7, 2)]))
        await until_found(dsn, running, [(1,)])
        given_up.cancel()
        await asyncio.wait({given_up})
        erasing = asyncio.create_task(postgres.erase(0, 1, [("talk", 7)]))
        deleting = (
            "SELECT count(*) FROM pg_stat_activity"
            " WHERE query LIKE '%DELETE%' AND wait_event_type = 'Lock'"
        )
        await until_found(dsn, deleting, [(1,)])
        assert await query(dsn, running) == [(1,)], "Postgres still runs the abandoned statement"
        await lock.rollback()
        await locker.close()
        await erasing
        await until_found(dsn, running, [(0,)])
        assert (
            await query(
                dsn,
                "SELECT context_id FROM contextstore.messages UNION SELECT context_id FROM "
                "contextstore.contexts",
            )
            == []
        )

    run(dsn, check)


@pytest.mark.slow
def test_a_large_batch_is_written_in_parts_and_in_one_statement_if_new(
    dsn: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check(postgres: Postgres) -> None:
        ways, most = watched(postgres, monkeypatch), BatchLimits().messages
        for first in (1, most + 1):
            last = first + most - 1
            await postgres.write(
                0, 1, [message(seq) for seq in range(first, last + 1)], [mark("talk", 7, last)]
            )
        assert ways == ["any"] * (most // ROWS_AT_ONCE) + ["batch"]
        assert await query(dsn, "SELECT count(*), max(seq) FROM contextstore.messages") == [
            (2 * most, 2 * most)
        ]

    run(dsn, check)


def test_erasing_removes_exactly_one_incarnation(dsn: str) -> None:
    async def check(postgres: Postgres) -> None:
        old, new = message(1), message(1, "again", incarnation=9)
        await postgres.write(0, 1, [old, new], [mark("talk", 7, 1), mark("talk", 9, 1)])
        await postgres.erase(0, 1, [("talk", 7), ("never there", 1)])
        assert await read(postgres, "talk", 7, 1, 1) == []
        assert await read(postgres, "talk", 9, 1, 1) == [(1, new.raw)]
        assert await query(dsn, "SELECT incarnation FROM contextstore.contexts") == [(9,)]

    run(dsn, check)
