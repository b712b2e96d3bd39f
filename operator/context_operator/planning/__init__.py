"""Decides what the operator should do next to a cluster, and computes the cluster's status. The
input is what Kubernetes and the nodes report; this package does no I/O.

    decision = plan(desired, observed)  # decision.step is an action, such as DeletePod
    status = build_status(cluster, desired, observed, ReconcileOutcome(decision, image), now)
"""
