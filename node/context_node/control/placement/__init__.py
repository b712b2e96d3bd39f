"""Plans which nodes should hold and lead each shard.

    plan(cluster, moves_max=4).steps  # the changes that are safe to make now

This package does no I/O, and leaves it to `admin/balancer.py` to carry out the plans. It imports
nothing else from `context_node`, so that the Kubernetes operator can use it on its own.
"""
