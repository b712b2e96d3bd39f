"""The commands that restore a cluster from its Postgres archive, and compare the two."""
