"""The queries that find chats among the old rows, which an archive's earlier owners have left.

No index helps them, so each reads only one page of the table, and no statement times out. All take
the owner's first shard, the key after which the page begins, and its size. They return the page's
last key and what they have found, or no row at the end of the table.
"""

from typing import Final, NamedTuple

from context_node.jobs.archive.schema import IS_CURRENT
from context_node.state.shard.members import MEMBER, OWNER

type RowKey = tuple[str, int]
"""A chat's id and incarnation."""

START: Final[RowKey] = ("", 0)

SEARCHED_ROWS, EXPIRY_ROWS = 10_000, 500
"""The sizes of a page for an erasure, and for the expiry, which reads the record of each chat."""


class LeftOutPage(NamedTuple):
    """The chats of a page that have only old rows. `last` is None after the last page."""

    chats: list[RowKey]
    last: RowKey | None
    now_ms: int
    """The time by the clock of Postgres."""


_PAGE: Final = """
    WITH page AS (
        SELECT context_id, incarnation, shard, metadata, created_at, archived_at
        FROM {schema}.contexts WHERE (context_id, incarnation) > ($2, $3)
        ORDER BY context_id, incarnation LIMIT $4
    )
    SELECT context_id, incarnation, ARRAY(FOUND) FROM page
    ORDER BY context_id DESC, incarnation DESC LIMIT 1
"""

# These rules mirror `Selector`. The spelling is that of `erasure_by_selector`.
SELECTED: Final = _PAGE.replace(
    "FOUND",
    f"""
    SELECT DISTINCT context_id
    FROM page,
        LATERAL (
            SELECT NULL AS member
            UNION ALL
            SELECT substr(name, {len(MEMBER) + 1}) FROM jsonb_object_keys(metadata) AS name
            WHERE '{OWNER}' = ANY($6::text[]) AND name ^@ '{MEMBER}'
        ) AS people,
        -- Both 42 and 42.0 select the number.
        (VALUES (''), ('.0')) AS spellings(suffix),
        LATERAL (
            SELECT string_agg(' ' || length(value) || ':' || value, '' ORDER BY number) AS fields
            FROM unnest($6::text[]) WITH ORDINALITY AS wanted(name, number),
                LATERAL (SELECT CASE
                    WHEN name = '{OWNER}' AND member IS NOT NULL THEN member
                    WHEN jsonb_typeof(metadata->name) = 'number'
                        THEN trim_scale((metadata->name)::numeric) || suffix
                    WHEN jsonb_typeof(metadata->name) IN ('string', 'boolean') THEN metadata->>name
                    ELSE ''
                END AS value) AS spelled
        ) AS joined,
        LATERAL (
            SELECT coalesce(left(context_id, $5), context_id) || coalesce(fields, '') AS selector
        ) AS whole,
        unnest($7::text[], $8::bigint[]) AS erasure(subject, at_ms)
    WHERE shard < $1
        AND subject = left(encode(sha256(convert_to(selector, 'UTF8')), 'hex'), 32)
        -- The original may have begun a chat after its copy's erasure. An import sets `created_at`.
        AND least(created_at, archived_at) <= to_timestamp(at_ms / 1000.0)
    """,
)
"""SQL that finds the ids of the chats that some erasures select. $5 and $6 are their common
`Shape`, $7 their subjects and $8 their times."""

LEFT_OUT: Final = _PAGE.replace(
    "FOUND", f"SELECT (context_id, incarnation) FROM page AS chat WHERE shard < $1 AND {IS_CURRENT}"
)
"""SQL that finds the keys of the chats that have only old rows."""

NOW_MS: Final = "SELECT (extract(epoch FROM now()) * 1000)::bigint"
