"""A node's crash-safe storage in SQLite.

    log = directory.open_log(identity)      # `directory` is a `DataDirectory`
    recovered = log.recover()               # by shard
    state = directory.open_state(3, recovered[3])
    log.append([(3, ready.log_record)])
    log.commit()                            # durable now; raises `StorageError`
    state.flush(changes)                    # durable after `state.checkpoint()`

- `log` implements the Raft log, which all shards share.
- `databases` stores the chats, in one *state database* per shard.
- `data_directory` manages the files.
- `migrations` upgrades their formats.

All file access goes through the modules `sqlite` and `disk`, so that tests can simulate a power
failure.
"""
