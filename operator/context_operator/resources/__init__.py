"""Functions that build a cluster's Kubernetes objects, such as its StatefulSet and Services, from
its ContextCluster. They return JSON and do no I/O.

    cluster = spec.parse_cluster(custom_resource)
    services.peers(cluster)  # {"apiVersion": "v1", "kind": "Service", …}
"""
