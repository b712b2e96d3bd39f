"""The table with the answers and tokens of accounts and their users, by time and model.

Each booking adds to four rows: the user's and the account's total, each for its quarter of an hour
and for its day. So a period takes a row for each day, and quarters only at its ends.

Invariant: the same changes in the same order give the same rows, however they are split into
transactions. So all replicas agree.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any, Final

import apsw

from context_node.state.api.accounts import Grouping, Scope
from context_node.state.shard.accounts import (
    DAY_QUARTERS,
    END_OF_TIME,
    Booking,
    Counts,
    Erased,
    RestoreUsage,
    UsageChange,
    UsageRow,
)

Query = Callable[[str, Sequence[Any]], list[Any]]
RowKey = tuple[int, int, str, str, str, int, str]

CHANGED_MAX: Final = 2_000
"""How many changed rows a shard remembers one by one for the archive."""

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
    SELECT min(tenant) FROM account_usage WHERE is_total=?2 AND span=1 AND tenant>=?1 UNION ALL
    SELECT (SELECT min(tenant) FROM account_usage WHERE is_total=?2 AND span=1 AND tenant>name)
    FROM tenants WHERE substr(name, 1, length(?1))=?1
    ) SELECT name FROM tenants WHERE substr(name, 1, length(?1))=?1"""
"""Finds the tenants under the prefix ?1 with one look-up each. ?2 is `is_total`."""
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


@dataclass(slots=True)
class ChangedRows:
    """The rows for quarters of an hour that the archive may lack."""

    keys: set[RowKey] = field(default_factory=set)
    first: int | None = None
    """If set, so may all from this quarter on."""

    def note(self, changes: Sequence[UsageChange]) -> None:
        for change in changes:
            if isinstance(change, Booking):
                self.keys.update(map(key_of, rows_of(change)))
            elif isinstance(change, RestoreUsage):
                self.widen(0)
        if len(self.keys) > CHANGED_MAX:  # Nobody takes them on a follower, or without an archive.
            self.widen(min(key[5] for key in self.keys))
            self.keys.clear()

    def widen(self, first: int) -> None:
        self.first = first if self.first is None else min(first, self.first)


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
    tenants = _tenants(query, scope.prefix, is_total)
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


def is_empty(query: Query) -> bool:
    return not query(HAS_ROWS, ())[0][0]


def has_rows(query: Query, erased: Erased) -> bool:
    """Whether an erasure would find anything."""
    wanted, values = _erased_rows(erased)
    if erased.end is not None:
        wanted += f" AND span=1 AND quarter<{erased.end:d}"
    return bool(query(f"SELECT 1 FROM account_usage WHERE {wanted} LIMIT 1", values))


def payers(query: Query) -> list[tuple[str, str, str]]:
    """Return each (tenant, user, account) that has sums. An account's total has an empty user."""
    daily = f"account_usage WHERE is_total IN (0, 1) AND span={DAY_QUARTERS}"
    return query(f"SELECT DISTINCT tenant, user, account FROM {daily}", ())


def quarters_from(query: Query, first: int, limit: int) -> list[UsageRow]:
    """Return about `limit` rows for quarters of an hour from `first` on, the oldest first. A page
    has all rows of its last quarter, so the next begins after that."""
    wanted = "account_usage INDEXED BY account_usage_by_time WHERE is_total=? AND span=1"
    nth = f"SELECT quarter FROM {wanted} AND quarter>=? ORDER BY quarter LIMIT 1 OFFSET ?"
    ends = [end for is_total in (0, 1) for (end,) in query(nth, (is_total, first, limit // 2))]
    page, last = (
        f"SELECT * FROM {wanted} AND quarter BETWEEN ? AND ?",
        min(ends, default=END_OF_TIME),
    )
    rows = [decode_row(row) for is_total in (0, 1) for row in query(page, (is_total, first, last))]
    return sorted(rows, key=lambda row: (row.quarter, row))


def rows_with(query: Query, keys: Iterable[RowKey]) -> list[UsageRow]:
    """Return the rows with these keys, as far as they exist."""
    statement = f"SELECT * FROM account_usage WHERE ({_KEY})=(?,?,?,?,?,?,?)"
    return [decode_row(row) for key in keys for row in query(statement, key)]


def quarters_of_user(query: Query, prefix: str, user: str) -> list[UsageRow]:
    """Return a user's rows for quarters of an hour, in the tenants that begin with `prefix`."""
    statement = "SELECT * FROM account_usage WHERE is_total=0 AND span=1 AND tenant=? AND user=?"
    tenants = _tenants(query, prefix, is_total=False)
    return [decode_row(row) for tenant in tenants for row in query(statement, (tenant, user))]


def query_of(connection: apsw.Connection) -> Query:
    return lambda statement, values: connection.execute(statement, values).fetchall()


def decode_row(row: Sequence[Any]) -> UsageRow:
    is_total, span, tenant, user, account, quarter, model, *counts = row
    return UsageRow(
        is_total, span, tenant, user, account, quarter, model, Counts(*map(int, counts))
    )


def key_of(row: UsageRow) -> RowKey:
    return row[:7]


def _tenants(query: Query, prefix: str, is_total: bool) -> list[str]:
    return [name for (name,) in query(_TENANTS, (prefix, is_total))]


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
    for row in command.rows:  # Adding the difference also corrects the row of its day.
        present = rows_with(query_of(connection), [key_of(row)])
        pairs = zip(row.counts, present[0].counts if present else Counts(), strict=True)
        add_rows(connection, [row._replace(counts=Counts(*[new - old for new, old in pairs]))])


def _erase(connection: apsw.Connection, erased: Erased) -> None:
    wanted, values = _erased_rows(erased)
    staying = []
    if erased.end is not None:  # They are added again, because one may share the row of its day.
        later = f"SELECT * FROM account_usage WHERE {wanted} AND span=1 AND quarter>={erased.end:d}"
        staying = [decode_row(row) for row in connection.execute(later, values)]
    connection.execute(f"DELETE FROM account_usage WHERE {wanted}", values)
    add_rows(connection, staying)


def _erased_rows(erased: Erased) -> tuple[str, tuple[str | int, ...]]:
    if erased.account is not None:
        wanted = f"is_total IN (0, 1) AND {_SPANS} AND tenant=?1 AND account=?2"
        return wanted, (erased.prefix, erased.account)
    wanted = f"is_total=0 AND {_SPANS} AND tenant IN ({_TENANTS})"
    if erased.user is None:
        return wanted, (erased.prefix, 0)
    return f"{wanted} AND user=?3", (erased.prefix, 0, erased.user)
