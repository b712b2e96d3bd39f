"""Crash-safe SQLite files: one log for all shards, and one state database for each replica.

    log = directory.open_log(identity)          # `directory` is a `DataDirectory`
    recovered = log.recover()                   # by shard
    state = directory.open_state(3, recovered[3])
    log.append([(3, ready.log_record)])
    log.commit()                                # durable now; raises `StorageError`
    state.flush(changes)                        # durable after `state.checkpoint()`

`data_directory` knows the files. `log` has the entries of Raft, `databases` their effects, and
`migrations` their formats. Only `sqlite` opens databases, and only `disk` uses the file system
besides SQLite, so that tests can cut the power.
"""
