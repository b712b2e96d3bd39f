"""Stores and queries audit events, such as purges, in a shard's database.

The shard's own events are numbered from 1, in the order of the Raft log. Numbers are never reused,
and times never decrease from one number to the next.

Events restored from a backup get numbers up to 0, in the order of their times. So they are the
first to be deleted, and code that follows the shard's own erasures does not mistake them for new
ones.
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
"""The range of numbers for audit events restored from a backup. The shard's own events use
`OWN`."""

_encode = record_encoder(AuditEvent)
_decode = msgspec.msgpack.Decoder(AuditEvent).decode


class NumberedEvent(NamedTuple):
    """An audit event with its sequence number in its shard."""

    number: int
    event: AuditEvent


def add_events(
    connection: apsw.Connection, own: Sequence[AuditEvent], restored: Sequence[RestoreEvents]
) -> None:
    """Store a shard's new audit events (`own`) and those `restored` from a backup. If there are
    more than `EVENTS_MAX`, the oldest are deleted."""
    for some in restored:
        connection.execute("DELETE FROM audit WHERE number<=?", (-some.total,))
        _put(connection, some.events, some.skipped + 1 - some.total)
    _put(connection, own, connection.execute(NEWEST).get + 1)
    connection.execute(f"DELETE FROM audit WHERE number<=({NEWEST})-?", (EVENTS_MAX,))


def _put(connection: apsw.Connection, events: Sequence[AuditEvent], first: int) -> None:
    rows = [
        (n, one.at_ms, one.action, by.key_name, by.request_id, one.subject, by.prefix, _encode(one))
        for n, one in enumerate(events, first)
        for by in (one.actor,)
    ]
    connection.executemany("INSERT OR REPLACE INTO audit VALUES(?,?,?,?,?,?,?,?)", rows)


def oldest_first(first: int, limit: int, numbers: range = OWN) -> Statement:
    """Build the query for the audit events in the range `numbers`, ascending from number
    `first`."""
    selected = "SELECT number, event FROM audit WHERE number>=? AND number<?"
    return f"{selected} ORDER BY number LIMIT ?", (max(first, numbers.start), numbers.stop, limit)


def newest_first(
    wanted: AuditFilter, before: tuple[int, int], limit: int, numbers: range, *, is_in_order: bool
) -> Statement:
    """Build the query for a page of audit events that match `wanted`, newest first. `before` is the
    (time, event number) at which the previous page ended, and `numbers` limits the event numbers.
    Pass `is_in_order` if times rise with the numbers, which saves sorting."""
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
    """Decode the rows of an `oldest_first` or `newest_first` query."""
    return [NumberedEvent(number, _decode(data)) for number, data in rows]
