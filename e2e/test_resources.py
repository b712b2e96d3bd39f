"""The API server refuses invalid resources with a message. Errors that it cannot detect never reach
a shard."""

import json
from collections.abc import Callable
from typing import Any

import pytest

from drivers.kubernetes_cli import Failed, apply, condition, get, kubectl, until
from drivers.store_cluster import Cluster

BAD: list[tuple[dict[str, Any], str]] = [
    ({"replicas": 2, "shards": {"replicationFactor": 3}}, "replicas must not be below"),
    ({"shards": {"replicationFactor": 2}}, "must be odd"),
    ({"shards": {"count": 0}}, "spec.shards.count"),
    ({"storage": {"size": "ten"}}, "spec.storage.size"),
    ({"storage": {"size": "1k"}}, "above 64M"),
    ({"defaults": {"triggerRatio": 0.8, "targetRatio": 0.9}}, "must be below"),
    ({"config": {"port": "1"}}, "sets itself"),
    ({"config": {"Port": "1"}}, "small letters"),
    ({"rebalance": {"mode": "Sometimes"}}, "Unsupported value"),
    ({"image": "a", "version": "b"}, "not both"),
    ({"limits": {"messageBytesMax": 16777216}}, "batchBytesMax"),
    ({"podTemplate": {"terminationGracePeriodSeconds": 5}}, "terminationGracePeriodSeconds"),
    ({"podTemplate": {"volumes": [{"name": "trust"}]}}, "a name that the operator uses"),
    ({"replicas": 0}, "spec.replicas"),
    ({"replicas": 100}, "spec.replicas"),
    ({"replicas": "three"}, "spec.replicas"),
    ({"shards": {"replicationFactor": 11}}, "spec.shards.replicationFactor"),
    ({"shards": {"count": 2000}}, "spec.shards.count"),
    ({"storage": {"retentionPolicy": {"whenDeleted": "Perhaps"}}}, "Unsupported value"),
    ({"defaults": {"tokenBudget": 0}}, "spec.defaults.tokenBudget"),
    ({"defaults": {"tokenizer": "words"}}, "Unsupported value"),
    ({"defaults": {"triggerRatio": 2}}, "spec.defaults.triggerRatio"),
    ({"auth": {"apiKeysSecretRef": {}}}, "Required value"),
    ({"version": "not a tag"}, "spec.version"),
    ({"rebalance": {"maxConcurrentMoves": 0}}, "maxConcurrentMoves"),
    ({"scaleDown": {"drainTimeout": "soon"}}, "drainTimeout"),
    ({"updateStrategy": {"type": "Recreate"}}, "Unsupported value"),
    ({"service": {"type": "ExternalName"}}, "Unsupported value"),
    ({"limits": {"partsMax": 0}}, "partsMax"),
    ({"replicaz": 3}, "unknown field"),
    ({"tls": {"mode": "Secret"}}, "needs tls.secretRef"),
    ({"tls": {"mode": "CertManager"}}, "needs tls.issuerRef"),
    ({"tls": {"mode": "Sometimes"}}, "Unsupported value"),
    ({"tls": {"mode": "SelfSigned", "hosts": ["not a name"]}}, "spec.tls.hosts"),
    ({"config": {"peer_tls_ca_file": "/x"}}, "sets itself"),
    ({"backup": {"destination": {}}}, "either url or persistentVolumeClaim"),
    ({"backup": {"destination": {"url": "/backups"}}}, "spec.backup.destination.url"),
    ({"backup": {"destination": {"url": "s3://b"}, "schedule": "0 0 3 * * *"}}, "five fields"),
    ({"bootstrap": {"fromBackup": {"name": "a"}}}, "either backupRef or destination"),
    (
        {"bootstrap": {"fromBackup": {"backupRef": {"name": "a"}, "optional": True}}},
        "cannot have name or backupRef",
    ),
    ({"inheritedMetadata": {"labels": {"my team": "ai"}}}, "a key of inheritedMetadata"),
    ({"inheritedMetadata": {"labels": {"team": "a i"}}}, "spec.inheritedMetadata.labels"),
    ({"retention": "6m"}, "6min for six minutes"),
    ({"retention": "0d"}, "above zero"),
    ({"monitoring": {"interval": "1min1s"}}, "from 1s to 1min"),
    ({"backup": {"destination": {"url": "s3://b"}, "retention": {"keepFor": "6m"}}}, "6min"),
    ({"resources": {"limits": {"memory": "64Mi"}}}, "at least 256Mi"),
    ({"resources": {"limits": {"memory": 512}}}, "at least 256Mi"),
    ({"config": {"files_url": "s3://b"}}, "sets itself"),
    ({"archive": {"tailKeep": 100}}, "needs archive.postgres"),
    (
        {"archive": {"postgres": {"secretRef": {"name": "pg"}}, "tailKeep": -1}},
        "spec.archive.tailKeep",
    ),
]


BAD_POLICIES: list[tuple[dict[str, Any], str]] = [
    ({"strategy": "last_n"}, "Required value"),
    ({"clusterRef": {"name": "demo"}}, "Required value"),
    ({"clusterRef": {"name": "demo"}, "strategy": "guess"}, "Unsupported value"),
    (
        {"clusterRef": {"name": "demo"}, "strategy": "manual", "targetRatio": 0.8},
        "must be below triggerRatio",
    ),
    ({"clusterRef": {"name": "demo"}, "strategy": "manual", "tokenBudget": -1}, "tokenBudget"),
    ({"clusterRef": {"name": "demo"}, "strategy": "manual", "config": 3}, "config"),
    ({"clusterRef": {"name": "demo"}, "strategy": "manual", "retention": "6m"}, "6min"),
]


@pytest.mark.core
@pytest.mark.parametrize(
    ("kind", "spec", "message"),
    [
        pytest.param(kind, spec, message, id=f"{kind} {json.dumps(spec)}")
        for kind, bad in (("ContextCluster", BAD), ("ContextPolicy", BAD_POLICIES))
        for spec, message in bad
    ],
)
def test_6_an_invalid_resource_is_refused_with_a_message(
    operator: str, kind: str, spec: dict[str, Any], message: str
) -> None:
    body = {
        "apiVersion": "contextstore.dev/v1alpha1",
        "kind": kind,
        "metadata": {"name": "bad"},
        "spec": spec,
    }
    with pytest.raises(Failed, match=message):
        apply(body, namespace="default")


@pytest.mark.core
@pytest.mark.parametrize("duration", ["45s", "1m", "1min", "0h0min30s"])
def test_all_durations_have_one_grammar(operator: str, duration: str) -> None:
    age = "4w0d" if duration == "1m" else duration
    backup = {"destination": {"url": "s3://b"}, "timeout": duration, "retention": {"keepFor": age}}
    spec = {
        "archive": {"postgres": {**POSTGRES, "flushInterval": duration}},
        "backup": backup,
        "monitoring": {"interval": duration},
        "repair": {"after": duration},
        "retention": age,
        "scaleDown": {"drainTimeout": duration},
        "updateStrategy": {"finalizeAfter": duration},
    }
    kind = {"apiVersion": "contextstore.dev/v1alpha1", "kind": "ContextCluster"}
    body = json.dumps({**kind, "metadata": {"name": "timed"}, "spec": spec})
    assert "created" in kubectl("create", "--dry-run=server", "-f", "-", stdin=body)


UNCHANGEABLE: list[tuple[dict[str, Any], str]] = [
    ({"shards": {"count": 9}}, "cannot be changed"),
    ({"storage": {"size": "500Mi"}}, "cannot shrink"),
    ({"storage": {"storageClassName": "zonal"}}, "cannot be changed"),
]


POSTGRES = {"secretRef": {"name": "pg"}}
ONLY_COPIES = {
    "files": {"objectStorage": {"url": "s3://old"}},
    "archive": {"postgres": POSTGRES, "tailKeep": 10},
}
LOSING: list[tuple[dict[str, Any], str]] = [
    ({"files": None}, "set files.abandonUrl"),
    ({"files": {"objectStorage": {"url": "s3://new"}}}, "set files.abandonUrl"),
    ({"files": {"objectStorage": {"endpoint": "http://other"}}}, "set files.abandonUrl"),
    ({"files": {"objectStorage": None, "abandonUrl": "s3://new"}}, "set files.abandonUrl"),
    ({"archive": None}, "set archive.abandonSchema"),
    ({"archive": {"tailKeep": None}}, "set archive.abandonSchema"),
    ({"archive": {"postgres": {"schema": "other"}}}, "set archive.abandonSchema"),
]
ALLOWED: list[dict[str, Any]] = [
    {"files": {"objectStorage": {"region": "eu-west-1"}}},
    {"files": {"objectStorage": {"url": "s3://new"}, "abandonUrl": "s3://old"}},
    {"archive": {"tailKeep": 1000, "postgres": {"schema": "contextstore"}}},
    {"archive": {"postgres": None, "tailKeep": None, "abandonSchema": "contextstore"}},
]


def test_a_change_that_loses_the_only_copy_needs_a_confirmation(
    another: Callable[..., Cluster],
) -> None:
    cluster = another("only-copies", replicas=1, **ONLY_COPIES)

    def try_change(change: dict[str, Any]) -> None:
        patch = ("--type=merge", "--dry-run=server", "-p", json.dumps({"spec": change}))
        kubectl("-n", cluster.namespace, "patch", f"ctxc/{cluster.name}", *patch)

    for change, message in LOSING:
        with pytest.raises(Failed, match=message):
            try_change(change)
    for change in ALLOWED:
        try_change(change)


BAD_NAMES = [
    ("demo-peers", "must not end in -peers"),
    ("x" * 44, "at most 43 characters"),
    ("9lives", "must begin with a letter"),
]


@pytest.mark.core
@pytest.mark.parametrize(("name", "message"), BAD_NAMES, ids=[name for name, _ in BAD_NAMES])
def test_6_an_invalid_name_is_refused_with_a_message(
    operator: str, name: str, message: str
) -> None:
    body = {
        "apiVersion": "contextstore.dev/v1alpha1",
        "kind": "ContextCluster",
        "metadata": {"name": name},
        "spec": {},
    }
    with pytest.raises(Failed, match=message):
        apply(body, namespace="default")


@pytest.mark.core
@pytest.mark.parametrize(
    ("change", "message"), UNCHANGEABLE, ids=[json.dumps(change) for change, _ in UNCHANGEABLE]
)
def test_6_a_field_that_cannot_change_is_refused_with_a_message(
    cluster: Cluster, change: dict[str, Any], message: str
) -> None:
    with pytest.raises(Failed, match=message):
        kubectl(
            "-n",
            cluster.namespace,
            "patch",
            f"ctxc/{cluster.name}",
            "--type=merge",
            "-p",
            json.dumps({"spec": change}),
        )


@pytest.mark.core
def test_6_an_invalid_policy_never_reaches_a_shard(cluster: Cluster) -> None:
    """The nodes refuse invalid settings of a strategy, which no schema can detect. The valid policy
    of that name stays in force."""
    policy: dict[str, Any] = {
        "apiVersion": "contextstore.dev/v1alpha1",
        "kind": "ContextPolicy",
        "metadata": {"name": "fickle"},
        "spec": {
            "clusterRef": {"name": cluster.name},
            "strategy": "last_n",
            "config": {"limit": 20},
        },
    }
    apply(policy, namespace=cluster.namespace)
    until(
        "every node has loaded the policy",
        lambda: get("ctxp", "fickle", cluster.namespace)["status"]["loaded"] == "3/3",
    )
    before = cluster.ask("GET", "/cluster/policies")[1]
    apply(
        {**policy, "spec": {**policy["spec"], "config": {"keep": 3}}}, namespace=cluster.namespace
    )

    def is_refused() -> bool:
        accepted = condition(get("ctxp", "fickle", cluster.namespace), "Accepted")
        return accepted.get("status") == "False" and "keep" in accepted["message"]

    until("it is refused with a reason", is_refused)
    assert cluster.ask("GET", "/cluster/policies")[1] == before
    assert cluster.ask("GET", "/policies/fickle")[1]["config"] == {"limit": 20}
    kubectl("-n", cluster.namespace, "delete", "ctxp", "fickle")
    until("the nodes have deleted it", lambda: cluster.ask("GET", "/policies/fickle")[0] == 404)
