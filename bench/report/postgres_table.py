"""The table in Postgres that an app's first version has: a row for each message.

Another table has the last seq of each chat. An append locks that row, so two writers never take the
same seq. It is a single statement, so it needs one round trip and one commit.
"""

SCHEMA = """
CREATE TABLE chats (id text PRIMARY KEY, last_seq bigint NOT NULL);
CREATE TABLE messages (
    chat_id text NOT NULL,
    seq bigint NOT NULL,
    message json NOT NULL,
    tokens integer NOT NULL,
    created_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (chat_id, seq)
)
"""

APPEND = """
WITH chat AS (
    INSERT INTO chats AS old VALUES ($1, cardinality($2::json[]))
    ON CONFLICT (id) DO UPDATE SET last_seq = old.last_seq + excluded.last_seq
    RETURNING last_seq
), added AS (
    INSERT INTO messages (chat_id, seq, message, tokens)
    SELECT $1, last_seq - cardinality($2::json[]) + number, message, tokens
    FROM chat, unnest($2::json[], $3::integer[]) WITH ORDINALITY AS new (message, tokens, number)
)
SELECT last_seq FROM chat
"""

WINDOW = """
SELECT message FROM (
    SELECT message, seq, sum(tokens) OVER (ORDER BY seq DESC ROWS UNBOUNDED PRECEDING) AS total
    FROM messages WHERE chat_id = $1
) AS newest
WHERE total <= $2 ORDER BY seq DESC
"""
