"""The archive: a copy of all chats in Postgres, which the nodes write in the background.

- `archiver`: decides when each shard is copied.
- `copier`: copies one batch of messages.
- `cold`: reads old messages that the nodes no longer store.
- `old_rows` and `old_row_expiry`: find the chats of a replaced cluster that must be deleted.
- `reader`: reads a whole archive, to verify it or to restore a cluster from it.
- `schema` and `views`: define the tables, the queries and the SQL views for analysts.
- `postgres`: runs the queries, and raises every failure as an `ArchiveError`.

For example, to read the first 100 messages of a chat:

    postgres = Postgres(lambda: PostgresOptions("postgresql://…"))
    await postgres.open(cluster_id, only_reads=True)
    messages = await postgres.read("chat-1", incarnation, 1, 100, bytes_max=4 << 20)
"""
