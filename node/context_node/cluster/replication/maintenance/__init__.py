"""Background maintenance that keeps a node's memory use, Raft log and database files from growing
without limit."""
