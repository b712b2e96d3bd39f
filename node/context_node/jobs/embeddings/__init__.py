"""Computes embedding vectors of messages, so that they can be searched by meaning.

    embeddings = Embeddings(options, shards, histories, data_dir=…, jitter=…)
    await embeddings.indexer.run()  # until cancelled
    found = await embeddings.related(context.id, context.meta, branch, "Where does she live?")

Each node computes the vectors for its own replicas. They can always be recomputed, so they are
never replicated or backed up (see docs/design/windows.md).

- `indexer`: embeds new messages in the background.
- `store`: keeps the vectors in a SQLite file.
- `model`: calls the embedding model, over HTTP or in a local process (`child`).

All modules except `store` load NumPy, so import them only if a model is configured.
"""
