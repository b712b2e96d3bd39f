"""The `contextstore operator` command, which runs the Kubernetes operator.

The process keeps no state of its own, so it can be killed at any moment, and it exits within
seconds of SIGTERM. Several copies can run at once if they share a Kubernetes Lease to elect the
active one. The liveness probe fails if a reconcile hangs.
"""

import asyncio
import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Coroutine
from datetime import UTC, datetime
from typing import Any

import click
import kopf
from aiohttp import web
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest

from context_node.base.telemetry.logs import configure_logging
from context_operator import watches
from context_operator.clients.kube_client import KubeClient, KubeError
from context_operator.clients.lease import Lease
from context_operator.manager import Manager
from context_operator.reconciler import OperatorEnvironment

logger = logging.getLogger("contextstore.operator")

STALE_S = 300.0
"""If a cluster has not been reconciled for this long, the operator counts as stuck and fails its
liveness probe."""

SHUTDOWN_S = 10.0
"""How long kopf may take to stop. After an error that it does not retry, it cancels our reconciles
and can then wait for ever for its own tasks, while this process holds the Lease."""

CRASHES = "CONTEXTSTORE_OPERATOR_CRASHES"
"""The environment variable with which tests make the operator crash and restart.

Its value is a directory. Each simulated crash leaves a file there, so that the operator does not
crash twice at the same place in its code.
"""

HANGS = "CONTEXTSTORE_OPERATOR_HANGS"
"""The name of an environment variable with which tests make the operator hang. Its value is a
directory. A file there named after an action, such as `DeletePod`, freezes the operator right after
that action."""


@click.command("operator")
@click.option(
    "--namespace",
    "namespaces",
    multiple=True,
    metavar="NAMESPACE",
    help="Manage only this namespace; may be repeated.",
)
@click.option(
    "--image",
    envvar="CONTEXTSTORE_OPERATOR_IMAGE",
    required=True,
    metavar="IMAGE",
    help="Image of new clusters without an image of their own. [env: CONTEXTSTORE_OPERATOR_IMAGE]",
)
@click.option(
    "--own-namespace",
    envvar="CONTEXTSTORE_OPERATOR_NAMESPACE",
    metavar="NAMESPACE",
    help=(
        "Namespace of the operator's own pod. The NetworkPolicies of clusters admit the operator"
        " from there. The chart sets it. An operator outside Kubernetes has none: add its address"
        " to networkPolicy.clients. [env: CONTEXTSTORE_OPERATOR_NAMESPACE]"
    ),
)
@click.option(
    "--pull-secret",
    "pull_secrets",
    multiple=True,
    metavar="NAME",
    help=(
        "Image pull secret in the operator's own namespace. Clusters without imagePullSecrets get a"
        " copy; may be repeated."
    ),
)
@click.option(
    "--lease",
    "lease_name",
    envvar="CONTEXTSTORE_OPERATOR_LEASE",
    metavar="NAME",
    help=(
        "Lease in the operator's own namespace. Of several operators with the same Lease, one acts"
        " and another takes over within 15 s. Without it, run only one. The chart sets it."
        " [env: CONTEXTSTORE_OPERATOR_LEASE]"
    ),
)
@click.option(
    "--host", default="", help="Address of probes and metrics; by default all, IPv4 and IPv6."
)
@click.option(
    "--port",
    default=8080,
    show_default=True,
    type=click.IntRange(0, 65535),
    help="Port of /health and /metrics.",
)
@click.option(
    "--log-level",
    default="info",
    show_default=True,
    type=click.Choice(["debug", "info", "warning", "error"]),
)
def operator(
    namespaces: tuple[str, ...],
    image: str,
    own_namespace: str | None,
    pull_secrets: tuple[str, ...],
    lease_name: str | None,
    host: str,
    port: int,
    log_level: str,
) -> None:
    """Manage ContextClusters, and the resources that refer to them, on Kubernetes.

    Runs in a pod with the chart's service account, or anywhere with a kubeconfig.
    """
    if lease_name and not own_namespace:
        raise click.UsageError("--lease needs --own-namespace, the namespace of the Lease.")
    if pull_secrets and not own_namespace:
        raise click.UsageError("--pull-secret needs --own-namespace, the namespace of the Secret.")
    configure_logging("json", log_level)
    for noisy in ("kopf", "urllib3"):
        logging.getLogger(noisy).setLevel("WARNING")
    try:
        kube = KubeClient.connect()
    except KubeError as problem:
        raise click.ClickException(str(problem)) from problem
    environment = OperatorEnvironment(
        kube=kube,
        default_image=image,
        epoch=time.time_ns() // 1_000_000,
        clock=time.monotonic,
        now=_now,
        crash=_crash,
        operator_namespace=own_namespace or None,
        pull_secrets=pull_secrets,
    )
    lease = (
        Lease(kube, own_namespace, lease_name, socket.gethostname(), time.monotonic)
        if own_namespace and lease_name
        else None
    )
    asyncio.run(run(environment, namespaces or None, lease, host, port))


async def run(
    environment: OperatorEnvironment,
    namespaces: tuple[str, ...] | None,
    lease: Lease | None,
    host: str,
    port: int,
) -> None:
    """Run the operator until SIGTERM or SIGINT."""
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    manager = Manager(environment, namespaces)
    # An operator on standby must answer its probes too, so the server starts before the Lease.
    server = await serve(manager, host, port)
    try:
        if lease is None or await until_stopped(stop, lease.acquire()):
            environment.assigns_user = await environment.kube.has_api("security.openshift.io")
            parts = [manager.run(), watch(manager, namespaces, stop)]
            await until_stopped(stop, *parts, *([lease.hold()] if lease is not None else []))
    finally:
        if lease is not None:
            await lease.release()
        await server.cleanup()


async def until_stopped(stop: asyncio.Event, *parts: Coroutine[Any, Any, None]) -> bool:
    """Run the coroutines in `parts` until one finishes or `stop` is set, then cancel the rest.
    Returns True if a coroutine finished, and re-raises its exception if it failed."""
    tasks = [asyncio.ensure_future(part) for part in parts]
    stopping = asyncio.ensure_future(stop.wait())
    await asyncio.wait({*tasks, stopping}, return_when=asyncio.FIRST_COMPLETED)
    ended = [task for task in tasks if task.done()]
    for task in (*tasks, stopping):
        task.cancel()
    await asyncio.gather(*tasks, stopping, return_exceptions=True)
    for task in ended:
        # An exception here ends the process, so that Kubernetes restarts it.
        task.result()
    return bool(ended)


async def watch(manager: Manager, namespaces: tuple[str, ...] | None, stop: asyncio.Event) -> None:
    """Watch Kubernetes until `stop` is set, and trigger a cluster's reconcile whenever one of its
    resources changes."""
    logger.info(
        "managing clusters in %s",
        "all namespaces" if namespaces is None else ", ".join(namespaces),
        extra={"event": "watching"},
    )
    registry = watches.build_registry(manager)

    @kopf.on.cleanup(registry=registry)
    async def limit_the_shutdown(**_: Any) -> None:
        asyncio.get_running_loop().call_later(SHUTDOWN_S, _exit_at_once)

    await kopf.operator(
        registry=registry,
        settings=watches.kopf_settings(),
        standalone=True,
        namespaces=namespaces or (),
        clusterwide=namespaces is None,
        stop_flag=stop,
    )


def _exit_at_once() -> None:
    logger.error("the watches did not end in time; exiting", extra={"event": "watches_stuck"})
    os._exit(1)


def _now() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


async def _crash(point: str) -> None:
    if (folder := os.environ.get(HANGS)) and os.access(os.path.join(folder, point), os.F_OK):
        logger.warning(
            "hanging at %s because of %s", point, HANGS, extra={"event": "fault_injected"}
        )
        time.sleep(3600)  # noqa: ASYNC251 - nothing else must run either
    folder = os.environ.get(CRASHES)
    if folder is None:
        return
    try:
        os.close(
            os.open(os.path.join(folder, f"crashed-{point}"), os.O_CREAT | os.O_EXCL | os.O_WRONLY)
        )
    except FileExistsError:
        return
    logger.warning(
        "restarting at %s because of %s", point, CRASHES, extra={"event": "fault_injected"}
    )
    # Like a kill, but without the delay of a restart by Kubernetes.
    os.execv(sys.executable, sys.orig_argv)


async def serve(manager: Manager, host: str, port: int) -> web.AppRunner:
    """Start the HTTP server for the operator's health probes and Prometheus metrics."""

    async def live(_request: web.Request) -> web.Response:
        age_s = manager.oldest_reconcile_s()
        return web.json_response(
            {
                "status": "live" if age_s < STALE_S else "stale",
                "oldest_reconcile_s": round(age_s, 1),
            },
            status=200 if age_s < STALE_S else 503,
        )

    async def metrics(_request: web.Request) -> web.Response:
        return web.Response(
            body=generate_latest(manager.metrics.registry),
            headers={"Content-Type": CONTENT_TYPE_LATEST},
        )

    app = web.Application()
    app.add_routes(
        [
            web.get("/health/live", live),
            web.get("/health/ready", live),
            web.get("/metrics", metrics),
        ]
    )
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, host or None, port).start()
    return runner
