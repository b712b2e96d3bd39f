"""Creates, reads, verifies and prunes backups, and defines their format.

    destination = open_destination("s3://bucket/prefix", os.environ)
    manifest = await Creation(destination, source, origin).run()

    manifest = await find_backup(destination, name=None)
    await check_backup(destination, manifest)
    for shard in manifest.shards:
        async for batch in read_batches(destination, shard): ...

A backup is a JSON manifest plus the data files that it lists. Backups are incremental, as
docs/design/storage.md explains. The code uses these terms:

- destination: the folder or bucket that holds the backups.
- object: a data file, which never changes once it is written.
- base: the earlier backup whose data files a new backup reuses.
- layer: the data files with one shard's changes since the base.
- ordinal: a context's number within its shard. Data files are sorted by it.
"""
