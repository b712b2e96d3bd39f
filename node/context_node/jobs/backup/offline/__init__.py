"""Reads the data directories of stopped nodes, for a backup after the loss of a majority.

    with open_survivors(paths, scratch) as survivors:
        for shard in survivors.shards:
            await survivors.recover(shard)
        survivors.paths, survivors.warnings()

Invariant: the directories are only read. All work happens on copies in `scratch`.
"""
