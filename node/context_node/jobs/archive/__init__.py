"""The archive: a copy of all chats in Postgres, which the nodes write in the background.

    postgres = Postgres(lambda: PostgresOptions("postgresql://…"))
    await postgres.open(cluster_id, only_reads=True)
    messages = await postgres.read("chat-1", incarnation, 1, 100, bytes_max=4 << 20)

`archiver` decides when each shard is copied, and `copier` copies one batch. `cold` reads old
messages that the nodes no longer store. `reader` reads a whole archive to restore or verify it.
`postgres` runs the queries of `schema`, and creates the `views` for analysts. Every failure of
Postgres is raised as an `ArchiveError`.
"""
