"""A replica's *state database*: the SQLite file with its shard's contexts, messages, files and
indexes."""
