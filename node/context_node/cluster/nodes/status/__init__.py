"""The state of the nodes and shards: what a node reports, and how it sees the whole cluster."""
