"""The audit events in a state database.

SQLite numbers them in the order of the log. The newest is never deleted, so no number returns, and
times never decrease from one number to the next.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

import apsw
import msgspec

from context_node.contexts.shard.audit import EVENTS_MAX, AuditEvent, AuditFilter

Statement = tuple[str, Sequence[Any]]

NEWEST: Final = "SELECT coalesce(max(number), 0) FROM audit"

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(AuditEvent).decode


class NumberedEvent(NamedTuple):
    """An event with its position in its shard, from 1."""

    number: int
    event: AuditEvent


def add_events(connection: apsw.Connection, events: Sequence[AuditEvent]) -> None:
    """Store events, and delete the oldest ones above `EVENTS_MAX`."""
    rows = [
        (one.at_ms, one.action, by.key_name, by.request_id, one.subject, by.prefix, _encode(one))
        for one in events
        for by in (one.actor,)
    ]
    connection.executemany("INSERT INTO audit VALUES(NULL,?,?,?,?,?,?,?)", rows)
    connection.execute(f"DELETE FROM audit WHERE number<=({NEWEST})-?", (EVENTS_MAX,))


def oldest_first(first: int, limit: int) -> Statement:
    """The query for the events from number `first` on."""
    return "SELECT number, event FROM audit WHERE number>=? ORDER BY number LIMIT ?", (first, limit)


def newest_first(
    wanted: AuditFilter, before: tuple[int, int], limit: int, *, is_in_order: bool = True
) -> Statement:
    """The query for the selected events whose (time, number) is below `before`. `is_in_order`:
    whether their times rise with their numbers, which saves sorting them."""
    where = ["(at, number)<(?, ?)", "at>=?", "substr(prefix, 1, ?)=?"]
    values: list[Any] = [*before, wanted.since_ms, len(wanted.prefix), wanted.prefix]
    for column, value in (
        ("action", wanted.action),
        ("key_name", wanted.key_name),
        ("request_id", wanted.request_id),
        ("subject", wanted.subject),
    ):
        if value:
            where.append(f"{column}=?")
            values.append(value)
    selected = f"SELECT number, event FROM audit WHERE {' AND '.join(where)}"
    order = "number DESC" if is_in_order else "at DESC, number DESC"
    return f"{selected} ORDER BY {order} LIMIT ?", (*values, limit)


def read_events(rows: Iterable[Sequence[Any]]) -> list[NumberedEvent]:
    """The result of one of the queries."""
    return [NumberedEvent(number, _decode(data)) for number, data in rows]
