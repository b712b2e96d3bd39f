"""Reads the ContextKey resources of a cluster."""

import msgspec
from msgspec.structs import replace

from context_operator.actions.applier import suppress_missing
from context_operator.clients.kube_client import KubeClient
from context_operator.resources import context_key
from context_operator.resources.context_key import KIND, ContextKey
from context_operator.resources.spec import Object


async def list_keys(kube: KubeClient, namespace: str | None, cluster: str = "") -> list[ContextKey]:
    """List the ContextKeys of a cluster, or of all clusters if `cluster` is empty. Raises
    `KubeError`."""
    found: list[Object] = []
    with suppress_missing():  # the CRD is not installed
        found = await kube.list(KIND, namespace)
    keys = [
        msgspec.convert(one, ContextKey)
        for one in found
        if cluster in ("", one["spec"]["clusterRef"]["name"])
        and "deletionTimestamp" not in one["metadata"]
    ]
    # A status that was meant for a deleted resource of the same name must not keep its keys valid.
    return [
        key if key.status.uid == uid else replace(key, status=context_key.KeyStatus(uid))
        for key in keys
        for uid in (key.metadata.uid,)
    ]
