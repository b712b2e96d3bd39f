"""Checks a cluster's gateway: whether its pods are ready, and whether they can reach the nodes and
the model server."""

import asyncio

import aiohttp
import msgspec

from context_operator.clients.kube_client import KubeClient
from context_operator.planning.steps import GatewayState
from context_operator.resources import names
from context_operator.resources.spec import Cluster, Object

TIMEOUT_S, PODS_MAX, BYTES_MAX = 2.0, 8, 4096


class _Report(msgspec.Struct):
    upstream: str | None
    store: str | None


async def gateway_pods(kube: KubeClient, cluster: Cluster) -> list[Object]:
    """List the cluster's gateway pods that are not terminating. Raises `KubeError`."""
    if cluster.spec.gateway is None:
        return []
    meta = cluster.metadata
    pods = await kube.list("Pod", meta.namespace, names.gateway_selector(meta.name))
    return [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]]


async def gateway_state(kube: KubeClient, cluster: Cluster) -> GatewayState:
    """Check the health of a cluster's gateway: how many of its pods are ready, and whether they can
    reach the nodes and the model server. Raises `KubeError`."""
    at = "Deployment", cluster.metadata.namespace, names.gateway(cluster.metadata.name)
    if cluster.spec.gateway is None or (found := await kube.get(*at)) is None:
        return GatewayState()
    pods = await gateway_pods(kube, cluster)
    # Like kubelet's probes, this request verifies no certificate. It carries no secret.
    connector, timeout = aiohttp.TCPConnector(ssl=False), aiohttp.ClientTimeout(total=TIMEOUT_S)
    async with aiohttp.ClientSession(connector=connector, timeout=timeout) as http:
        asked = await asyncio.gather(*[_ask(http, pod) for pod in pods[:PODS_MAX]])
    reports, status = [report for report in asked if report], found.get("status") or {}
    counts = {status.get(name, 0) for name in ("replicas", "updatedReplicas", "readyReplicas")}
    is_observed = status.get("observedGeneration") == found["metadata"]["generation"]
    return GatewayState(
        ready=status.get("readyReplicas", 0),
        is_rolled_out=is_observed and counts == {found["spec"]["replicas"]},
        upstream_problems=tuple(report.upstream or "" for report in reports),
        store_problems=tuple(report.store or "" for report in reports),
    )


async def _ask(http: aiohttp.ClientSession, pod: Object) -> _Report | None:
    if not (address := (pod.get("status") or {}).get("podIP")):
        return None
    host = f"[{address}]" if ":" in address else address
    is_tls = (pod["metadata"].get("annotations") or {}).get(names.SCHEME) == "https"
    url = f"{'https' if is_tls else 'http'}://{host}:{names.GATEWAY_PORT}/health/dependencies"
    try:
        async with http.get(url, allow_redirects=False) as response:
            return msgspec.json.decode(await response.content.read(BYTES_MAX), type=_Report)
    except aiohttp.ClientError, TimeoutError, msgspec.DecodeError, UnicodeDecodeError:
        return None
