"""Computes embedding vectors of messages, for semantic search and recall.

    embeddings = Embeddings(options, shards, histories, data_dir=…, jitter=…)
    await embeddings.indexer.run()  # until cancelled
    found = await embeddings.related(context.id, context.meta, branch, "Where does she live?")

Vectors are derived data. Each node computes them for its own replicas in the background (`indexer`)
and keeps them in one file (`store`), which is never replicated or backed up. `model` calls the
embedding model, at an HTTP endpoint or in a local process (`child`). docs/design/search.md has the
reasons.

Import `store` freely. The other modules load NumPy, which a node without a model does not need.
"""
