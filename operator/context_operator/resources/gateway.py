"""Builds the Deployment and Service of a cluster's gateway, the OpenAI-compatible proxy in front of
a model server."""

import json

from context_operator.resources import names, pods
from context_operator.resources.services import http_port
from context_operator.resources.spec import Cluster, GatewaySpec, Object

KEY_DIR, KEY_FILE = "/etc/contextstore/upstream", "key"
SECRET_DIR = "/etc/contextstore/gateway"
STRATEGIES = ("auto", "last_n", "semantic", "manual")
"""The values that the gateway's `--policy` reads as a built-in strategy rather than as the name of
a stored policy."""
REPLICAS = 2
"""The default number of gateway pods."""

DRAIN_S, STOP_S = 120, 10
"""Shutdown times of a gateway pod, in seconds. It gets at least `DRAIN_S` to finish responses in
progress, and then `STOP_S` to exit."""


def deployment(
    cluster: Cluster, image: str, found: Object | None, *, is_tls: bool, assigns_user: bool
) -> Object:
    """Build the gateway's Deployment. `found` is the existing Deployment, if any. The gateway
    serves TLS if the nodes do (`is_tls`). `assigns_user` is true if the platform chooses the pods'
    user, as OpenShift does."""
    name, spec = cluster.metadata.name, cluster.spec
    gateway, selector = spec.gateway or GatewaySpec(upstream=""), names.gateway_selector(name)
    drain_s = max(DRAIN_S, spec.pod_template.termination_grace_period_seconds - STOP_S)
    files = _files(cluster, gateway, is_tls=is_tls)
    container = {
        **_container(gateway, image, is_tls=is_tls),
        "args": ["gateway", *_options(cluster, gateway, drain_s, is_tls=is_tls)],
        "env": _environment(cluster),
        "volumeMounts": [
            {"name": volume["name"], "mountPath": path, "readOnly": True}
            for path, volume in files.items()
        ],
    }
    own = {
        "terminationGracePeriodSeconds": drain_s + STOP_S,
        "volumes": list(files.values()),
        "topologySpreadConstraints": pods.spread({"matchLabels": selector}),
    }
    labels, notes = names.labels(name) | selector, {names.SCHEME: "https" if is_tls else "http"}
    if restarted_at := cluster.metadata.annotations.get(names.RESTARTED_AT):
        notes[names.RESTARTED_AT] = restarted_at
    replicas = 0 if spec.hibernate else gateway.replicas
    # If an autoscaler owns the field, leave it out: applying it would undo the scaling.
    if replicas is None and not _is_scaled_by_others(found):
        replicas = REPLICAS
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": names.gateway_metadata(cluster),
        "spec": {
            **({} if replicas is None else {"replicas": replicas}),
            "selector": {"matchLabels": selector},
            "template": pods.template(
                cluster, container, own, labels, notes, assigns_user=assigns_user
            ),
        },
    }


def service(cluster: Cluster, *, is_tls: bool) -> Object:
    """Build the gateway's Service."""
    port = http_port(names.GATEWAY_PORT, is_tls=is_tls)
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": names.gateway_metadata(cluster),
        "spec": {"selector": names.gateway_selector(cluster.metadata.name), "ports": [port]},
    }


def _is_scaled_by_others(found: Object | None) -> bool:
    """Return whether something else, such as an autoscaler or `kubectl scale`, now controls the
    `replicas` of the gateway's Deployment. See
    https://kubernetes.io/docs/reference/using-api/server-side-apply/#transferring-ownership"""
    if found is None:
        return False
    owners = {
        one["manager"]
        for one in found["metadata"].get("managedFields") or []
        if "f:replicas" in one["fieldsV1"].get("f:spec", {})
    }
    # No owner counts too: after scaling to 0 the field has none, and scaling up gives it none
    # (Kubernetes 1.35).
    return owners != {names.MANAGER}


def _options(cluster: Cluster, gateway: GatewaySpec, drain_s: int, *, is_tls: bool) -> list[str]:
    policy = gateway.policy_ref and gateway.policy_ref.name
    options = {
        "upstream": gateway.upstream,
        "url": names.client_url(cluster, is_tls=is_tls),
        "host": "",  # IPv4 and IPv6
        "upstream-key-file": gateway.secret_ref and f"{KEY_DIR}/{KEY_FILE}",
        "context-tokens": gateway.context_tokens,
        "model-family": gateway.model_family,
        "policy": json.dumps({"ref": policy}) if policy in STRATEGIES else policy,
        "truncation": gateway.truncation,
        "drain-s": drain_s,
    }
    if is_tls:
        files = {"tls-cert-file": "tls.crt", "tls-key-file": "tls.key", "ca-file": "ca.crt"}
        options |= {option: f"{names.TLS_DIR}/{file}" for option, file in files.items()}
    return [f"--{name}={value}" for name, value in options.items() if value is not None]


def _environment(cluster: Cluster) -> list[Object]:
    """Build the environment variables of the gateway's container."""
    # New options go here rather than on the command line. A cluster may still run the previous
    # release, which rejects unknown arguments but ignores unknown variables.
    options = {
        "SECRET_FILE": f"{SECRET_DIR}/{names.SECRET_FILE}",
        "CORS_ORIGINS": cluster.spec.config.get("cors_origins"),
    }
    return [
        {"name": f"CONTEXTSTORE_GATEWAY_{name}", "value": value}
        for name, value in options.items()
        if value is not None
    ]


def _container(gateway: GatewaySpec, image: str, *, is_tls: bool) -> Object:
    scheme = "HTTPS" if is_tls else "HTTP"
    request = {"path": "/health/live", "port": "http", "scheme": scheme}
    live = {"httpGet": request, "timeoutSeconds": 5}
    return {
        "name": "gateway",
        "image": image,
        "ports": [{"name": "http", "containerPort": names.GATEWAY_PORT, "protocol": "TCP"}],
        "resources": gateway.resources or {"requests": {"cpu": "50m", "memory": "128Mi"}},
        "startupProbe": {**live, "periodSeconds": 2, "failureThreshold": 150},
        # It stays ready without the model's server, so that callers get the reason.
        "readinessProbe": {**live, "periodSeconds": 2},
        "livenessProbe": {**live, "periodSeconds": 10, "failureThreshold": 6},
        # The Service forgets a pod a moment after it was told to stop.
        "lifecycle": {"preStop": {"exec": {"command": ["sleep", "5"]}}},
    }


def _files(cluster: Cluster, gateway: GatewaySpec, *, is_tls: bool) -> dict[str, Object]:
    """Build the volumes with the gateway's keys and certificates, keyed by mount path."""
    own = [{"key": names.GATEWAY_SECRET, "path": names.SECRET_FILE}]
    secrets = names.secrets(cluster.metadata.name)
    found = {SECRET_DIR: pods.secret_volume("gateway-secret", secrets, items=own)}
    if (entry := gateway.secret_ref) is not None:
        items = [{"key": entry.key, "path": KEY_FILE}]
        # Optional, so that pods start even if the model server's API key is missing.
        found[KEY_DIR] = pods.secret_volume("upstream", entry.name, items=items, optional=True)
    if is_tls:
        found[names.TLS_DIR] = pods.secret_volume("tls", names.tls(cluster.metadata.name))
    return found
