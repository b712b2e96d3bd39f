"""Asks the pods of a gateway whether they reach the model's server."""

import asyncio

import aiohttp
import msgspec

from context_operator.kube_client import KubeClient
from context_operator.resources import names
from context_operator.resources.spec import Cluster, Object

TIMEOUT_S, PODS_MAX, BYTES_MAX = 2.0, 8, 4096


class _Report(msgspec.Struct):
    problem: str | None


async def upstream_problems(kube: KubeClient, cluster: Cluster) -> tuple[str, ...]:
    """For each pod that answers, what is wrong; empty if nothing is. Raises `KubeError`."""
    if cluster.spec.gateway is None:
        return ()
    meta = cluster.metadata
    pods = await kube.list("Pod", meta.namespace, names.gateway_selector(meta.name))
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=TIMEOUT_S)) as http:
        found = await asyncio.gather(*[_ask(http, pod) for pod in pods[:PODS_MAX]])
    return tuple(report.problem or "" for report in found if report is not None)


async def _ask(http: aiohttp.ClientSession, pod: Object) -> _Report | None:
    if not (address := (pod.get("status") or {}).get("podIP")):
        return None
    host = f"[{address}]" if ":" in address else address
    url = f"http://{host}:{names.GATEWAY_PORT}/health/upstream"
    try:
        async with http.get(url, allow_redirects=False) as response:
            return msgspec.json.decode(await response.content.read(BYTES_MAX), type=_Report)
    except (aiohttp.ClientError, TimeoutError, msgspec.DecodeError, UnicodeDecodeError):
        return None
