"""The archive: a copy of the history in Postgres, made after the write.

    postgres = Postgres(lambda: PostgresOptions("postgresql://…"))
    await postgres.open(cluster_id, only_reads=True)
    messages = await postgres.read("chat-1", incarnation, 1, 100, bytes_max=4 << 20)

`archiver` decides when each shard is copied, and `copier` copies one batch. `cold` reads trimmed
messages for clients; `reader` reads a whole archive for `contextstore archive restore` and
`archive verify`. `postgres` runs the queries of `schema`, and creates the `views` for analysts.
Every failure of Postgres is an `ArchiveError`, whose `cause` is one word.
"""
