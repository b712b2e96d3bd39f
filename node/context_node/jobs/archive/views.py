"""The SQL views that analysts query in the Postgres archive, with their supporting tables.
`view_comments.py` describes each view and column.

Users' reports depend on the views. A release may append a column, but must never remove or rename
one.

Installing the views leaves the archive's schema version unchanged. Nodes of the previous release
can therefore keep archiving during an upgrade or after a rollback.
"""

from typing import Final

from context_node.jobs.archive import accounts
from context_node.jobs.archive.schema import IS_CURRENT
from context_node.state.shard.titles import GENERATED, TYPED

_TABLES: Final = """
    ALTER TABLE {schema}.contexts
        ADD active_bounds bigint[], ADD copied_seq bigint, ADD lineage_revision bigint;
    CREATE INDEX contexts_without_lineage ON {schema}.contexts (shard, context_id)
        WHERE lineage_revision IS DISTINCT FROM revision;

    CREATE TABLE {schema}.ledger (
        shard integer NOT NULL,
        day date NOT NULL,
        tenant text NOT NULL,
        key_id text NOT NULL,
        model text NOT NULL,
        purpose text NOT NULL,
        calls bigint NOT NULL,
        input_tokens bigint NOT NULL,
        output_tokens bigint NOT NULL,
        cache_read_tokens bigint NOT NULL,
        cache_write_tokens bigint NOT NULL,
        reasoning_tokens bigint NOT NULL,
        PRIMARY KEY (day, shard, tenant, key_id, model, purpose)
    );
"""

_MESSAGE_BODIES: Final = r"""
    CREATE VIEW {schema}._message_bodies AS
    SELECT
        context_id, incarnation, seq, role, token_count, inserted_at,
        chat.metadata->>'user' AS user_id,
        CASE WHEN lineage_revision = revision THEN width_bucket(seq, active_bounds) % 2 = 1 END
            AS is_active,
        -- Forks that 0.2 made have their origin only in their metadata.
        seq <= CASE
            WHEN copied_seq > 0 THEN copied_seq
            WHEN jsonb_typeof(chat.metadata->'forked_at_seq') = 'number'
                THEN (chat.metadata->'forked_at_seq')::numeric
            ELSE 0
        END AS is_copy,
        -- jsonb cannot store U+0000, which tools do print. It becomes U+FFFD.
        coalesce(body, regexp_replace(raw, '(?<!\\)((?:\\\\)*)\\u0000', '\1\\ufffd', 'g')::jsonb)
            AS body
    FROM {schema}.messages JOIN {schema}.contexts AS chat USING (context_id, incarnation);
"""

_CHATS: Final = """
    CREATE VIEW {schema}.chats AS
    SELECT
        context_id,
        metadata->>'user' AS user_id,
        coalesce(metadata->>'title', preview) AS title,
        created_at,
        last_message_at,
        archived_seq AS message_count,
        status <> 'active' AS is_deleted,
        metadata->>'forked_from' AS forked_from,
        metadata
    FROM {schema}.contexts;
"""

_CHAT_MESSAGES: Final = r"""
    CREATE VIEW {schema}.chat_messages AS
    SELECT
        context_id, seq, user_id,
        inserted_at AS created_at,
        CASE
            WHEN role = 'developer' THEN 'system'
            -- Anthropic and Bedrock send the results of tools in the user's role.
            WHEN role = 'user' AND body->'parts' @> '[{{"type": "tool_result"}}]'
                AND NOT body->'parts' @> '[{{"type": "text"}}]' THEN 'tool'
            ELSE role
        END AS role,
        (
            SELECT string_agg(nullif(coalesce(part->>'text', part->>'transcript'), ''), E'\n')
            FROM jsonb_array_elements(body->'parts') AS part
            WHERE part->>'type' IN ('text', 'audio', 'input_audio', 'output_audio')
        ) AS text,
        is_active, is_copy,
        body ? 'erased' AS is_erased,
        merged.metadata->>'ending' AS ending,
        merged.metadata->>'rating' AS rating,
        body->>'id' AS message_id,
        coalesce((body->>'parent')::bigint, seq - 1) AS parent_seq,
        token_count,
        merged.metadata,
        body->'parts' AS parts
    FROM {schema}._message_bodies
    LEFT JOIN {schema}.patched_metadata AS patch USING (context_id, incarnation, seq),
    LATERAL (
        SELECT CASE
            WHEN patch.metadata IS NULL THEN body->'metadata'
            ELSE (body->'metadata' || patch.metadata)
                - ARRAY(SELECT key FROM jsonb_each(patch.metadata) WHERE value = 'null')
        END AS metadata
    ) AS merged;
"""

# These rules mirror `context_windows.messages.parts`. A test compares the two for every SDK.
_TOOL_PARTS: Final = """
    CREATE VIEW {schema}._tool_parts AS
    SELECT
        context_id, incarnation, seq, position, user_id, inserted_at, is_active, is_copy, part,
        -- In LIKE, "_" matches "-" too, so '%tool_result' has both spellings.
        -- The AI SDK's UI part for a tool named "result" has the type of a result, and a state.
        type NOT LIKE '%tool_result' OR type LIKE 'tool-%' AND part ? 'state' AS is_call,
        coalesce(part->>'tool_call_id', part->>'toolCallId', part->>'tool_use_id', part->>'id')
            AS call_id,
        body->'parts' AS all_parts,
        CASE
            WHEN part->>'state' = 'output-denied' OR part->'approval'->'approved' = 'false'
                OR type = 'tool-result' AND part->'output'->>'type' = 'execution-denied'
                OR part->>'item' = 'mcp_approval_response' AND part->'output'->'approve' = 'false'
                THEN 'denied'
            WHEN 'true' IN (part->'is_error', part->'isError') OR part->'error' <> 'null'
                OR part->>'status' IN ('failed', 'error') OR part->>'state' = 'output-error'
                OR type = 'tool-result' AND part->'output'->>'type' LIKE 'error-%'
                OR type = 'tool_result' AND part->'output'->'error' NOT IN ('null', 'false', '""')
                OR part->'content'->>'type' LIKE '%tool_result_error'
                THEN 'failed'
            WHEN part->>'status' = 'running' OR part->'preliminary' = 'true' THEN NULL
            WHEN part->>'state' = 'output-available'
                OR type LIKE '%tool_result' AND NOT part ? 'state'
                -- OpenAI's hosted tools, such as web_search_call, have no separate result.
                OR type NOT LIKE '%tool_call' AND type LIKE '%call'
                    AND (part->>'status' = 'completed' OR part->'output' <> 'null')
                THEN 'succeeded'
        END AS outcome,
        coalesce(
            part->'errorText',
            nullif(part->'error', 'null'),
            CASE WHEN type = 'tool-result'
                THEN coalesce(part->'output'->'value', part->'output'->'reason') END,
            part->'output', part->'content', part->'result', part->'outputs', part->'results',
            part->'approval'->'reason'
        ) AS output
    FROM {schema}._message_bodies,
        jsonb_array_elements(body->'parts') WITH ORDINALITY AS parts(part, position),
        LATERAL (SELECT part->>'type' AS type) AS typed
    WHERE type <> 'text'
        AND type ~ '^tool-|^dynamic-tool$|_call$|tool_use$|tool_result$'
        AND type NOT LIKE 'data-%'
        AND type NOT IN ('tool-approval-request', 'tool-approval-response');
"""

_TOOL_CALLS: Final = r"""
    CREATE VIEW {schema}.tool_calls AS
    SELECT
        context_id, call.seq, position, user_id,
        inserted_at AS created_at,
        call_id,
        coalesce(
            CASE WHEN part->>'item' = 'mcp_approval_request' THEN part->'input'->>'name' END,
            part->>'name', part->>'toolName',
            substring(part->>'type' FROM '^tool-(.*)'), substring(part->>'type' FROM '(.*)_call$')
        ) AS tool,
        coalesce(
            part->'input', part->'rawInput', part->'args', part->'arguments',
            part->'action', part->'code', part->'queries'
        ) AS input,
        coalesce(call.outcome, result.outcome, 'unanswered') AS status,
        coalesce(
            (
                SELECT string_agg(block->>'text', E'\n')
                FROM jsonb_path_query(final.output, '$[*] ? (@.type == "text")') AS block
            ),
            final.output #>> '{{}}'
        ) AS output,
        CASE WHEN call.outcome IS NULL THEN result.seq ELSE call.seq END AS result_seq,
        is_active
    FROM {schema}._tool_parts AS call
    -- Gemini and many local models reuse ids, so the search ends at the next call with this id.
    LEFT JOIN LATERAL (
        SELECT seq, is_call, outcome, output
        FROM {schema}._tool_parts AS later
        WHERE call.outcome IS NULL
            AND (later.context_id, later.incarnation) = (call.context_id, call.incarnation)
            AND later.seq >= call.seq AND later.call_id = call.call_id
            AND (later.is_active OR call.is_active IS NOT TRUE)
            AND CASE WHEN later.is_call THEN later.seq > call.seq ELSE later.outcome IS NOT NULL END
        ORDER BY later.seq LIMIT 1
        -- Parallel calls with one id get their results in order.
        OFFSET (
            SELECT count(*)
            FROM jsonb_array_elements(call.all_parts) WITH ORDINALITY AS one(part, n)
            WHERE n < call.position AND one.part->'type' = call.part->'type'
                AND call.call_id IN (part->>'tool_call_id', part->>'toolCallId', part->>'id')
        )
    ) AS result ON NOT result.is_call,
    LATERAL (
        SELECT CASE WHEN call.outcome IS NULL THEN result.output ELSE call.output END AS output
    ) AS final
    WHERE call.is_call AND NOT is_copy
        -- Once it is approved, OpenAI reports the same call again as an mcp_call.
        AND (part->>'item', result.outcome) IS DISTINCT FROM ('mcp_approval_request', 'succeeded');
"""

_USAGE: Final = """
    CREATE VIEW {schema}.usage AS
    SELECT
        day, tenant, key_id, model, purpose,
        sum(calls)::bigint AS calls,
        sum(input_tokens)::bigint AS input_tokens,
        sum(output_tokens)::bigint AS output_tokens,
        sum(cache_read_tokens)::bigint AS cache_read_tokens,
        sum(cache_write_tokens)::bigint AS cache_write_tokens,
        sum(reasoning_tokens)::bigint AS reasoning_tokens
    FROM {schema}.ledger GROUP BY day, tenant, key_id, model, purpose;

    CREATE VIEW {schema}.message_usage AS
    SELECT
        context_id, seq, user_id,
        inserted_at AS created_at,
        (inserted_at AT TIME ZONE 'UTC')::date AS day,
        body->'usage'->>'model' AS model,
        (body->'usage'->'input_tokens')::bigint AS input_tokens,
        (body->'usage'->'output_tokens')::bigint AS output_tokens,
        (body->'usage'->'cache_read_tokens')::bigint AS cache_read_tokens,
        (body->'usage'->'cache_write_tokens')::bigint AS cache_write_tokens,
        (body->'usage'->'reasoning_tokens')::bigint AS reasoning_tokens,
        is_active
    FROM {schema}._message_bodies WHERE body ? 'usage' AND NOT is_copy;
"""

# After a recovery, the tables have a chat once for each cluster.
_ONLY_CURRENT: Final = "".join(
    view.replace("CREATE", "CREATE OR REPLACE").rstrip().removesuffix(";") + rest
    for view, rest in (
        (_MESSAGE_BODIES, f" WHERE {IS_CURRENT};"),
        (_CHATS, f" AS chat WHERE {IS_CURRENT};"),
    )
)

# Reports look for bad ratings, so anybody's "down" wins. A member's rating is only in a patch.
_RATING: Final = """
    CASE WHEN PATCH IS NULL THEN METADATA->>'rating' ELSE (
        SELECT value FROM jsonb_each_text(METADATA)
        WHERE (key = 'rating' OR key ^@ '~rating:') AND value IS NOT NULL
        ORDER BY value = 'down' DESC, key COLLATE "C" LIMIT 1
    ) END
"""

# These rules mirror `service/answers/content/groups.py`. A test compares the view with the pages.
_ANSWERS: Final = r"""
    CREATE VIEW {schema}._steps AS
    SELECT
        context_id, seq, user_id, inserted_at, is_active, is_copy, body, metadata, role, is_result,
        patch,
        role = 'user' AND NOT is_result AS is_question,
        CASE
            WHEN body ? 'step_of' THEN (body->'step_of') - 'user'
            -- Before 0.7, only the metadata named a message's answer.
            WHEN jsonb_typeof(body->'metadata'->'turn') = 'string' THEN jsonb_strip_nulls(
                jsonb_build_object(
                    'turn', body->'metadata'->'turn', 'joined', body->'metadata'->'joined',
                    'regenerate', body->'metadata'->'regenerate'
                )
            )
        END AS step_of,
        coalesce(
            body->'source'->>'format' = 'ai-sdk' OR body->'parts'->0->>'type' = 'step-start', false
        ) AS is_ui,
        is_result OR coalesce(body->'parts'->-1->>'type' ~ '^tool|_call$|tool_use$|^reasoning$'
            OR body->'parts'->-1->>'type' LIKE '%thinking', false) AS is_interim
    FROM {schema}._message_bodies
    LEFT JOIN (
        SELECT context_id, incarnation, seq, metadata AS patch FROM {schema}.patched_metadata
    ) AS patches USING (context_id, incarnation, seq),
    LATERAL (
        SELECT
            role = 'tool' OR body->'parts' @> '[{{"type": "tool_result"}}]' AS is_result,
            body->'metadata' || coalesce(patch, '{{}}') AS metadata
    ) AS read
    WHERE role IN ('user', 'assistant', 'tool') AND NOT body ? 'erased'
        AND coalesce(metadata->>'audience', 'both') IN ('both', 'page');

    CREATE VIEW {schema}.answers AS
    WITH marked AS (
        SELECT
            context_id, seq, user_id, inserted_at, is_active, is_copy, step_of, is_question, side,
            metadata->>'ending' AS ending, RATING AS rating,
            metadata->>'withdrawn' IS NOT NULL AS is_withdrawn,
            (
                SELECT string_agg(nullif(coalesce(part->>'text', part->>'transcript'), ''), E'\n')
                FROM jsonb_array_elements(body->'parts') AS part
                WHERE role = 'assistant' AND part->>'type' IN ('text', 'audio', 'output_audio')
            ) AS text,
            CASE
                -- A retry has left this ending behind, so it is an attempt of its own.
                WHEN step_of IS NOT NULL THEN metadata->>'ending' IS NOT NULL
                    AND lead(seq) OVER steps IS NOT NULL
                -- Without a turn, a message goes on from a call, a result or reasoning.
                ELSE NOT coalesce(
                    NOT (is_question OR lag(is_question) OVER steps)
                        AND (is_active OR NOT body ? 'parent')
                        AND (is_result OR lag(is_interim AND NOT is_ui) OVER steps AND NOT is_ui),
                    false
                )
            END AS is_apart
        FROM {schema}._steps,
            LATERAL (SELECT step_of IS NULL AND is_active AS side) AS branch
        WINDOW steps AS (PARTITION BY context_id, step_of, side ORDER BY seq)
    ), numbered AS (
        SELECT *, CASE
            WHEN step_of IS NULL THEN max(seq) FILTER (WHERE is_apart)
                OVER (PARTITION BY context_id, step_of, side ORDER BY seq)
            WHEN is_apart THEN seq
        END AS number
        FROM marked
    )
    SELECT
        context_id, min(seq) AS seq, user_id,
        min(inserted_at) AS created_at,
        array_agg(seq ORDER BY seq) AS seqs,
        string_agg(text, E'\n' ORDER BY seq) AS text,
        (array_agg(ending ORDER BY seq DESC))[1] AS ending,
        (array_agg(rating ORDER BY rating = 'down' DESC NULLS LAST, seq DESC))[1] AS rating,
        bool_or(is_withdrawn) AS is_withdrawn,
        bool_and(is_active) AS is_active,
        bool_and(is_copy) AS is_copy
    FROM numbered WHERE NOT is_question GROUP BY context_id, user_id, step_of, number;
""".replace("RATING", _RATING.replace("PATCH", "patch").replace("METADATA", "metadata"))

# Only a member's step names its sender.
_SENDERS: Final = (
    _USAGE[_USAGE.index("CREATE VIEW {schema}.message_usage") :]
    .replace("CREATE", "CREATE OR REPLACE")
    .replace("is_active\n", "is_active, coalesce(body->'step_of'->>'user', user_id) AS sender_id\n")
)

# This mirrors `title_of`.
_GIVEN_TITLE: Final = """
    CASE WHEN jsonb_typeof(metadata->'FIELD') = 'string'
        THEN left(nullif(btrim(metadata->>'FIELD', E' \\t\\r\\n'), ''), 200)
    END
"""
_TITLES: Final = _ONLY_CURRENT[_ONLY_CURRENT.rindex("CREATE OR REPLACE") :].replace(
    "metadata->>'title'",
    ", ".join(_GIVEN_TITLE.replace("FIELD", name) for name in (TYPED, GENERATED)),
)

_RATINGS: Final = (
    _CHAT_MESSAGES.replace("CREATE", "CREATE OR REPLACE").replace(
        "merged.metadata->>'rating'",
        _RATING.replace("PATCH", "patch.metadata").replace("METADATA", "merged.metadata"),
    )
    + """
    CREATE VIEW {schema}.ratings AS
    SELECT
        context_id, seq, user_id,
        CASE WHEN key = 'rating' THEN user_id ELSE substr(key, length('~rating:') + 1) END
            AS rater_id,
        value AS rating,
        is_copy
    FROM {schema}.chat_messages, jsonb_each_text(metadata)
    WHERE (key = 'rating' OR key ^@ '~rating:') AND value IS NOT NULL;
"""
)

# Gemini and Bedrock have parts of their own for the tools that they run themselves. This gives them
# the shapes of OpenAI's and Anthropic's hosted tools, and leaves each part at its position.
_COMMON_PARTS: Final = """
    CASE WHEN body->'parts' @> ANY (
        ARRAY['[{{"type": "gemini"}}]', '[{{"type": "bedrock"}}]']::jsonb[]
    ) THEN (
        SELECT jsonb_agg(CASE
            WHEN own->>'type' NOT IN ('gemini', 'bedrock') THEN own
            -- Gemini's code may have no id. Its result is the next part.
            WHEN code IS NOT NULL THEN jsonb_strip_nulls(jsonb_build_object(
                'type', 'code_execution_call', 'id', code->'id', 'input', code,
                'output', ran->'output',
                'status', CASE ran->>'outcome' = 'OUTCOME_OK'
                    WHEN true THEN 'completed' WHEN false THEN 'failed' END
            ))
            WHEN call IS NOT NULL THEN jsonb_build_object(
                'type', 'server_tool_use', 'id', call->'id', 'input', call->'args',
                'name', coalesce(call->'toolType', call->'tool_type')
            )
            WHEN response IS NOT NULL THEN jsonb_build_object(
                'type', 'server_tool_result', 'id', response->'id', 'output', response->'response'
            )
            WHEN own ? 'toolUse' THEN jsonb_build_object(
                'type', 'server_tool_use', 'id', own->'toolUse'->'toolUseId',
                'name', own->'toolUse'->'name', 'input', own->'toolUse'->'input'
            )
            WHEN own ? 'toolResult' THEN jsonb_build_object(
                'type', 'server_tool_result', 'id', own->'toolResult'->'toolUseId',
                'status', own->'toolResult'->'status', 'output', own->'toolResult'->'content'
            )
            ELSE own
        END ORDER BY number)
        FROM jsonb_array_elements(body->'parts') WITH ORDINALITY AS stored(own, number),
            LATERAL (SELECT body->'parts'->(number::integer) AS later) AS next_part,
            -- Gemini's API and its Python SDK spell the fields differently.
            LATERAL (
                SELECT
                    coalesce(own->'executableCode', own->'executable_code') AS code,
                    coalesce(later->'codeExecutionResult', later->'code_execution_result') AS ran,
                    coalesce(own->'toolCall', own->'tool_call') AS call,
                    coalesce(own->'toolResponse', own->'tool_response') AS response
            ) AS gemini
    ) ELSE body->'parts' END
"""
_HOSTED_TOOLS: Final = _TOOL_PARTS.replace("CREATE", "CREATE OR REPLACE").replace(
    "jsonb_array_elements(body->'parts')", f"jsonb_array_elements({_COMMON_PARTS})"
)

# Forks from before 0.7 have no recorded ancestry, so only their metadata names their source.
_SOURCES: Final = "ALTER TABLE {schema}.contexts ADD source_id text;" + _TITLES.replace(
    "metadata->>'forked_from'",
    """coalesce(source_id, CASE
        WHEN copied_seq > 0 OR jsonb_typeof(metadata->'forked_at_seq') = 'number'
            THEN metadata->>'forked_from'
    END)""",
)

STEPS: Final = (
    _TABLES,
    _MESSAGE_BODIES,
    _CHATS,
    _CHAT_MESSAGES,
    _TOOL_PARTS,
    _TOOL_CALLS,
    _USAGE,
    _ONLY_CURRENT,
    _ANSWERS,
    _SENDERS,
    accounts.SCHEMA,
    _TITLES,
    _RATINGS,
    _HOSTED_TOOLS,
    _SOURCES,
)
"""The SQL migrations that create the archive's Postgres views. Each runs once, in this order. The
number already run is stored as `view_steps` in the `meta` table."""
