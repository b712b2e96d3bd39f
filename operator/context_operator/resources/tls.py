"""Builds the Kubernetes objects that hold a cluster's TLS certificates, and lists the host names
that the certificates must cover."""

from dataclasses import dataclass

from context_operator.resources import identity, names
from context_operator.resources.spec import Cluster, Object


@dataclass(frozen=True, slots=True)
class Pair:
    """A certificate with its intermediate certificates, and the private key, as PEM."""

    certificate: str
    key: str


def hosts_needed(cluster: Cluster) -> list[str]:
    """Return the host names that the nodes' client-facing TLS certificate must cover: those of the
    cluster's Services and pods."""
    namespace = cluster.metadata.namespace
    return [*(f"{name}.{namespace}.svc" for name in _services(cluster)), pod_hosts(cluster)]


def _services(cluster: Cluster) -> list[str]:
    name = cluster.metadata.name
    return [name, names.gateway(name)] if cluster.spec.gateway else [name]


def pod_hosts(cluster: Cluster) -> str:
    """The host names of all pods, as a wildcard."""
    return f"*.{names.peers(cluster.metadata.name)}.{cluster.metadata.namespace}.svc"


def hosts(cluster: Cluster) -> list[str]:
    """Return the host names to put in the certificate that nodes present to clients: those of the
    Services and pods, localhost, and the user's `spec.tls.hosts`."""
    meta = cluster.metadata
    also = [f"{name}.cluster.local" for name in hosts_needed(cluster)]
    return [
        *hosts_needed(cluster),
        *also,
        *(f"{name}.{meta.namespace}" for name in _services(cluster)),
        *_services(cluster),
        "localhost",
        "127.0.0.1",
        *cluster.spec.tls.hosts,
    ]


def secret(cluster: Cluster, name: str, pair: Pair, trust: str, since: str) -> Object:
    """Build the TLS Secret that pods mount, from a certificate and key (`pair`) and the CA
    certificates (`trust`). `since` is when this content last changed."""
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": names.metadata(cluster, name, annotations={names.SINCE: since}),
        "type": "kubernetes.io/tls",
        "stringData": {"tls.crt": pair.certificate, "tls.key": pair.key, "ca.crt": trust},
    }


def authority(cluster: Cluster, trust: str) -> Object:
    """Build the ConfigMap with the CA certificates that clients should trust. It contains no
    secrets."""
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": names.metadata(cluster, names.authority(cluster.metadata.name)),
        "data": {"ca.crt": trust},
    }


def authority_key(cluster: Cluster, name: str, pair: Pair) -> Object:
    """Build the Secret in which the operator keeps the certificate and private key of its own CA.

    No pod mounts this Secret. Once it exists, its key must never be replaced. Apps trust it, so it
    lives as long as the cluster's volumes.
    """
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": names.metadata(cluster, name, is_owned=identity.is_owned(cluster)),
        "stringData": {"ca.crt": pair.certificate, "ca.key": pair.key},
    }


def certificate(cluster: Cluster) -> Object:
    """Build the Certificate resource that asks cert-manager for a certificate from the user's
    issuer."""
    issuer = cluster.spec.tls.issuer_ref
    name = cluster.metadata.name
    return {
        "apiVersion": "cert-manager.io/v1",
        "kind": "Certificate",
        "metadata": names.metadata(cluster, name),
        "spec": {
            "secretName": names.issued(name),
            "secretTemplate": names.inherit(cluster),
            "dnsNames": [host for host in hosts(cluster) if host != "127.0.0.1"],
            "usages": ["digital signature", "server auth"],
            "privateKey": {"algorithm": "ECDSA", "size": 256, "rotationPolicy": "Always"},
            "issuerRef": {}
            if issuer is None
            else {"name": issuer.name, "kind": issuer.kind, "group": issuer.group},
        },
    }
