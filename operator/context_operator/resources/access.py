"""Builds a cluster's NetworkPolicies, which limit its pods' connections, and its
PodDisruptionBudgets, which limit their evictions."""

from msgspec.structs import replace

from context_operator.resources import names
from context_operator.resources.spec import Cluster, Object

DNS = {"ports": [{"port": port, "protocol": one} for port in (53, 5353) for one in ("UDP", "TCP")]}
"""The NetworkPolicy egress rule that allows DNS lookups. It allows any address, because the DNS
server may be a cache on the machine rather than a pod. Port 5353 is for OpenShift."""


def disruption_budget(cluster: Cluster, may_lose: int) -> Object:
    """Build the nodes' PodDisruptionBudget, which allows `may_lose` pods to be evicted."""
    name = cluster.metadata.name
    return _budget(names.metadata(cluster, name), names.selector(name), may_lose)


def gateway_disruption_budget(cluster: Cluster) -> Object:
    """Build the gateway's PodDisruptionBudget, which allows one eviction at a time."""
    selector = names.gateway_selector(cluster.metadata.name)
    return _budget(names.gateway_metadata(cluster), selector, 1)


def _budget(metadata: Object, selector: dict[str, str], may_lose: int) -> Object:
    """Build a PodDisruptionBudget. Unready pods may always be evicted, because they serve
    nothing."""
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": metadata,
        "spec": {
            "maxUnavailable": may_lose,
            "selector": {"matchLabels": selector},
            "unhealthyPodEvictionPolicy": "AlwaysAllow",
        },
    }


def network_policy(cluster: Cluster, operator_namespace: str | None) -> Object:
    """Build the nodes' NetworkPolicy. Clients, backup Jobs and the operator may reach the HTTP API,
    but only other nodes may reach the Raft port.

    `operator_namespace` is where the operator's pod runs. It is None for an operator outside
    Kubernetes, which must then be allowed like any other client.
    """
    name, spec = cluster.metadata.name, cluster.spec.network_policy
    own = {"podSelector": {"matchLabels": names.selector(name)}}
    others = [own]
    if cluster.spec.backup or cluster.spec.bootstrap.from_backup:
        others.append({"podSelector": {"matchLabels": names.job_selector(name)}})
    if cluster.spec.gateway:
        others.append({"podSelector": {"matchLabels": names.gateway_selector(name)}})
    client_rule = _client_rule(cluster, others, operator_namespace)
    egress = _egress(cluster, names.CLIENT_PORT, names.PEER_PORT)
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": names.metadata(cluster, name),
        "spec": {
            "podSelector": {"matchLabels": names.selector(name)},
            # The type Egress would block the outside services of a user who has listed none.
            "policyTypes": ["Ingress"] if spec.egress is None else ["Ingress", "Egress"],
            **({} if spec.egress is None else {"egress": egress}),
            "ingress": [
                client_rule,
                {"from": [own], "ports": [{"port": "peers", "protocol": "TCP"}]},
            ],
        },
    }


def job_network_policy(cluster: Cluster) -> Object:
    """Build the NetworkPolicy that lets backup and restore Jobs reach only the nodes' API, DNS and
    the destinations in `networkPolicy.egress`."""
    name = cluster.metadata.name
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": names.metadata(cluster, names.job_policy(name)),
        "spec": {
            "podSelector": {"matchLabels": names.job_selector(name)},
            "policyTypes": ["Egress"],
            "egress": _egress(cluster, names.CLIENT_PORT),
        },
    }


def gateway_network_policy(cluster: Cluster, operator_namespace: str | None) -> Object:
    """Build the gateway's NetworkPolicy, which allows the same clients and destinations as the
    nodes' policy."""
    is_limited = cluster.spec.network_policy.egress is not None
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": names.gateway_metadata(cluster),
        "spec": {
            "podSelector": {"matchLabels": names.gateway_selector(cluster.metadata.name)},
            "policyTypes": ["Ingress", "Egress"] if is_limited else ["Ingress"],
            **({"egress": _egress(cluster, names.CLIENT_PORT)} if is_limited else {}),
            "ingress": [_client_rule(cluster, [], operator_namespace)],
        },
    }


def closed_network_policies(cluster: Cluster, operator_namespace: str | None) -> list[Object]:
    """Build strict versions of the cluster's NetworkPolicies, without the extra clients and
    destinations that the user allows. They serve as a fallback if Kubernetes rejects the user's
    rules."""
    desired = cluster.spec.network_policy
    # An empty list of clients would admit everybody.
    own = {"podSelector": {"matchLabels": names.selector(cluster.metadata.name)}}
    closed = replace(desired, clients=desired.clients and (own,), egress=desired.egress and ())
    cluster = replace(cluster, spec=replace(cluster.spec, network_policy=closed))
    return [
        network_policy(cluster, operator_namespace),
        gateway_network_policy(cluster, operator_namespace),
        job_network_policy(cluster),
    ]


def _client_rule(cluster: Cluster, others: list[Object], operator_namespace: str | None) -> Object:
    rule: Object = {"ports": [{"port": "http", "protocol": "TCP"}]}
    if clients := cluster.spec.network_policy.clients:
        rule["from"] = [*clients, *others]
        if operator_namespace is not None:
            # The operator's label alone is no proof, because pods in any namespace may have it.
            home = {"kubernetes.io/metadata.name": operator_namespace}
            # One peer with both selectors: two peers would admit all pods of the namespace.
            operator = {
                "namespaceSelector": {"matchLabels": home},
                "podSelector": {"matchLabels": {"app.kubernetes.io/name": names.MANAGER}},
            }
            rule["from"].append(operator)
    return rule


def _egress(cluster: Cluster, *ports: int) -> list[Object]:
    """Build NetworkPolicy egress rules that let a pod reach DNS, the given `ports` on the cluster's
    nodes, and whatever the user lists in `spec.networkPolicy.egress`."""
    nodes = {
        "to": [{"podSelector": {"matchLabels": names.selector(cluster.metadata.name)}}],
        "ports": [{"port": port, "protocol": "TCP"} for port in ports],
    }
    return [DNS, nodes, *(cluster.spec.network_policy.egress or ())]
