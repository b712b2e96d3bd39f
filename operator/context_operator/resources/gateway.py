"""The objects of `spec.gateway`: pods that serve the Responses API in front of a model's server."""

from context_operator.resources import names
from context_operator.resources.spec import Cluster, GatewaySpec, Object
from context_operator.resources.statefulset import GROUP_ID, spread

KEY_DIR, KEY_FILE = "/etc/contextstore/upstream", "key"
GRACE_S = 130
"""A gateway lets its responses end for two minutes."""


def deployment(cluster: Cluster, image: str, *, is_tls: bool, assigns_user: bool) -> Object:
    """Deployment NAME-gateway. `is_tls`: whether the nodes offer TLS. `assigns_user` as in
    `statefulset.Chosen`."""
    name, spec = cluster.metadata.name, cluster.spec
    gateway, own = spec.gateway or GatewaySpec(upstream=""), names.gateway_selector(name)
    pod: Object = {
        "serviceAccountName": spec.pod_template.service_account_name or name,
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "terminationGracePeriodSeconds": GRACE_S,
        "securityContext": {
            "runAsNonRoot": True,
            **({} if assigns_user else {"fsGroup": GROUP_ID}),
            "seccompProfile": {"type": "RuntimeDefault"},
            **spec.pod_template.security_context,
        },
        "containers": [_container(cluster, gateway, image, is_tls=is_tls)],
        "topologySpreadConstraints": spread({"matchLabels": own}),
    }
    optional = {
        "volumes": _volumes(gateway),
        "imagePullSecrets": spec.image_pull_secrets,
        "nodeSelector": spec.node_selector,
        "tolerations": spec.tolerations,
    }
    pod |= {field: value for field, value in optional.items() if value}
    labels = {**spec.pod_template.labels, **names.labels(name), **own}
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": names.gateway_metadata(cluster),
        "spec": {
            "replicas": 0 if spec.hibernate else gateway.replicas,
            "selector": {"matchLabels": own},
            "template": {"metadata": names.inherit(cluster, labels), "spec": pod},
        },
    }


def service(cluster: Cluster) -> Object:
    """Service NAME-gateway."""
    port = {"name": "http", "port": names.GATEWAY_PORT, "targetPort": "http", "protocol": "TCP"}
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": names.gateway_metadata(cluster),
        "spec": {"selector": names.gateway_selector(cluster.metadata.name), "ports": [port]},
    }


def _container(cluster: Cluster, gateway: GatewaySpec, image: str, *, is_tls: bool) -> Object:
    spec = cluster.spec
    options = {
        "upstream": gateway.upstream,
        "url": names.client_url(cluster, is_tls=is_tls),
        "host": "",  # IPv4 and IPv6
        "upstream-key-file": gateway.secret_ref and f"{KEY_DIR}/{KEY_FILE}",
        "context-tokens": gateway.context_tokens,
        "model-family": gateway.model_family,
        "policy": gateway.policy_ref and gateway.policy_ref.name,
        "truncation": gateway.truncation,
    }
    authority = {
        "configMapKeyRef": {"name": names.authority(cluster.metadata.name), "key": "ca.crt"}
    }
    live = {"httpGet": {"path": "/health/live", "port": "http"}, "timeoutSeconds": 5}
    return {
        "name": "gateway",
        "image": image,
        **({"imagePullPolicy": spec.image_pull_policy} if spec.image_pull_policy else {}),
        "args": ["gateway", *[f"--{name}={at}" for name, at in options.items() if at is not None]],
        "env": [{"name": "CONTEXTSTORE_CA_CERT", "valueFrom": authority}] if is_tls else [],
        "ports": [{"name": "http", "containerPort": names.GATEWAY_PORT, "protocol": "TCP"}],
        "resources": gateway.resources or {"requests": {"cpu": "50m", "memory": "128Mi"}},
        # It stays ready without the model's server, so that callers get the reason.
        "readinessProbe": {**live, "periodSeconds": 2},
        "livenessProbe": {**live, "periodSeconds": 10, "failureThreshold": 6},
        # The Service forgets a pod a moment after it was told to stop.
        "lifecycle": {"preStop": {"exec": {"command": ["sleep", "5"]}}},
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
            **spec.pod_template.container_security_context,
        },
        "volumeMounts": [
            {"name": one["name"], "mountPath": KEY_DIR, "readOnly": True}
            for one in _volumes(gateway)
        ],
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }


def _volumes(gateway: GatewaySpec) -> list[Object]:
    """The key as a file, so that running pods get a new one. They start even without it."""
    if (entry := gateway.secret_ref) is None:
        return []
    source = {"secretName": entry.name, "items": [{"key": entry.key, "path": KEY_FILE}]}
    return [{"name": "upstream", "secret": {**source, "optional": True, "defaultMode": 0o440}}]
