"""The Kubernetes operator, which creates, scales, upgrades and repairs Context Store clusters.

The command `contextstore operator` (`process.py`) repeats this for every cluster:

    reconciler = ClusterReconciler(environment, "default", "demo")
    result = await reconciler.reconcile()  # read the state, take one action, write the status
    await asyncio.sleep(result.pause_s)

The operator controls the nodes through their HTTP API. It imports some of the node's code, such as
replica placement and the admin client, but the node never imports the operator.
"""
