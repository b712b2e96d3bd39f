"""Stores and queries a shard's audit log, which records actions such as erasing a context.

New events are numbered from 1. Numbers are never reused, and timestamps never decrease. When the
log is full, the lowest numbers are deleted first, but no erasure that a backup lacks.

Events restored from a backup are numbered 0 and below, so that they are not mistaken for new ones.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

import apsw
import msgspec

from context_node.state.records import record_encoder
from context_node.state.shard.audit import EVENTS_MAX, AuditEvent, AuditFilter, RestoreEvents

Statement = tuple[str, Sequence[Any]]

NEWEST: Final = "SELECT coalesce(max(number), 0) FROM audit WHERE number>0"

OWN: Final = range(1, 2**63 - 1)
RESTORED: Final = range(1 - EVENTS_MAX, 1)
"""The sequence numbers reserved for audit events that were restored from a backup: 0 and below. New
events are numbered from 1."""

_encode = record_encoder(AuditEvent)
_decode = msgspec.msgpack.Decoder(AuditEvent).decode


class NumberedEvent(NamedTuple):
    """An audit event with its sequence number in its shard."""

    number: int
    event: AuditEvent


def add_events(
    connection: apsw.Connection,
    own: Sequence[AuditEvent],
    restored: Sequence[RestoreEvents],
    saved: int | None,
) -> None:
    """Store a shard's new audit events (`own`) and those `restored` from a backup. If there are
    more than `EVENTS_MAX`, the oldest are deleted, up to the number `saved` if there is one."""
    for some in restored:
        connection.execute("DELETE FROM audit WHERE number<=?", (-some.total,))
        _put(connection, some.events, some.skipped + 1 - some.total)
    _put(connection, own, connection.execute(NEWEST).get + 1)
    last = connection.execute(NEWEST).get - EVENTS_MAX
    connection.execute(
        "DELETE FROM audit WHERE number<=?", (last if saved is None else min(last, saved),)
    )


def _put(connection: apsw.Connection, events: Sequence[AuditEvent], first: int) -> None:
    rows = [
        (n, one.at_ms, one.action, by.key_name, by.request_id, one.subject, by.prefix, _encode(one))
        for n, one in enumerate(events, first)
        for by in (one.actor,)
    ]
    connection.executemany("INSERT OR REPLACE INTO audit VALUES(?,?,?,?,?,?,?,?)", rows)


def oldest_first(first: int, limit: int, numbers: range = OWN) -> Statement:
    """Return the SQL and parameters that read up to `limit` audit events, from event number `first`
    onwards.

    Events restored from a backup are numbered separately. Pass `numbers=RESTORED` to read those
    instead.
    """
    selected = "SELECT number, event FROM audit WHERE number>=? AND number<?"
    return f"{selected} ORDER BY number LIMIT ?", (max(first, numbers.start), numbers.stop, limit)


def last_before(at_ms: int, after: int, limit: int) -> Statement:
    """Return the SQL and parameters that find the number up to which all events are older than
    `at_ms`. It reads at most `limit` events after the number `after`."""
    some = "SELECT number, at FROM audit WHERE number>?2 ORDER BY number LIMIT ?3"
    number = "coalesce(min(number) FILTER (WHERE at>=?1) - 1, max(number), ?2)"
    return f"SELECT {number} FROM ({some})", (at_ms, after, limit)


def newest_first(
    wanted: AuditFilter, before: tuple[int, int], limit: int, numbers: range, *, is_in_order: bool
) -> Statement:
    """Return the SQL and parameters to read a page of audit events, newest first.

    Args:
        wanted: The filter that the events must match.
        before: The (time, sequence number) at which the previous page ended.
        limit: The page size.
        numbers: The range of sequence numbers to search.
        is_in_order: Whether higher numbers never have earlier times, which avoids a sort.
    """
    where = ["number>=?", "number<?", "(at, number)<(?, ?)", "at>=?", "substr(prefix, 1, ?)=?"]
    values: list[Any] = [numbers.start, numbers.stop, *before, wanted.since_ms]
    values += [len(wanted.prefix), wanted.prefix]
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
    """Decode (sequence number, encoded event) rows of the `audit` table."""
    return [NumberedEvent(number, _decode(data)) for number, data in rows]
