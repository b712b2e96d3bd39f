"""The table with the answers and tokens of accounts and their users, by time and model.

Each booking adds to four rows: the user's and the account's total, each for its quarter of an hour
and for its day. So a period takes a row for each day, and quarters only at its ends.

Invariant: the same changes in the same order give the same rows, however they are split into
transactions. So all replicas agree.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from typing import Any, Final

import apsw

from context_node.state.api.accounts import Grouping, Scope
from context_node.state.shard.accounts import (
    DAY_QUARTERS,
    Booking,
    Counts,
    Erased,
    RestoreUsage,
    UsageChange,
    UsageRow,
)

Query = Callable[[str, Sequence[Any]], list[Any]]
RowKey = tuple[int, int, str, str, str, int, str]

FIRST_KEY: Final[RowKey] = (-1, 0, "", "", "", 0, "")

_KEY: Final = "is_total, span, tenant, user, account, quarter, model"

SCHEMA: Final = f"""
CREATE TABLE account_usage(
    is_total INTEGER NOT NULL, span INTEGER NOT NULL, tenant TEXT NOT NULL, user TEXT NOT NULL,
    account TEXT NOT NULL, quarter INTEGER NOT NULL, model TEXT NOT NULL,
    {", ".join(f"{name} INTEGER NOT NULL" for name in Counts._fields)},
    PRIMARY KEY({_KEY})) WITHOUT ROWID;
CREATE INDEX account_usage_by_time ON account_usage(is_total, span, quarter, tenant, account);"""
DOWN: Final = "DROP TABLE account_usage;"

HAS_ROWS: Final = "SELECT EXISTS (SELECT 1 FROM account_usage)"
DIGESTED: Final = f"SELECT * FROM account_usage ORDER BY {_KEY}"

_VALUES: Final = f"INTO account_usage VALUES({','.join('?' * (7 + len(Counts._fields)))})"
_ADD: Final = f"INSERT {_VALUES} ON CONFLICT DO UPDATE SET " + ", ".join(
    f"{name}={name}+excluded.{name}" for name in Counts._fields
)
# `sum` would raise at an overflow.
_SUMS: Final = ", ".join(f"CAST(total({name}) AS INTEGER)" for name in Counts._fields)
_SPANS: Final = f"span IN (1, {DAY_QUARTERS})"
_TENANTS: Final = """WITH RECURSIVE tenants(name) AS (
    SELECT min(tenant) FROM account_usage WHERE is_total=1 AND span=1 AND tenant>=?1 UNION ALL
    SELECT (SELECT min(tenant) FROM account_usage WHERE is_total=1 AND span=1 AND tenant>name)
    FROM tenants WHERE substr(name, 1, length(?1))=?1
    ) SELECT name FROM tenants WHERE substr(name, 1, length(?1))=?1"""
_NAMES: Final[dict[Grouping | None, str]] = {
    None: "'' AS prefix, '' AS name",
    "account": "tenant AS prefix, account AS name",
    "user": "tenant AS prefix, user AS name",
    "model": "'' AS prefix, model AS name",
    "day": f"'' AS prefix, CAST(quarter/{DAY_QUARTERS} AS TEXT) AS name",
}
_PERIOD: Final = "span=? AND quarter>=? AND quarter<?"
_OF_PAYER: Final = f"""SELECT model, {", ".join(Counts._fields)} FROM account_usage
    WHERE is_total=?1 AND tenant=?2 AND user=?3 AND account=?4"""
_SINCE: Final = f"""SELECT model, {_SUMS} FROM (
    {_OF_PAYER} AND span=1 AND quarter>=?5 AND quarter<?6 UNION ALL
    {_OF_PAYER} AND span={DAY_QUARTERS} AND quarter>=?6) GROUP BY model"""


def write(connection: apsw.Connection, changes: Sequence[UsageChange]) -> None:
    """Carry out changes in their order."""
    for _, alike in groupby(changes, key=type):
        bookings = []
        for change in alike:
            if isinstance(change, Booking):
                bookings.append(change)
            elif isinstance(change, RestoreUsage):
                _restore(connection, change)
            else:
                _erase(connection, change)
        add_rows(connection, [row for booking in bookings for row in rows_of(booking)])


def rows_of(booking: Booking) -> Iterator[UsageRow]:
    """Yield a booking's rows for its quarter of an hour."""
    bill, rest = booking.bill, (booking.quarter, booking.model, booking.counts)
    yield UsageRow(1, 1, bill.tenant, "", bill.account, *rest)
    if bill.user is not None:
        yield UsageRow(0, 1, bill.tenant, bill.user, bill.account, *rest)


def add_rows(connection: apsw.Connection, quarters: Iterable[UsageRow]) -> None:
    """Add rows for quarters of an hour, and add them to their days."""
    values = []
    for is_total, _, tenant, user, account, quarter, model, counts in quarters:
        for span in 1, DAY_QUARTERS:
            start = quarter - quarter % span
            values.append((is_total, span, tenant, user, account, start, model, *counts))
    connection.executemany(_ADD, values)


def since(
    query: Query, tenant: str, account: str, user: str | None, first: int
) -> list[tuple[Any, ...]]:
    """Return what an account or one of its users has used from the quarter `first` on, as a row
    `(model, *counts)` for each model. Each question with a limit asks every shard for this."""
    midnight = first + -first % DAY_QUARTERS
    return query(_SINCE, (user is None, tenant, user or "", account, first, midnight))


def sums(query: Query, scope: Scope, by: Grouping | None, by_model: bool) -> list[tuple[Any, ...]]:
    """Return the sums of a scope as rows `(tenant, name, model, *counts)`. The tenant is set only
    for accounts and users, and the model only with `by_model`."""
    is_total = scope.user is None and by != "user"
    named = {"user": "" if is_total else scope.user, "account": scope.account}
    named = {column: value for column, value in named.items() if value is not None}
    # Without both names, the primary key would read the rows of all time.
    index = "" if len(named) == 2 or scope.user is not None else "INDEXED BY account_usage_by_time"
    tenants = tenants_under(query, scope.prefix)
    periods = _periods(scope.first, scope.end)
    if not (tenants and periods):
        return []
    wanted = ["is_total=?", _among("tenant", tenants), *[f"{column}=?" for column in named]]
    model = "model" if by_model else "''"
    part = f"""SELECT {_NAMES[by]}, {model} AS priced, {", ".join(Counts._fields)}
        FROM account_usage {index} WHERE {" AND ".join(wanted)} AND {_PERIOD}"""
    parts = " UNION ALL ".join([part] * len(periods))
    values = [
        value for period in periods for value in (is_total, *tenants, *named.values(), *period)
    ]
    return query(f"SELECT prefix, name, priced, {_SUMS} FROM ({parts}) GROUP BY 1, 2, 3", values)


def tenants_under(query: Query, prefix: str) -> list[str]:
    """Return the tenants that have sums, and whose prefixes begin with `prefix`."""
    return [name for (name,) in query(_TENANTS, (prefix,))]


def has_rows(query: Query, erased: Erased) -> bool:
    """Whether an erasure would find anything."""
    wanted, values = _erased_rows(erased)
    return bool(query(f"SELECT 1 FROM account_usage WHERE {wanted} LIMIT 1", values))


def quarters_after(query: Query, after: RowKey, limit: int) -> list[UsageRow]:
    """Return a page of the rows for quarters of an hour, in the order of their keys."""
    rows: list[UsageRow] = []
    for is_total in range(max(0, after[0]), 2):
        rest = after[2:] if is_total == after[0] else ("", "", "", -1, "")
        statement = f"""SELECT * FROM account_usage WHERE is_total=? AND span=1
            AND (tenant, user, account, quarter, model)>(?,?,?,?,?) ORDER BY {_KEY} LIMIT ?"""
        rows += map(decode_row, query(statement, (is_total, *rest, limit - len(rows))))
    return rows


def quarters_of_user(query: Query, prefix: str, user: str) -> list[UsageRow]:
    """Return a user's rows for quarters of an hour, in the tenants that begin with `prefix`."""
    statement = "SELECT * FROM account_usage WHERE is_total=0 AND span=1 AND tenant=? AND user=?"
    tenants = tenants_under(query, prefix)
    return [decode_row(row) for tenant in tenants for row in query(statement, (tenant, user))]


def decode_row(row: Sequence[Any]) -> UsageRow:
    is_total, span, tenant, user, account, quarter, model, *counts = row
    return UsageRow(
        is_total, span, tenant, user, account, quarter, model, Counts(*map(int, counts))
    )


def key_of(row: UsageRow) -> RowKey:
    return row[:7]


def _periods(first: int, end: int) -> list[tuple[int, int, int]]:
    """Cover the quarters [first, end) with as few rows as possible. Returns (span, first, end)."""
    days_first, days_end = first + -first % DAY_QUARTERS, end - end % DAY_QUARTERS
    periods = [(1, first, days_first), (DAY_QUARTERS, days_first, days_end), (1, days_end, end)]
    if days_first >= days_end:
        periods = [(1, first, end)]
    return [period for period in periods if period[1] < period[2]]


def _among(column: str, values: Sequence[str]) -> str:
    return f"{column} IN ({','.join('?' * len(values))})"


def _restore(connection: apsw.Connection, command: RestoreUsage) -> None:
    if command.clears:
        connection.execute("DELETE FROM account_usage")
    rows = [(*key_of(row), *row.counts) for row in command.rows]
    connection.executemany(f"INSERT OR REPLACE {_VALUES}", rows)


def _erase(connection: apsw.Connection, erased: Erased) -> None:
    wanted, values = _erased_rows(erased)
    connection.execute(f"DELETE FROM account_usage WHERE {wanted}", values)


def _erased_rows(erased: Erased) -> tuple[str, tuple[str, ...]]:
    if erased.account is not None:
        wanted = f"is_total IN (0, 1) AND {_SPANS} AND tenant=?1 AND account=?2"
        return wanted, (erased.prefix, erased.account)
    wanted = f"is_total=0 AND {_SPANS} AND tenant IN ({_TENANTS})"
    if erased.user is None:
        return wanted, (erased.prefix,)
    return f"{wanted} AND user=?2", (erased.prefix, erased.user)
