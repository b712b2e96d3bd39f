"""Administration of a cluster: the client of the admin API, and the balancer, which carries out
the plans of `placement/`. Shared by the nodes, the command line and the operator.

    async with AdminClient("http://127.0.0.1:4000", key) as admin:  # client.py
        await admin.mark_node("n2", draining=True)
        plan = await balancer.turn(admin, moves_max=4)  # repeat until plan.moves_left is 0
"""
