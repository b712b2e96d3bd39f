"""A real node, gateway and operator in a real Prometheus. The operator's API server is emulated.

Each process is scraped twice: as the documentation says, and as a pod with the operator's rules.
"""

import asyncio
import json
import threading
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from queue import SimpleQueue
from typing import Any
from urllib.parse import urlsplit

import httpx
import msgspec
import pytest

from context_operator.manager import Manager
from context_operator.process import serve
from context_operator.resources import context_key, dashboard, monitors
from context_operator.resources.spec import parse_cluster
from support.gateway.gateways import Gateway, recordings, running_gateway, user
from support.gateway.model_server import Model, running_model
from support.kubernetes.emulated_kubernetes import EmulatedKubernetes
from support.kubernetes.operator_runner import (
    MISSING_VERSION,
    DirectClient,
    Operator,
    fails_to_pull,
)
from support.machine.ports import free_port
from support.machine.waiting import wait_until
from support.monitoring.grafana import PLAIN, Dashboard, Tile
from support.monitoring.prometheus import SYMPTOMS, Prometheus, prometheus, with_short_rates
from support.nodes.processes import running_node

pytestmark = [pytest.mark.slow, pytest.mark.full]

NOW = "2030-01-01T00:00:00Z"
RESOURCE: dict[str, Any] = {
    "kind": "ContextCluster",
    "metadata": {"name": "demo", "namespace": "apps", "uid": "u"},
    "spec": {
        "replicas": 1,
        "gateway": {"upstream": "http://model"},
        "monitoring": {"alertLabels": {"team": "ai"}},  # marks the alerts of the operator's rules
    },
}
CLUSTER = parse_cluster(RESOURCE)
OVERVIEW = Path(__file__).resolve().parents[2] / "helm/contextstore/dashboards/overview.json"
CHAT = [user("Hi"), {"role": "assistant", "content": "Hello"}, user("Go on")]
IGNORED = SYMPTOMS | {"ContextStoreDiskLow"}
HEALTHY = ("Healthy", PLAIN)
WELL = {"Health": HEALTHY, "Gateway": HEALTHY, "Operator": HEALTHY, "Stalled": ("None", PLAIN)}


def issued(name: str, generation: int = 1, storage: str = "1Gi") -> tuple[str, str]:
    """The key of a ContextKey, and its line as the operator writes it."""
    meta = {"name": name, "namespace": "apps", "uid": name, "generation": generation}
    spec = {"clusterRef": {"name": "demo"}, "prefix": f"{name}:", "limits": {"storage": storage}}
    key = msgspec.convert({"metadata": meta, "spec": spec}, context_key.ContextKey)
    plain = context_key.plain(context_key.rotated(key, "", NOW).key_id, "", "", "operator's key")
    return plain, context_key.line(key, *context_key.id_and_hash(plain))


ACME, FULL = issued("acme"), issued("full", storage="1")
OLD, NEW = issued("rotated"), issued("rotated", generation=2)


def write_keys(file: Path, *more: tuple[str, str]) -> None:
    file.with_suffix(".new").write_text("\n".join(line for _, line in (ACME, FULL, *more)))
    file.with_suffix(".new").replace(file)


@contextmanager
def running_operator(port: int, changes: SimpleQueue[dict[str, Any]]) -> Iterator[None]:
    """Its reconciles and its metrics, in a thread. `changes` has resources to apply."""
    is_over = threading.Event()

    async def run() -> None:
        kubernetes = EmulatedKubernetes()
        kubernetes.put({**deepcopy(RESOURCE), "spec": {"replicas": 1}})  # It emulates no gateways.
        async with AsyncExitStack() as stack:
            operator = Operator(kubernetes, DirectClient(kubernetes), stack)
            operator.cluster.fails = fails_to_pull
            manager = Manager(operator.environment, None)
            server = await serve(manager, "127.0.0.1", port)
            task = asyncio.create_task(manager.run())
            while not await asyncio.to_thread(is_over.wait, 0.2):
                while not changes.empty():
                    kubernetes.put(changes.get())
                await operator.cluster.settle()
                operator.seconds += 10  # A cluster counts as stalled only after minutes.
                manager.wake_for_policy("apps", "demo")
            task.cancel()
            await asyncio.gather(task, server.cleanup(), return_exceptions=True)

    thread = threading.Thread(target=lambda: asyncio.run(run()))
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


@dataclass
class World:
    keys: Path
    node_url: str
    model: Model
    gateway_port: int = field(default_factory=free_port)
    operator_port: int = field(default_factory=free_port)
    gateway_life: ExitStack = field(default_factory=ExitStack)
    operator_life: ExitStack = field(default_factory=ExitStack)
    changes: SimpleQueue[dict[str, Any]] = field(default_factory=SimpleQueue)
    gateway: Gateway = field(init=False)
    source: Prometheus = field(init=False)

    def start_gateway(self) -> None:
        port = f"--port={self.gateway_port}"
        running = running_gateway(self.node_url, self.model.url, port, key=ACME[0])
        self.gateway = self.gateway_life.enter_context(running)

    def start_operator(self) -> None:
        self.operator_life.enter_context(running_operator(self.operator_port, self.changes))

    def apply(self, kind: str, name: str, **spec: Any) -> None:
        metadata = {"name": name, "namespace": "apps"}
        self.changes.put({"kind": kind, "metadata": metadata, "spec": spec})

    def chat(self, key: str = ACME[0]) -> int:
        body, headers = {"model": "chat", "messages": CHAT}, {"Authorization": f"Bearer {key}"}
        return self.gateway.http.post("/chat/completions", json=body, headers=headers).status_code

    def boards(self) -> list[Dashboard]:
        """That of the cluster, and that of the chart with the cluster chosen."""
        texts = [*dashboard.config_map(CLUSTER)["data"].values(), OVERVIEW.read_text("utf-8")]
        boards = [json.loads(with_short_rates(one)) for one in texts]
        return [Dashboard.as_opened(self.source, one, "apps/demo") for one in boards]

    def number(self, query: str) -> float:
        return sum(float(one["value"][1]) for one in self.source.query(query))

    def expect(
        self,
        alert: str = "",
        traffic: Callable[[], object] = tuple,
        **tiles: tuple[str | None, str],
    ) -> None:
        """Wait until only this alert fires, in the rules of the documentation and of the operator,
        and the tiles have this text and colour. Without `tiles`, all is well."""
        tiles = tiles or WELL
        alerts = {(f"ContextStore{alert}", is_own) for is_own in (False, True) if alert}
        boards, wanted = self.boards(), (alerts, [tiles, tiles])
        seen: object = None

        def is_there() -> bool:
            nonlocal seen
            traffic()
            firing = [one for one in self.source.alerts() if one["alertname"] not in IGNORED]
            shown = [{title: look(board, title) for title in tiles} for board in boards]
            seen = {(one["alertname"], "team" in one) for one in firing}, shown
            return seen == wanted

        try:
            wait_until(is_there, str(wanted), deadline_s=60, every_s=0.25)
        finally:
            print(seen)


def look(board: Dashboard, title: str) -> tuple[str | None, str]:
    tile = board.value(title)
    assert isinstance(tile, Tile)
    return tile.name, tile.colour


def job(name: str, port: int, **labels: str) -> dict[str, Any]:
    targets = {"targets": [f"127.0.0.1:{port}"], "labels": labels}
    return {"job_name": name, "static_configs": [targets]}


def pod_job(monitor: dict[str, Any], port: int, pod: str) -> dict[str, Any]:
    """The job that the Prometheus operator makes of a PodMonitor, with its constant labels."""
    steps = monitor["spec"]["podMetricsEndpoints"][0]["relabelings"]
    labels = {one["targetLabel"]: one["replacement"] for one in steps if "replacement" in one}
    return job(f"apps/{monitor['metadata']['name']}", port, namespace="apps", pod=pod, **labels)


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    folder = tmp_path_factory.mktemp("monitoring")
    write_keys(keys := folder / "keys", OLD)
    with (
        running_node(folder / "data", "--shards", "1", "--api-keys-file", str(keys)) as node,
        running_model() as model,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setattr("context_operator.manager.SCAN_S", 0.5)
        world, port = World(keys, node.url, model), urlsplit(node.url).port or 0
        gateways = monitors.gateway_monitor(CLUSTER, is_tls=False)
        jobs = [
            job("contextstore-gateway", world.gateway_port, contextstore="gateway"),
            # The chart's PodMonitor gives it the namespace of its pod, not that of the cluster.
            job("contextstore-operator", world.operator_port, namespace="ops", pod="operator-x"),
            pod_job(monitors.pod_monitor(CLUSTER), port, "demo-0"),
            pod_job(gateways, world.gateway_port, "demo-gateway-7f-x"),
        ]
        groups = monitors.rules(CLUSTER)["spec"]["groups"]
        server = prometheus(folder / "prometheus", [port], jobs=jobs, groups=groups, is_quick=True)
        with server as world.source, world.gateway_life, world.operator_life:
            world.start_operator()
            world.start_gateway()
            ready = 'contextstore_ready{job="apps/demo"}'
            wait_until(lambda: world.number(ready), "the first scrape", 60, 0.2)
            world.expect()
            yield world


def test_jobs_that_are_named_after_the_product_raise_no_alert(world: World) -> None:
    jobs = 'job=~"contextstore-(gateway|operator)"'
    wait_until(
        lambda: world.number(f"min(sum_over_time(up{{{jobs}}}[1h]))") > 3, "scrapes", 60, 0.2
    )
    assert not world.source.query(
        f'present_over_time(ALERTS{{{jobs},alertname="ContextStoreDown"}}[1h])'
    )
    world.expect()


def test_good_calls_give_no_error_responses(world: World) -> None:
    def total(title: str) -> float:
        """The counters whose rates a panel draws."""
        target, _of_live = world.boards()[0].panel(title)["targets"]
        return world.number(target["expr"].replace("rate(", "(").replace("[$__rate_interval]", ""))

    gateway, errors, ended = world.gateway, total("Error responses"), recordings(world.gateway)
    for number in range(10):
        chat = [user(f"Chat {number}"), *CHAT[1:]]
        # The second call is a regenerated answer.
        for messages in (chat, chat, [*chat, {"role": "assistant", "content": "Yes"}, user("So")]):
            assert gateway.chat(messages).status_code == 200
        gateway.ask("Again", gateway.ask(f"Response {number}"))
    wait_until(lambda: recordings(gateway) >= ended + 30, "the recordings", every_s=0.1)
    now, scraped = world.number("vector(time())"), 'timestamp(contextstore_ready{job="apps/demo"})'
    wait_until(lambda: world.number(scraped) > now, "a scrape", every_s=0.1)
    lookups = 'contextstore_http_requests_total{job="contextstore",status=~"404|409"}'
    assert world.number(f"sum({lookups})") >= 10
    assert total("Error responses") == errors


@pytest.mark.parametrize(
    ("status", "alert"),
    [(429, "GatewayRequestsFailing"), (500, "GatewayNotHealthy"), (404, "GatewayNotHealthy")],
)
def test_a_model_that_refuses_every_call_is_red(world: World, status: int, alert: str) -> None:
    world.model.refusal = lambda _request: (status, {"error": {"message": "No."}})
    try:
        red = {"Health": ("Gateway failing", "red"), "Gateway": ("Failing", "red")}
        world.expect(alert, world.chat, **red)
    finally:
        world.model.refusal = lambda _request: None
    world.expect()


def test_failed_recordings_raise_an_alert_though_callers_get_answers(world: World) -> None:
    def chat() -> None:
        assert world.chat(FULL[0]) == 200

    orange = {"Health": ("Degraded", "orange"), "Gateway": ("Not recording", "orange")}
    world.expect("GatewayRecordingsFailing", chat, **orange)
    world.expect()


def test_a_cluster_without_its_gateway_is_red(world: World) -> None:
    world.gateway_life.close()
    try:
        world.expect("GatewayDown", Health=("Gateway down", "red"), Gateway=("Down", "red"))
    finally:
        world.start_gateway()
    world.expect()


def test_a_cluster_without_its_operator_gets_an_alert(world: World) -> None:
    world.operator_life.close()
    try:
        world.expect("OperatorDown", Health=("Degraded", "orange"), Operator=("Down", "red"))
    finally:
        world.start_operator()
    world.expect()


def expect_stalled(world: World, kind: str, name: str) -> None:
    world.expect("ResourceStalled", Health=("Degraded", "orange"), Stalled=(None, "red"))
    firing = [one for one in world.source.alerts() if one["alertname"].endswith("ResourceStalled")]
    assert {(one["kind"], one["name"]) for one in firing} == {(kind, name)}
    assert [board.value("Stalled") for board in world.boards()] == [Tile(1, None, "red")] * 2


def test_a_stalled_cluster_gets_an_alert_and_a_red_tile(world: World) -> None:
    world.apply("ContextCluster", "demo", version=MISSING_VERSION)
    try:
        expect_stalled(world, "ContextCluster", "demo")
    finally:
        world.apply("ContextCluster", "demo", version=None)
    world.expect()


def test_a_rejected_policy_gets_an_alert_and_a_red_tile(world: World) -> None:
    policy = {"clusterRef": {"name": "demo"}, "strategy": "last_n"}
    world.apply("ContextPolicy", "support", **policy, config={"limit": 0})
    try:
        expect_stalled(world, "ContextPolicy", "support")
    finally:
        world.apply("ContextPolicy", "support", config={"limit": 10})
    world.expect()


def test_an_answer_is_drawn_while_it_is_live_and_then_by_its_ending(world: World) -> None:
    def save(**fields: object) -> None:
        httpx.post(
            f"{world.node_url}/v1/contexts/acme:live/messages?create=true",
            json={"message": {"id": "a", "role": "assistant", "content": "It is", **fields}},
            headers={"Authorization": f"Bearer {ACME[0]}"},
            timeout=60,
        ).raise_for_status()

    def is_drawn_live() -> bool:
        save(open=True, metadata={"unfinished": True, "lease": "writer"})  # renews the lease
        return board.value("Live answers") == [1]

    board = world.boards()[0]
    (target,) = board.panel("Endings of answers")["targets"]
    endings = target["expr"].replace("$__rate_interval", "4m") + " > 0"

    def drawn_endings() -> set[str]:
        return {one["metric"]["ending"] for one in world.source.query(endings)}

    wait_until(is_drawn_live, "a live answer", 60, 0.5)
    assert "stopped" not in drawn_endings()
    stop, key = f"{world.node_url}/v1/contexts/acme:live/stop", f"Bearer {ACME[0]}"
    httpx.post(stop, json={}, headers={"Authorization": key}, timeout=60).raise_for_status()
    wait_until(lambda: "stopped" in drawn_endings(), "its ending", 60, 0.2)
    wait_until(lambda: board.value("Live answers") == [0], "no live answer", 60, 0.2)


def test_a_context_key_has_its_name_and_keeps_its_series_through_a_rotation(world: World) -> None:
    own = 'job="contextstore",key="rotated"'

    def wait(is_true: Callable[[], object], what: str) -> None:
        wait_until(is_true, what, every_s=0.1)

    def wait_calls(count: int) -> None:
        wait(lambda: world.number(f"contextstore_model_calls_total{{{own}}}") == count, "the calls")

    assert world.chat(OLD[0]) == 200
    wait_calls(1)
    write_keys(world.keys, OLD, NEW)
    wait(lambda: world.chat(NEW[0]) == 200, "the new key")
    wait_calls(2)
    write_keys(world.keys, NEW)
    old = {"Authorization": f"Bearer {OLD[0]}"}
    wait(lambda: world.gateway.http.get("/models", headers=old).status_code == 401, "the end")
    assert world.chat(NEW[0]) == 200
    wait_calls(3)

    assert set(world.source.ask("label/key/values")) == {"acme", "full", "rotated"}
    for metric in ("key_requests", "model_calls"):
        (series,) = world.source.query(f"resets(contextstore_{metric}_total{{{own}}}[1h])")
        assert series["value"][1] == "0"
