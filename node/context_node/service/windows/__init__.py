"""Everything that reads or rebuilds a context's window: rendering it in a provider's format,
caching the result, reconstructing earlier versions, and bringing old messages back into it."""
