"""The Services of a cluster, and the ServiceAccount of its pods."""

from context_operator.resources import names
from context_operator.resources.spec import Cluster, Object


def http_port(number: int, *, is_tls: bool) -> Object:
    """Build a Service's port for HTTP or HTTPS. Meshes and gateways take the protocol from
    `appProtocol`, or else from the name. The container's port is named `http` in both cases."""
    protocol = {"name": "https", "appProtocol": "https"} if is_tls else {"name": "http"}
    return {**protocol, "port": number, "targetPort": "http", "protocol": "TCP"}


def peers(cluster: Cluster, *, is_tls: bool = False) -> Object:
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
                http_port(names.CLIENT_PORT, is_tls=is_tls),
                {
                    "name": "peers",
                    "appProtocol": "tls",
                    "port": names.PEER_PORT,
                    "targetPort": "peers",
                    "protocol": "TCP",
                },
            ],
        },
    }


def client(cluster: Cluster, *, is_tls: bool = False, is_restoring: bool = False) -> Object:
    """Build the Service for clients. It selects all ready nodes, or none during a restore."""
    name, spec = cluster.metadata.name, cluster.spec.service
    port = http_port(names.CLIENT_PORT, is_tls=is_tls)
    selector = {**names.selector(name), **({names.RESTORED: "true"} if is_restoring else {})}
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": names.metadata(cluster, name, annotations=spec.annotations),
        "spec": {"type": spec.type, "selector": selector, "ports": [port]},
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
