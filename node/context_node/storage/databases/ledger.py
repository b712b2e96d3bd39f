"""Stores daily sums of token usage in a shard's database, by tenant, API key, model and purpose.

Invariant: the same usage records in the same order give the same rows, however they are split into
transactions. So all replicas agree.
"""

from collections.abc import Sequence
from typing import Any, Final

import apsw

from context_node.state.api.usage import MODELS_MAX, OTHER_MODELS
from context_node.state.shard.ledger import DAY_MS, Charge

DAYS_MAX: Final = 400
"""How many days of token usage statistics are kept. Only days with some usage count towards this
limit."""

_KEY: Final = "day, prefix, key_id, model, purpose"
_COUNTS: Final = ("calls", "input", "output", "cache_read", "cache_write", "reasoning", "left_out")

SCHEMA: Final = f"""CREATE TABLE usage(
    day INTEGER NOT NULL, prefix TEXT NOT NULL, key_id TEXT NOT NULL, model TEXT NOT NULL,
    purpose TEXT NOT NULL, {", ".join(f"{name} INTEGER NOT NULL" for name in _COUNTS)},
    PRIMARY KEY({_KEY})) WITHOUT ROWID;"""
DIGESTED: Final = f"SELECT * FROM usage ORDER BY {_KEY}"
DAYS: Final = "SELECT DISTINCT day FROM usage"
ROWS_OF_DAY: Final = f"""
    SELECT {_KEY}, calls, input, output, cache_read, cache_write, reasoning FROM usage WHERE day=?
"""

_MODELS: Final = "SELECT DISTINCT model FROM usage WHERE day=? AND prefix=? AND key_id=?"
_ADD: Final = (
    f"INSERT INTO usage VALUES({','.join('?' * 12)}) ON CONFLICT DO UPDATE SET "
    + ", ".join(f"{name}={name}+excluded.{name}" for name in _COUNTS)
)
_FORGET: Final = """DELETE FROM usage WHERE day<(WITH RECURSIVE days(day) AS (
    SELECT max(day) FROM usage UNION ALL
    SELECT (SELECT max(day) FROM usage WHERE day<days.day) FROM days WHERE day NOTNULL LIMIT ?
    ) SELECT min(day) FROM days)"""


def add_charges(connection: apsw.Connection, charges: Sequence[Charge]) -> None:
    """Add the token usage of model calls to the daily totals in the database."""
    models: dict[tuple[int, str, str], set[Any]] = {}
    rows = []
    for each in charges:
        owner = each.at_ms // DAY_MS, each.payer.prefix, each.payer.key_id
        if owner not in models:
            models[owner] = {model for (model,) in connection.execute(_MODELS, owner)}
        # To bound the table's size, an API key gets separate rows for only MODELS_MAX models a day.
        is_apart = each.usage.model in models[owner] or len(models[owner]) < MODELS_MAX
        models[owner].add(model := each.usage.model if is_apart else OTHER_MODELS)
        counts = each.calls, *each.usage.counts, each.left_out_tokens
        rows.append((*owner, model, each.purpose, *counts))
    connection.executemany(_ADD, rows)
    connection.execute(_FORGET, (DAYS_MAX,))


def sums_by(column: str, first_day: int, prefix: str) -> tuple[str, Sequence[Any]]:
    """Return the SQL and parameters that sum token usage from `first_day` on, grouped by `column`.

    `first_day` is in days since 1970. `prefix` selects tenants: "acme:" also includes "acme:eu:",
    and "" includes all.
    """
    sums = ", ".join(f"total({name})" for name in _COUNTS)  # `sum` would raise at an overflow.
    wanted = "day>=? AND substr(prefix, 1, ?)=?"
    statement = f"SELECT {column}, {sums} FROM usage WHERE {wanted} GROUP BY 1"
    return statement, (first_day, len(prefix), prefix)
