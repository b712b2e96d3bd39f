"""Backups: their format, and how they are made, read, verified and pruned.

    destination = open_destination("s3://bucket/prefix", os.environ)
    manifest = await Creation(destination, source, origin).run()

    manifest = await find_backup(destination, name=None)
    await check_backup(destination, manifest)
    for shard in manifest.shards:
        async for batch in read_batches(destination, shard): ...

A backup is a manifest and the objects that it names. Objects never change, and later backups name
them again. docs/design/storage.md has the reasons.
"""
