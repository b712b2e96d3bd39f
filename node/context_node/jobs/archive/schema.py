"""The SQL for the Postgres archive: the migrations that create its tables, and its queries.

Users may query these tables (see `docs/operating/archive.md`). To change one, append a new
migration, because each is applied only once. In the SQL, `{schema}` is a placeholder for the quoted
schema name.
"""

from typing import Final

MIGRATIONS: Final = (
    """
    CREATE TABLE {schema}.messages (
        context_id text NOT NULL,
        incarnation bigint NOT NULL,
        seq bigint NOT NULL,
        role text NOT NULL,
        token_count bigint NOT NULL,
        inserted_at timestamptz NOT NULL,
        body jsonb,
        raw text NOT NULL,
        node_data bytea NOT NULL,
        PRIMARY KEY (context_id, incarnation, seq)
    );
    CREATE INDEX messages_by_time ON {schema}.messages USING brin (inserted_at);

    CREATE TABLE {schema}.contexts (
        context_id text NOT NULL,
        incarnation bigint NOT NULL,
        shard integer NOT NULL,
        archived_seq bigint NOT NULL,
        revision bigint NOT NULL,
        status text NOT NULL,
        metadata jsonb,
        created_at timestamptz NOT NULL,
        updated_at timestamptz NOT NULL,
        archived_at timestamptz NOT NULL DEFAULT now(),
        node_data bytea NOT NULL,
        node_preamble bytea,
        last_message_at timestamptz,
        preview text,
        PRIMARY KEY (context_id, incarnation)
    );
    CREATE INDEX contexts_by_update ON {schema}.contexts (updated_at);

    CREATE TABLE {schema}.patched_metadata (
        context_id text NOT NULL,
        incarnation bigint NOT NULL,
        seq bigint NOT NULL,
        metadata jsonb,
        node_data bytea NOT NULL,
        PRIMARY KEY (context_id, incarnation, seq)
    );
    ALTER TABLE {schema}.patched_metadata
        ALTER metadata SET STATISTICS 0,
        ALTER node_data SET STATISTICS 0;
    COMMENT ON TABLE {schema}.patched_metadata IS
        'The members of a message''s metadata that were patched after its append, with their'
        ' present values. A removed member is null.';

    CREATE TABLE {schema}.files (
        context_id text NOT NULL,
        incarnation bigint NOT NULL,
        sha256 bytea NOT NULL,
        shard integer NOT NULL,
        size_bytes bigint NOT NULL,
        PRIMARY KEY (context_id, incarnation, sha256)
    );
    CREATE INDEX files_by_content ON {schema}.files (shard, sha256);

    CREATE TABLE {schema}.file_chunks (
        shard integer NOT NULL,
        sha256 bytea NOT NULL,
        number integer NOT NULL,
        data bytea NOT NULL,
        PRIMARY KEY (shard, sha256, number)
    );
    ALTER TABLE {schema}.file_chunks ALTER data SET STORAGE EXTERNAL, ALTER data SET STATISTICS 0;

    CREATE TABLE {schema}.policies (
        name text PRIMARY KEY,
        generation bigint NOT NULL,
        node_data bytea NOT NULL
    );
    CREATE TABLE {schema}.erasures (
        shard integer NOT NULL,
        number bigint NOT NULL,
        erased_at timestamptz NOT NULL,
        subject text NOT NULL,
        seq bigint,
        node_data bytea NOT NULL,
        PRIMARY KEY (shard, number)
    );
    CREATE TABLE {schema}.fences (shard integer PRIMARY KEY, term bigint NOT NULL);

    -- ANALYZE reads 300 rows for each unit of the largest target, by default 30,000 pages whenever
    -- the table has grown by a tenth. That is more than all writes in that time. The primary key
    -- serves the reads, and no query needs statistics about texts. They would also outlive a purge.
    ALTER TABLE {schema}.messages
        ALTER context_id SET STATISTICS 10,
        ALTER incarnation SET STATISTICS 10,
        ALTER seq SET STATISTICS 10,
        ALTER role SET STATISTICS 10,
        ALTER token_count SET STATISTICS 10,
        ALTER inserted_at SET STATISTICS 10,
        ALTER body SET STATISTICS 0,
        ALTER raw SET STATISTICS 0,
        ALTER node_data SET STATISTICS 0;
    ALTER TABLE {schema}.contexts
        ALTER metadata SET STATISTICS 0,
        ALTER preview SET STATISTICS 0,
        ALTER node_preamble SET STATISTICS 0,
        ALTER node_data SET STATISTICS 0;

    COMMENT ON TABLE {schema}.messages IS
        'One row per message, changed only by its erasure. raw has its original bytes;'
        ' body is the same as jsonb, or NULL if jsonb cannot store it (a U+0000 in a text).';
    COMMENT ON COLUMN {schema}.messages.incarnation IS
        'Distinguishes contexts that had the same id before and after a purge.';
    COMMENT ON COLUMN {schema}.messages.node_data IS
        'For nodes only: a digest, token costs, and the stored response of the message id.';
    COMMENT ON COLUMN {schema}.contexts.node_data IS
        'For nodes only: configuration, counters and window as of this revision.';
    COMMENT ON COLUMN {schema}.contexts.node_preamble IS
        'For nodes only: the instructions and tools. Written only when they change.';
    COMMENT ON TABLE {schema}.fences IS
        'The newest term of each shard''s leader. Older leaders cannot write.';
    """,
)

HAS_SCHEMA: Final = "SELECT EXISTS (SELECT FROM pg_namespace WHERE nspname = $1)"
MAKE_SCHEMA: Final = "CREATE SCHEMA IF NOT EXISTS {schema}"
HAS_META: Final = """
    SELECT EXISTS (
        SELECT FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
        WHERE nspname = $1 AND relname = 'meta'
    )
"""
MAKE_META: Final = """
    CREATE TABLE IF NOT EXISTS {schema}.meta (key text PRIMARY KEY, value text NOT NULL)
"""
META: Final = "SELECT key, value FROM {schema}.meta"
PUT_META: Final = """
    INSERT INTO {schema}.meta VALUES ($1, $2)
    ON CONFLICT (key) DO UPDATE SET value = excluded.value
"""

NEWEST_WRITE_MS: Final = """
    SELECT coalesce(extract(epoch FROM max(updated_at)) * 1000, 0)::bigint FROM {schema}.contexts
"""
RETIRE_OWNER: Final = """
    UPDATE {schema}.fences SET term = 9223372036854775807;
    UPDATE {schema}.policies SET generation = 0;
    DELETE FROM {schema}.meta WHERE key ~ '^(compared|complete_ms):'
"""
"""SQL that fences off every leader of the archive's owner, and lets any version of a policy
replace the owner's."""

SERVER: Final = """
    SELECT extract(epoch FROM pg_postmaster_start_time()) || '/' || tableoid
    FROM {schema}.meta LIMIT 1
"""
"""SQL that identifies the run of Postgres and its tables. The result changes with each event that
can undo a commit: a failover, the restore of a backup, and that of a dump."""

CHECK_IN: Final = """
    INSERT INTO {schema}.meta
    SELECT * FROM unnest($2::text[], $3::text[])
    WHERE EXISTS (SELECT FROM {schema}.meta WHERE key = 'cluster_id' AND value = $1)
    ON CONFLICT (key) DO UPDATE SET value = excluded.value
"""

# With synchronous_commit off, a crash of Postgres could undo confirmed rows.
_COMMIT_SYNCHRONOUSLY: Final = """set_config(
    'synchronous_commit', coalesce(nullif(current_setting('synchronous_commit'), 'off'), 'on'), true
)"""

RAISE_FENCE: Final = f"""
    WITH raised AS (
        INSERT INTO {{schema}}.fences AS held VALUES ($1, $2)
        ON CONFLICT (shard) DO UPDATE SET term = excluded.term WHERE held.term <= excluded.term
        RETURNING xmin::text AS raised_by
    )
    SELECT raised_by, {_COMMIT_SYNCHRONOUSLY} FROM raised
"""
"""SQL that records a shard leader's Raft term, so that older leaders can no longer write. It
returns the transaction id, or no row if a newer term is already recorded.

The shard's row stays locked until the transaction ends, so two leaders cannot write at once.
"""

BEHIND: Final = """
    SELECT context_id, coalesce(held.archived_seq, 0)
    FROM unnest($1::text[], $2::bigint[], $3::bigint[], $4::bigint[])
        AS given(context_id, incarnation, seq, revision)
    LEFT JOIN {schema}.contexts AS held USING (context_id, incarnation)
    WHERE coalesce(held.archived_seq, 0) < given.seq OR coalesce(held.revision, 0) < given.revision
"""
"""SQL that finds the contexts for which Postgres has less data than the node has already archived.
It returns each context's id and the last seq that Postgres still has."""

PUT_MESSAGES: Final = """
    INSERT INTO {schema}.messages
        (context_id, incarnation, seq, role, token_count, inserted_at, raw, body, node_data)
    SELECT
        context_id, incarnation, seq, role, token_count, inserted_at, raw,
        CASE WHEN fits_jsonb THEN raw::jsonb END, node_data
    FROM unnest(
        $1::text[], $2::bigint[], $3::bigint[], $4::text[], $5::bigint[], $6::timestamptz[],
        $7::text[], $8::bool[], $9::bytea[]
    ) AS given(
        context_id, incarnation, seq, role, token_count, inserted_at, raw, fits_jsonb, node_data
    )
    ON CONFLICT (context_id, incarnation, seq) DO NOTHING
"""

DIFFERING: Final = """
    SELECT min(seq)
    FROM unnest($1::text[], $2::bigint[], $3::bigint[], $4::text[])
        AS given(context_id, incarnation, seq, raw)
    JOIN {schema}.messages AS held USING (context_id, incarnation, seq)
    WHERE held.raw <> given.raw
"""

_INSERT_CONTEXTS: Final = """
    INSERT INTO {schema}.contexts AS held (
        context_id, incarnation, archived_seq, revision, status, metadata, created_at, updated_at,
        node_data, node_preamble, shard, last_message_at, preview,
        active_bounds, copied_seq, lineage_revision, source_id
    )
    SELECT
        context_id, incarnation, archived_seq, revision, status,
        metadata::jsonb, created_at, updated_at, node_data,
        node_preamble, $11::integer, (listed->>0)::timestamptz, listed->>1,
        active_bounds::bigint[], (listed->>2)::bigint, revision, listed->>3
    FROM unnest(
        $1::text[], $2::bigint[], $3::bigint[], $4::bigint[], $5::text[], $6::text[], $7::text[],
        $8::timestamptz[], $9::timestamptz[], $10::bytea[], $12::bytea[], $LISTED::jsonb[]
    ) AS given(
        context_id, incarnation, archived_seq, revision, status, metadata, active_bounds,
        created_at, updated_at, node_data, node_preamble, listed
    )
"""
"""A SQL fragment that inserts rows into the archive's contexts table.

Before use, replace the placeholder `$LISTED` with a query parameter, such as `$13`. It carries the
JSON details for a list of chats, such as each chat's preview text.
"""
_OR_UPDATE_CONTEXTS: Final = """
    ON CONFLICT (context_id, incarnation) DO UPDATE SET
        archived_seq = greatest(held.archived_seq, excluded.archived_seq),
        revision = excluded.revision,
        status = excluded.status,
        metadata = excluded.metadata,
        created_at = excluded.created_at,
        updated_at = excluded.updated_at,
        last_message_at = excluded.last_message_at,
        preview = excluded.preview,
        active_bounds = excluded.active_bounds,
        copied_seq = excluded.copied_seq,
        lineage_revision = excluded.lineage_revision,
        source_id = excluded.source_id,
        archived_at = now(),
        node_data = excluded.node_data,
        node_preamble = coalesce(excluded.node_preamble, held.node_preamble)
    WHERE held.revision <= excluded.revision
"""
PUT_CONTEXTS: Final = _INSERT_CONTEXTS.replace("$LISTED", "$13") + _OR_UPDATE_CONTEXTS

# `allowed` reads from `raised`, so the shard's row in `fences` is locked before any row is added.
ADD_BATCH: Final = rf"""
    WITH raised AS (
        UPDATE {{schema}}.fences SET term = $13
        WHERE shard = $11::integer AND term = $13 AND xmin::text = $14
        RETURNING xmin::text AS raised_by
    ),
    behind AS (
        SELECT context_id, coalesce(held.archived_seq, 0) AS has
        FROM unnest($1::text[], $2::bigint[], $15::bigint[], $23::bigint[])
            AS given(context_id, incarnation, seq, revision)
        LEFT JOIN {{schema}}.contexts AS held USING (context_id, incarnation)
        WHERE coalesce(held.archived_seq, 0) < given.seq
            OR coalesce(held.revision, 0) < given.revision
    ),
    allowed AS (SELECT FROM raised WHERE NOT EXISTS (SELECT FROM behind)),
    new_messages AS (
        INSERT INTO {{schema}}.messages
            (context_id, incarnation, seq, role, token_count, inserted_at, raw, body, node_data)
        SELECT
            context_id, incarnation, seq_before + number, role, token_count::bigint,
            timestamptz 'epoch' + time_us::bigint * interval '1 microsecond', raw,
            CASE WHEN unfit IS NULL OR get_byte(unfit, number::integer - 1) = 0 THEN raw::jsonb END,
            decode(node_data, 'hex')
        FROM unnest(
            $1::text[], $2::bigint[], $16::bigint[], $17::text[], $18::text[], $19::text[],
            $20::text[], $21::text[], $22::bytea[]
        ) AS given(context_id, incarnation, seq_before, raws, roles, counts, times, data, unfit),
        LATERAL unnest(
            string_to_array(raws, E'\x1e'),
            string_to_array(roles, E'\x1e'),
            string_to_array(counts, E'\x1e'),
            string_to_array(times, E'\x1e'),
            string_to_array(data, E'\x1e')
        ) WITH ORDINALITY AS message(raw, role, token_count, time_us, node_data, number)
        WHERE EXISTS (SELECT FROM allowed)
    ),
    new_contexts AS ({_INSERT_CONTEXTS} WHERE EXISTS (SELECT FROM allowed) {_OR_UPDATE_CONTEXTS})
    SELECT
        raised_by,
        {_COMMIT_SYNCHRONOUSLY},
        (SELECT array_agg(context_id) FROM behind) AS behind,
        (SELECT array_agg(has) FROM behind) AS has
    FROM raised
""".replace("$LISTED", "$24")
"""SQL that archives new messages and updates their contexts in a single round trip.

Parameters:

- $1 to $12, $24: the contexts' columns.
- $13, $14: the leader's Raft term, and the transaction id of its previous write.
- $15, $23: the last seq and the version that Postgres should already have for each context.
- $16 to $22: the messages, from `rows.joined_columns`. They are joined into strings, which are
  twice as fast to build as arrays of rows.

The batch is not written in two cases:

- Someone has written to this shard's archive since transaction $14. No row is returned.
- Postgres lacks earlier data of some contexts. Their ids are returned in the column `behind`.

After a client-side timeout, this statement might still run later and bring back erased rows. To
invalidate it, the caller must run `RAISE_FENCE` before its next write.
"""

PUT_LEDGER: Final = """
    INSERT INTO {schema}.ledger AS held
    VALUES ($1, date 'epoch' + $2::integer, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12)
    ON CONFLICT (day, shard, tenant, key_id, model, purpose) DO UPDATE SET
        (calls, input_tokens, output_tokens) = ($7, $8, $9),
        (cache_read_tokens, cache_write_tokens, reasoning_tokens) = ($10, $11, $12)
    WHERE held IS DISTINCT FROM excluded
"""

PUT_PATCHED: Final = """
    INSERT INTO {schema}.patched_metadata
    SELECT context_id, incarnation, seq, metadata::jsonb, node_data
    FROM unnest($1::text[], $2::bigint[], $3::bigint[], $4::text[], $5::bytea[])
        AS given(context_id, incarnation, seq, metadata, node_data)
    ON CONFLICT (context_id, incarnation, seq) DO UPDATE SET
        metadata = excluded.metadata,
        node_data = excluded.node_data
"""
PATCHED: Final = """
    SELECT seq, node_data FROM {schema}.patched_metadata
    WHERE context_id = $1 AND incarnation = $2 ORDER BY seq
"""

ERASE_PATCHED: Final = """
    DELETE FROM {schema}.patched_metadata
    WHERE (context_id, incarnation) IN (SELECT * FROM unnest($1::text[], $2::bigint[]))
"""
ERASE_MESSAGES: Final = """
    DELETE FROM {schema}.messages
    WHERE (context_id, incarnation) IN (SELECT * FROM unnest($1::text[], $2::bigint[]))
"""
ERASE_CONTEXTS: Final = """
    DELETE FROM {schema}.contexts
    WHERE (context_id, incarnation) IN (SELECT * FROM unnest($1::text[], $2::bigint[]))
"""

PURGED: Final = """
    SELECT context_id, incarnation
    FROM (
        SELECT context_id, incarnation FROM {schema}.contexts WHERE shard = $1
        UNION SELECT context_id, incarnation FROM {schema}.files WHERE shard = $1
    ) AS held
    WHERE (left(encode(sha256(convert_to(context_id, 'UTF8')), 'hex'), 32), incarnation)
        IN (SELECT * FROM unnest($2::text[], $3::bigint[]))
"""
"""SQL that finds a shard's contexts by the hashes of their ids, as the audit trail names them."""

PURGED_INHERITED: Final = """
    SELECT DISTINCT context_id FROM {schema}.contexts
    WHERE shard < $1
        AND left(encode(sha256(convert_to(context_id, 'UTF8')), 'hex'), 32)
            IN (SELECT unnest($2::text[]))
"""

INHERITED: Final = """
    SELECT shard, context_id, incarnation FROM {schema}.contexts AS chat
    WHERE context_id = ANY($1::text[]) AND shard < $2 AND NOT coalesce($3::bigint[] <@ ARRAY(
        SELECT seq FROM {schema}.messages
        WHERE (context_id, incarnation) = (chat.context_id, chat.incarnation)
            AND seq = ANY($3::bigint[]) AND body ? 'erased'
    ), false)
"""
"""SQL that finds the predecessors' rows of contexts. With seqs as $3, it leaves out those in which
all these messages are erased."""

LOCK_INHERITED: Final = "SELECT FROM {schema}.meta WHERE key = 'predecessors' FOR UPDATE"

ADD_FILES: Final = """
    WITH given AS (
        SELECT * FROM unnest($3::bytea[], $4::bigint[]) AS given(sha256, size_bytes)
    ),
    added AS (
        INSERT INTO {schema}.files SELECT $1::text, $2::bigint, sha256, $5::integer, size_bytes
        FROM given ON CONFLICT DO NOTHING
    )
    SELECT sha256 FROM given WHERE size_bytes <> (
        SELECT coalesce(sum(octet_length(data)), 0) FROM {schema}.file_chunks
        WHERE shard = $5::integer AND sha256 = given.sha256
    )
"""
"""SQL that records which files are attached to a context. It returns the digests of those whose
content is not fully uploaded yet."""

PUT_CHUNK: Final = """
    INSERT INTO {schema}.file_chunks VALUES ($1, $2, $3, $4)
    ON CONFLICT (shard, sha256, number) DO UPDATE SET data = excluded.data
"""
DROP_FILES: Final = """
    DELETE FROM {schema}.files
    WHERE (context_id, incarnation) IN (SELECT * FROM unnest($1::text[], $2::bigint[]))
        AND sha256 <> ALL($3::bytea[])
    RETURNING sha256
"""
DROP_CHUNKS: Final = """
    DELETE FROM {schema}.file_chunks AS chunk WHERE shard = $1 AND sha256 = ANY($2::bytea[])
    AND NOT EXISTS (SELECT FROM {schema}.files WHERE shard = $1 AND sha256 = chunk.sha256)
"""
"""SQL that deletes the content of attachments that no context uses any more.

Stored content belongs to one shard, and a shard's writes to Postgres run one at a time. So no
context can start using an attachment while it is being deleted.
"""

FILE_CHUNKS: Final = """
    SELECT data FROM {schema}.files JOIN {schema}.file_chunks USING (shard, sha256)
    WHERE context_id = $1 AND incarnation = $2 AND sha256 = $3 ORDER BY number
"""

LAST_ERASURE: Final = "SELECT coalesce(max(number), 0) FROM {schema}.erasures WHERE shard = $1"
PUT_ERASURES: Final = """
    INSERT INTO {schema}.erasures
    SELECT $1, number, timestamptz 'epoch' + at_ms * interval '1 ms', subject, nullif(seq, 0), data
    FROM unnest($2::bigint[], $3::bigint[], $4::text[], $5::bigint[], $6::bytea[])
        AS given(number, at_ms, subject, seq, data)
    ON CONFLICT DO NOTHING
"""

SOME_MESSAGES: Final = """
    SELECT seq, raw, node_data FROM {schema}.messages
    WHERE context_id = $1 AND incarnation = $2 AND seq = ANY($3::bigint[])
"""
CHANGE_MESSAGE: Final = """
    UPDATE {schema}.messages
    SET token_count = $4, raw = $5::text, body = CASE WHEN $6 THEN $5::text::jsonb END,
        node_data = $7
    WHERE context_id = $1 AND incarnation = $2 AND seq = $3
"""

PUT_POLICY: Final = """
    INSERT INTO {schema}.policies AS held VALUES ($1, $2, $3)
    ON CONFLICT (name) DO UPDATE SET
        generation = excluded.generation,
        node_data = excluded.node_data
    WHERE held.generation <= excluded.generation
"""

# Sums the sizes of the rows before each row, so that the first row is returned whatever its size.
READ: Final = """
    SELECT seq, raw, node_data
    FROM (
        SELECT
            seq, raw, node_data,
            sum(octet_length(raw)) OVER (ORDER BY seq ASC) - octet_length(raw) AS bytes_before
        FROM {schema}.messages
        WHERE context_id = $1 AND incarnation = $2 AND seq BETWEEN $3 AND $4
    ) AS found
    WHERE bytes_before < $5
    ORDER BY seq ASC
"""
READ_DESCENDING: Final = READ.replace("ASC", "DESC")

# Queries of `contextstore archive restore` and `archive verify`. Ids are ordered by their bytes, as
# in the nodes, whatever the collation of the database. Large records are read one by one.
HELD: Final = "SELECT to_regclass($1) IS NOT NULL"
IS_CURRENT: Final = """NOT EXISTS (
    SELECT FROM {schema}.contexts AS later
    WHERE later.context_id = chat.context_id AND later.shard > chat.shard
)"""
"""A condition for the row `chat`: no later owner of the archive has archived its id."""
TOTALS: Final = f"""
    SELECT count(*), coalesce(sum(archived_seq), 0)::bigint FROM {{schema}}.contexts AS chat
    WHERE starts_with(context_id, $1) AND shard >= $2 AND {IS_CURRENT}
"""
ERASURES: Final = "SELECT subject, node_data FROM {schema}.erasures"
INHERITED_ERASURES: Final = f"""
    {ERASURES} WHERE shard / $1 = ANY($2::integer[])
        AND erased_at >= timestamptz 'epoch' + $3::bigint * interval '1 ms'
"""
"""SQL that reads the erasures of some owners since a time. $1 is the number of shards per owner."""
POLICIES: Final = """
    SELECT name, node_data FROM {schema}.policies WHERE generation > 0 OR $1 ORDER BY name
"""
CONTEXTS: Final = f"""
    SELECT
        context_id, incarnation, archived_seq,
        CASE WHEN octet_length(node_data) <= 65536 THEN node_data END
    FROM {{schema}}.contexts AS chat
    WHERE starts_with(context_id, $1) AND shard >= $2 AND {IS_CURRENT}
    ORDER BY context_id COLLATE "C", incarnation DESC
"""
_IS_EARLIEST: Final = """NOT EXISTS (
    SELECT FROM {schema}.contexts AS earlier
    WHERE earlier.context_id = chat.context_id AND earlier.shard >= $2
        AND earlier.shard < chat.shard
)"""
FORMER_CONTEXTS: Final = CONTEXTS.replace(IS_CURRENT, _IS_EARLIEST)
"""SQL that lists the contexts of a former owner. An erasure deletes all of a context's rows of
earlier owners, so a successor's row stands in for a missing one."""
FIRST_INCARNATIONS: Final = """
    SELECT shard / $1, min(incarnation) FROM {schema}.contexts WHERE shard >= $1 GROUP BY 1
"""
"""SQL that finds when each successor was restored, because its incarnations count from that time.
$1 is the number of shards per owner."""
RECORD: Final = "SELECT node_data FROM {schema}.contexts WHERE context_id = $1 AND incarnation = $2"
PREAMBLE: Final = """
    SELECT node_preamble FROM {schema}.contexts WHERE context_id = $1 AND incarnation = $2
"""
POSITION: Final = """
    SELECT archived_seq FROM {schema}.contexts WHERE context_id = $1 AND incarnation = $2
"""
SEQS_AFTER: Final = """
    SELECT seq FROM {schema}.messages
    WHERE context_id = $1 AND incarnation = $2 AND seq > $3 AND seq <= $4
    ORDER BY seq LIMIT $5
"""
NEXT_SEQ: Final = """
    SELECT min(seq) FROM {schema}.messages WHERE context_id = $1 AND incarnation = $2 AND seq >= $3
"""
STRAY: Final = """
    SELECT context_id, incarnation, count(*), max(seq)
    FROM {schema}.messages
    LEFT JOIN {schema}.contexts USING (context_id, incarnation)
    WHERE starts_with(context_id, $1) AND (archived_seq IS NULL OR seq > archived_seq)
    GROUP BY context_id, incarnation
"""
NEWEST_SEQ: Final = """
    SELECT coalesce(max(seq), 0) FROM {schema}.messages WHERE context_id = $1 AND incarnation = $2
"""
