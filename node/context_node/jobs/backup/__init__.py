"""Creates, reads, verifies and prunes backups, and defines their format.

    destination = open_destination("s3://bucket/prefix", os.environ)
    manifest = await Creation(destination, source, origin).run()

    manifest = await find_backup(destination, name=None)
    await check_backup(destination, manifest)
    for shard in manifest.shards:
        async for batch in read_batches(destination, shard): ...

A backup is a JSON manifest and the data files (*objects*) that it lists. Backups are incremental:
each reuses the objects of an earlier backup, its *base*, and adds a *layer* of changes to each
shard. Objects never change. Contexts are ordered by *ordinal*, their number within a shard.
docs/design/storage.md has the reasons.
"""
