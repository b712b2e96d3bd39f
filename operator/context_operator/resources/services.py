"""The Services of a cluster, and the ServiceAccount of its pods."""

from context_operator.resources import names
from context_operator.resources.spec import Cluster, Object

HTTP = {"name": "http", "port": names.CLIENT_PORT, "targetPort": "http", "protocol": "TCP"}


def peers(cluster: Cluster) -> Object:
    """Build the headless Service through which nodes find each other. It includes unready pods,
    because nodes need each other to become ready."""
    name = cluster.metadata.name
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": names.metadata(cluster, names.peers(name)),
        "spec": {
            "clusterIP": "None",
            "publishNotReadyAddresses": True,
            "selector": names.selector(name),
            "ports": [
                HTTP,
                {
                    "name": "peers",
                    "port": names.PEER_PORT,
                    "targetPort": "peers",
                    "protocol": "TCP",
                },
            ],
        },
    }


def client(cluster: Cluster, *, is_restoring: bool = False) -> Object:
    """Build the Service for clients. It selects all ready nodes, or none during a restore."""
    name, spec = cluster.metadata.name, cluster.spec.service
    selector = {**names.selector(name), **({names.RESTORED: "true"} if is_restoring else {})}
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": names.metadata(cluster, name, annotations=spec.annotations),
        "spec": {"type": spec.type, "selector": selector, "ports": [HTTP]},
    }


def service_account(cluster: Cluster) -> Object:
    """Build the pods' ServiceAccount. It has no permissions, because nodes do not use the
    Kubernetes API."""
    return {
        "apiVersion": "v1",
        "kind": "ServiceAccount",
        "metadata": names.metadata(cluster, cluster.metadata.name),
        "automountServiceAccountToken": False,
    }
