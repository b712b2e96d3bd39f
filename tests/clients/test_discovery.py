"""From one URL a client finds the leaders of a cluster, and takes no harm where it cannot."""

import asyncio
import itertools
import json
import socket
import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import httpx
import pytest

from context_node.control.placement.shard_ids import shard_for
from contextstore import AsyncStore, Store
from contextstore.core import shard_map
from contextstore.core.exchange import (
    Exchange,
    Lost,
    Nodes,
    Pause,
    Request,
    Response,
    Spawn,
    Steps,
)
from support.api.cluster_calls import call
from support.clients.typescript_client import CLIENT, build_client
from support.machine.missing import skip_outside_ci
from support.machine.tcp_proxy import tcp_proxy
from support.machine.waiting import wait_until
from support.nodes.processes import FAST, RunningNode, run_command, running_node, three_nodes

HELLO = {"role": "user", "content": "Hello."}
NEW_IDS = map("user:{}@chat".format, itertools.count())


class Traffic:
    """The requests and responses of a store."""

    def __init__(self) -> None:
        self.requests: list[httpx.Request] = []
        self.responses: list[httpx.Response] = []
        hooks = {"request": [self.requests.append], "response": [self.responses.append]}
        self.http = httpx.Client(event_hooks=hooks, headers={"X-Token": "of a gateway"})

    def forwarded(self, store: Store) -> int:
        """Take a step in 20 new contexts. Returns the number of requests that were forwarded."""
        self.responses.clear()
        for id in itertools.islice(NEW_IDS, 20):
            assert store.context(id).append(HELLO).seq == 1
            assert store.context(id).window("openai").messages == [HELLO]
        return sum(map(is_forwarded, self.responses))

    def to(self, url: str) -> list[httpx.Request]:
        return [each for each in self.requests if str(each.url).startswith(f"{url}/")]


def is_forwarded(response: httpx.Response) -> bool:
    node = response.headers["X-Context-Node"]
    return response.headers.get("X-Context-Leader", node) != node


def leaders(node: RunningNode) -> dict[str, list[int]]:
    return {each["name"]: each["shards"] for each in call(f"{node.url}/v1/shards")[1]["nodes"]}


def lone_member(folder: Path, *arguments: str) -> AbstractContextManager[RunningNode]:
    """A cluster of one node."""
    words = ("--peer-port", "0", *FAST, *arguments)
    return running_node(folder, *words, command="serve", CONTEXTSTORE_CLUSTER_SECRET="s" * 32)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[RunningNode]]:
    with three_nodes(tmp_path_factory.mktemp("cluster")) as nodes:
        wait_until(lambda: all(leaders(nodes[0]).values()), "every node to lead a shard")
        yield nodes


@pytest.mark.slow
def test_requests_follow_leaders_that_move_and_die(tmp_path: Path) -> None:
    traffic = Traffic()
    with three_nodes(tmp_path) as nodes, Store(nodes[0].url, http=traffic.http) as store:
        wait_until(lambda: all(leaders(nodes[0]).values()), "every node to lead a shard")
        assert traffic.forwarded(store) > 0
        wait_until(lambda: traffic.forwarded(store) == 0, "direct requests")

        assert call(f"{nodes[0].url}/v1/cluster/nodes/n3", "PATCH", {"cordoned": True})[0] == 204
        wait_until(lambda: not leaders(nodes[0])["n3"], "the leaders to leave n3")
        wait_until(lambda: traffic.forwarded(store) == 0, "requests to the new leaders")

        nodes[0].process.kill()  # the only node that the client was given
        wait_until(lambda: traffic.forwarded(store) == 0, "requests to the remaining leaders")
        wait_until(lambda: "n1" not in leaders(nodes[1]), "a map without n1")


@pytest.mark.slow
def test_the_asynchronous_client_finds_the_leaders(cluster: list[RunningNode]) -> None:
    forwarded: list[bool] = []

    async def note(response: httpx.Response) -> None:
        forwarded.append(is_forwarded(response))

    async def check() -> None:
        http = httpx.AsyncClient(event_hooks={"response": [note]})
        async with AsyncStore(cluster[0].url, http=http) as store, asyncio.timeout(30):
            while forwarded[-40:] != [False] * 40:
                await store.context(next(NEW_IDS)).append(HELLO)

    asyncio.run(check())
    assert any(forwarded)


@pytest.mark.slow
def test_the_typescript_client_finds_the_leaders(cluster: list[RunningNode]) -> None:
    if missing := build_client():
        skip_outside_ci(missing)
    program = """
        import { Store } from "contextstore-client";
        let direct = 0;
        const store = new Store({ baseUrl: process.argv[1], async fetch(url, init) {
          const response = await fetch(url, init);
          const leader = response.headers.get("X-Context-Leader");
          if (leader) direct = leader === response.headers.get("X-Context-Node") ? direct + 1 : 0;
          return response;
        }});
        for (let number = 0; direct < 40; number++) {
          const id = `ts:${number}@`.padEnd((number * 37) % 257, "x");
          await store.context(id).append({ role: "user", content: "Hello." });
        }
    """
    command = ["node", "--input-type=module", "--eval", program, cluster[0].url]
    subprocess.run(command, cwd=CLIENT, check=True, timeout=60)


@pytest.mark.slow
@pytest.mark.parametrize("connects", [True, False])
def test_typescript_probes_only_a_host_that_connects(connects: bool, tmp_path: Path) -> None:
    """A `fetch` that cannot connect keeps the process alive for 10 s."""
    if missing := build_client():
        skip_outside_ci(missing)
    program = """
        import { Store } from "contextstore-client";
        const send = fetch;
        globalThis.fetch = (url, init) => {
          console.log(url);
          return url.endsWith("/live") ? Promise.reject() : send(url, init);
        };
        const chat = new Store({ baseUrl: process.argv[1] }).context("c");
        for (let count = 0; count < 10; count++) await chat.append({ role: "user", content: "Hi" });
    """
    with socket.create_server(("127.0.0.1", 0), backlog=0) as host, socket.socket() as first:
        if not connects:
            first.connect(host.getsockname())  # The queue is full, so further packets are dropped.
        url = f"http://127.0.0.1:{host.getsockname()[1]}"
        with lone_member(tmp_path, "--client-url", url) as node:
            command = ["node", "--input-type=module", "--eval", program, node.url]
            asked = subprocess.check_output(command, cwd=CLIENT, text=True, timeout=60).split()
    assert f"{node.url}/v1/shards" in asked
    assert (f"{url}/health/live" in asked) == connects


@pytest.mark.slow
def test_a_client_that_must_not_discover_calls_only_its_url(cluster: list[RunningNode]) -> None:
    traffic = Traffic()
    with Store(cluster[0].url, discover=False, http=traffic.http) as store:
        assert traffic.forwarded(store) > 0
    assert len(traffic.requests) == len(traffic.to(f"{cluster[0].url}/v1/contexts"))


def test_an_ordinary_key_is_enough_to_pass_a_load_balancer(tmp_path: Path) -> None:
    keys = str(tmp_path / "keys")
    key = (
        run_command("keys", "create", "--name", "app", "--api-keys-file", keys)
        .stdout.decode()
        .split()[0]
    )
    traffic = Traffic()
    with (
        lone_member(tmp_path / "data", "--api-keys-file", keys) as node,
        tcp_proxy(int(node.url.rpartition(":")[2])) as balancer,
        Store(f"http://127.0.0.1:{balancer.port}", key, http=traffic.http) as store,
    ):
        direct = f"{node.url}/v1/contexts"
        wait_until(lambda: (traffic.forwarded(store), traffic.to(direct))[1], "direct requests")
        assert call(f"{node.url}/v1/shards")[0] == 401


@pytest.mark.slow
@pytest.mark.parametrize("there", ["a host that never responds", "another cluster"])
def test_an_advertised_url_gets_only_a_probe_if_it_is(there: str, tmp_path: Path) -> None:
    traffic = Traffic()
    with socket.create_server(("127.0.0.1", 0)) as silent, lone_member(tmp_path / "a") as other:
        is_other = there == "another cluster"
        url = other.url if is_other else f"http://127.0.0.1:{silent.getsockname()[1]}"
        with (
            lone_member(tmp_path / "b", "--client-url", url) as node,
            Store(node.url, "cs_secret", retry_s=0, http=traffic.http) as store,
        ):
            wait_until(lambda: (traffic.forwarded(store), traffic.to(url))[1], "a probe")
            traffic.forwarded(store)
        for probe in traffic.to(url):
            assert (probe.url.path, list(probe.headers)) == ("/health/live", ["host"])


@pytest.mark.slow
def test_a_node_without_a_cluster_is_not_asked_for_a_map(node: RunningNode) -> None:
    traffic = Traffic()
    with Store(node.url, http=traffic.http) as store:
        traffic.forwarded(store)
    assert not traffic.to(f"{node.url}/health") and len(traffic.to(f"{node.url}/v1/contexts")) >= 40
    assert "/v1/shards" not in {each.url.path for each in traffic.requests}


def test_client_and_node_agree_on_the_shard() -> None:
    for id, count in zip(NEW_IDS, range(1, 200), strict=False):
        assert shard_map.shard_for(id, count) == shard_for(id, count)


class Played:
    """A client of a cluster with one shard, in virtual time. The host `service` leads to node a,
    and the nodes advertise their names as hosts."""

    def __init__(self, *urls: str, retry_s: float = 0.0) -> None:
        self.now = 0.0
        self.members, self.leader = ["a", "b"], "b"
        self.hosts = {"service": "a", "a": "a", "b": "b"}
        """By host: the node that responds there."""
        self.errors: dict[str, list[tuple[int, str]]] = {}
        """By host: the status and the code of its next responses."""
        self.probed: list[str] = []
        nodes = Nodes(urls or ["http://service"], lambda: self.now)
        self._exchange = Exchange(nodes, {}, retry_s)

    def asked(self, count: int = 1) -> list[str]:
        """Make some calls. Returns the hosts that got the last one."""
        request = Request("GET", "/v1/contexts/x/tail?limit=1")
        return [self._take(self._exchange.send(request)) for _ in range(count)][-1]

    def _take(self, steps: Steps[Any]) -> list[str]:
        hosts, outcome = [], None
        while True:
            try:
                step, outcome = steps.send(outcome), None
            except StopIteration:
                return hosts
            if isinstance(step, Spawn):
                self._take(step.steps)
            elif isinstance(step, Pause):
                self.now += step.seconds
            else:
                hosts.append(httpx.URL(step.url).host)
                self.probed += hosts[-1:] if "/health/" in step.url else []
                outcome = self._respond(hosts[-1])

    def _respond(self, host: str) -> Response | Lost:
        if (name := self.hosts.get(host)) is None:
            return Lost("refused")
        headers = {
            "X-Context-Node-Id": name,
            "X-Context-Node": name,
            "X-Context-Leader": self.leader,
        }
        if self.errors.get(host):
            status, code = self.errors[host].pop()
            problem = json.dumps({"error": code, "message": "", "details": {}}).encode()
            return Response(status, {**headers, "Retry-After": "3"}, problem)
        nodes = [
            {"id": each, "url": f"http://{each}", "shards": [0] if each == self.leader else []}
            for each in self.members
        ]
        return Response(200, headers, json.dumps({"shards": 1, "nodes": nodes}).encode())


def test_the_map_follows_a_new_node() -> None:
    played = Played()
    assert (played.asked(8), played.asked()) == (["service"], ["b"])
    played.members, played.leader, played.hosts["c"], played.now = ["a", "c"], "c", "c", 2
    assert (played.asked(8), played.asked()) == (["b"], ["c"])
    assert played.probed == ["a", "b", "c"]


@pytest.mark.parametrize("there", [None, "a node of another cluster"])
def test_a_leader_that_is_gone_costs_no_pause_and_no_retry(there: str | None) -> None:
    played = Played()
    played.asked(8)
    played.hosts["b"] = there
    assert (played.asked(), played.asked(), played.now) == (["b", "service"], ["service"], 0)


def test_a_node_that_was_not_heard_for_long_is_probed_again() -> None:
    played = Played()
    played.asked(8)
    played.now = 61
    assert (played.asked(8), played.asked()) == (["service"], ["b"])


@pytest.mark.slow
def test_a_client_that_reaches_no_node_rarely_tries_again() -> None:
    played = Played()
    played.members, played.hosts = list("abcdefghi"), {"service": "a"}
    for played.now in range(3600):
        assert played.asked() == ["service"]
    assert len(played.probed) == 16


def test_https_is_never_left_for_http() -> None:
    played = Played("https://service")
    assert (played.asked(20), played.probed) == (["service"], [])


def test_given_urls_serve_where_the_advertised_ones_do_not() -> None:
    played = Played("http://one", "http://two")
    played.hosts = {"one": "a", "two": "b"}
    assert (played.asked(8), played.asked()) == (["one"], ["two"])


def test_a_proxy_that_adds_the_key_is_not_bypassed() -> None:
    played = Played()
    played.asked(8)
    played.errors["b"] = [(401, "unauthenticated")]
    assert played.asked() == ["b", "service"]
    played.now = 100
    assert played.asked(20) == ["service"]


def test_an_overloaded_leader_is_waited_for_and_a_stopping_one_is_not() -> None:
    played = Played(retry_s=60)
    played.asked(8)
    played.errors["b"] = [(503, "unavailable")]
    assert (played.asked(), played.now) == (["b", "service"], 0)
    played.errors["b"] = [(503, "overloaded")]
    assert played.asked() == ["b", "b"] and played.now >= 3
