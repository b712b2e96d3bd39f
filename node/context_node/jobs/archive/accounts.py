"""The sums of accounts in the archive: their table, its view, and the statements for them.

The table has the shards' rows for quarters of an hour. A restored cluster has its predecessor's
sums too, so of the owners that have a key, only the latest counts.
"""

from collections.abc import Sequence
from typing import Any, Final

import msgspec

from context_node.jobs.archive.errors import ArchiveError
from context_node.jobs.archive.owners import SHARDS_PER_OWNER
from context_node.jobs.archive.rows import verified, with_digest
from context_node.state.shard.accounts import QUARTER_MS, Counts, Erased, UsageRow
from context_node.state.shard.audit import subject_hash
from context_node.storage.account_usage import key_of

_NAMES: Final = "quarter, tenant, account, model"
_COUNTS: Final = ", ".join(Counts._fields)
_SUMS: Final = ", ".join(f"sum({name})::bigint AS {name}" for name in Counts._fields)
_RESTS: Final = ", ".join(
    f"sum(CASE WHEN is_total THEN {name} ELSE -{name} END)::bigint AS {name}"
    for name in Counts._fields
)

SCHEMA: Final = f"""
    CREATE TABLE {{schema}}.account_ledger (
        shard integer NOT NULL,
        quarter bigint NOT NULL,
        key text NOT NULL,
        is_total boolean NOT NULL,
        tenant text NOT NULL,
        account text NOT NULL,
        user_id text NOT NULL,
        model text NOT NULL,
        {", ".join(f"{name} bigint NOT NULL" for name in Counts._fields)},
        account_subject text NOT NULL,
        user_subject text NOT NULL,
        node_data bytea NOT NULL,
        PRIMARY KEY (shard, quarter, key)
    );
    CREATE INDEX account_ledger_by_user ON {{schema}}.account_ledger (user_subject)
        WHERE NOT is_total;
    -- Statistics would keep names after their erasure.
    ALTER TABLE {{schema}}.account_ledger
        ALTER account SET STATISTICS 0,
        ALTER user_id SET STATISTICS 0,
        ALTER node_data SET STATISTICS 0;

    CREATE VIEW {{schema}}.account_usage AS
    WITH current AS NOT MATERIALIZED (
        SELECT * FROM (
            SELECT *, rank() OVER (
                PARTITION BY {_NAMES}, key ORDER BY shard / {SHARDS_PER_OWNER} DESC
            ) AS age
            FROM {{schema}}.account_ledger
        ) AS ranked WHERE age = 1
    ), sums AS (
        SELECT {_NAMES}, user_id, {_SUMS}
        FROM current WHERE NOT is_total AND user_id <> '' GROUP BY {_NAMES}, user_id
        UNION ALL
        -- What a total has beyond its users is from erased and unnamed senders.
        SELECT {_NAMES}, NULL, {_RESTS}
        FROM current WHERE is_total OR user_id <> '' GROUP BY {_NAMES}
    )
    SELECT
        to_timestamp(quarter * {QUARTER_MS // 1000}) AS since,
        (to_timestamp(quarter * {QUARTER_MS // 1000}) AT TIME ZONE 'UTC')::date AS day,
        tenant, account, user_id, model, {_COUNTS}
    FROM sums WHERE ({_COUNTS}) <> ({", ".join("0" * len(Counts._fields))});
"""

PUT: Final = f"""
    INSERT INTO {{schema}}.account_ledger AS held
    VALUES ({", ".join(f"${number}" for number in range(1, 12 + len(Counts._fields)))})
    ON CONFLICT (shard, quarter, key) DO UPDATE SET
        {", ".join(f"{name} = excluded.{name}" for name in (*Counts._fields, "node_data"))}
    WHERE held.node_data <> excluded.node_data
"""
KEEP_ONLY: Final = """
    DELETE FROM {schema}.account_ledger
    WHERE shard = $1 AND quarter >= $2 AND quarter < $3 AND key NOT IN (SELECT unnest($4::text[]))
"""
NEWEST: Final = "SELECT coalesce(max(quarter), 0) FROM {schema}.account_ledger WHERE shard = $1"

_ERASE: Final = "DELETE FROM {schema}.account_ledger WHERE (shard = $1 OR shard < $2) AND"
_ERASE_USERS: Final = f"{_ERASE} NOT is_total AND starts_with(tenant, $3)"
ERASURES: Final = (
    f"{_ERASE} tenant = $3 AND account_subject = $4",
    f"{_ERASE_USERS} AND user_subject = $4",
    f"{_ERASE_USERS} AND $4 = '{Erased('').subject}'",
)
"""They repeat an audit event, given the shard, the owner's first shard, and the event's target and
subject. At most one of them matches."""

ROWS: Final = "SELECT shard, key, node_data FROM {schema}.account_ledger WHERE shard >= $1"

_decode = msgspec.msgpack.Decoder(UsageRow).decode


def key_hash(row: UsageRow) -> str:
    """Return the key of a row in Postgres. The names themselves may be too long for an index."""
    return subject_hash(msgspec.json.encode(key_of(row)).decode())


def columns(shard: int, rows: Sequence[UsageRow]) -> list[tuple[Any, ...]]:
    """Return the parameters of `PUT`."""
    found = []
    for row in rows:
        key = key_hash(row)
        # Clients choose these names, and Postgres cannot store U+0000.
        names = [name.replace("\0", "\ufffd") for name in (row.account, row.user, row.model)]
        subjects = Erased("", account=row.account).subject, Erased("", user=row.user).subject
        data = with_digest(msgspec.msgpack.encode(row), key)
        head = shard, row.quarter, key, bool(row.is_total), row.tenant
        found.append((*head, *names, *row.counts, *subjects, data))
    return found


def read_row(key: str, node_data: bytes) -> UsageRow:
    """Raises `ArchiveError` if the row is damaged."""
    if (data := verified(node_data, key)) is None:
        raise ArchiveError("damaged", "a row of the table account_ledger is damaged")
    return _decode(data)
