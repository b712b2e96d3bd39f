"""Everything that reads or rebuilds a context's window: rendering it in a provider's format,
caching the result, reconstructing earlier versions, and bringing old messages back into it.

Also removes a window's quotes from another chat when the original is deleted.
"""
