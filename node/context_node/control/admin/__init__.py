"""Tools for administering a cluster, shared by the nodes, the command line and the operator.

`client` is an HTTP client for the nodes' admin API. `balancer` uses that API to spread replicas
evenly over the nodes.

    async with AdminClient("http://127.0.0.1:4000", key) as admin:
        await admin.mark_node("n2", draining=True)
        plan = await balancer.turn(admin, moves_max=4)  # repeat until plan.moves_left is 0
"""
