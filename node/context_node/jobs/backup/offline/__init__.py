"""Recovers data from the directories of stopped nodes, for a backup after quorum is lost.

    with open_survivors(paths, scratch) as survivors:
        databases = [await survivors.recover(shard) for shard in survivors.groups]
        print(survivors.warnings())

Invariant: the directories are only read. All work happens on copies in `scratch`.
"""
