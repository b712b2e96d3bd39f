"""Plans where replicas and leaders belong. Pure; `admin/balancer.py` carries out the plans.

    plan(cluster, moves_max=4).steps  # model.Step: the steps that may be taken now

It imports nothing else of `context_node`, so that the operator can use it without the node.
"""
