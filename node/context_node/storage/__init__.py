"""A node's crash-safe storage in SQLite: one Raft log for all shards, and one *state database* for
each shard's chats.

    log = directory.open_log(identity)          # `directory` is a `DataDirectory`
    recovered = log.recover()                   # by shard
    state = directory.open_state(3, recovered[3])
    log.append([(3, ready.log_record)])
    log.commit()                                # durable now; raises `StorageError`
    state.flush(changes)                        # durable after `state.checkpoint()`

`log` implements the Raft log, and `databases` the state databases. `data_directory` manages their
files, and `migrations` upgrades their formats.

All file access goes through the modules `sqlite` and `disk`, so that tests can simulate a power
failure.
"""
