"""Collects this node's status, and builds its view of the whole cluster's nodes and shards."""
