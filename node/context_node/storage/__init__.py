"""A node's crash-safe storage in SQLite.

- `log` implements the Raft log, which all shards share.
- `databases` stores the chats, in one *state database* per shard.
- `data_directory` manages the files.
- `migrations` upgrades their formats.

All file access goes through the modules `sqlite` and `disk`, so that tests can simulate a power
failure.
"""
