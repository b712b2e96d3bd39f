"""`make bench NAME=overload`: sends three times the capacity, and watches a second key and probes.

    overload.py [--nodes 1 3] [--only WORD] [--turns 6] [--quick] [--command CONTEXTSTORE]

For each load it measures the second key's small appends on quiet nodes, then the capacity in a
closed loop, then the overload in an open loop, from clients that honour `Retry-After`, and the
capacity again: contexts grow, and the machine's speed drifts. The second key and the probes take
their share of the nodes in all three phases. A probe opens a connection and fails after 1 s, as
Kubernetes' does. Requests go to any node.

Each turn has new nodes. The table has the medians of the turns, and all their failures.
"""

import argparse
import contextlib
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "node"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "peers"))

from peer_builds import PEERS, build
from processes import OUR_COMMAND, node_server
from systems import ask, our_nodes

HEAVY_KEY, OTHER_KEY = (f"cs_{name}_{'x' * 43}" for name in ("heavy", "other"))
FACTOR = 3
CLIENTS_MIN, CLIENTS_MAX = 200, 4000
"""Between these, each client of the overload has `FACTOR` tasks a second."""
OTHER_RATE = 50
CHATS = 128
WINDOWS, WINDOW_MESSAGES, WORDS = 4, 2000, 400
"""A message of `WORDS` words has as many tokens, so a window has 800k."""
VOCABULARY = ("the", "flight", "booking", "was", "changed", "because", "your", "seat", "is", "free")

Results = dict[str, dict[str, Any]]


@dataclass(frozen=True, slots=True)
class Load:
    """`tasks` are series of requests. `clients` of a closed loop reach the capacity of a node."""

    name: str
    tasks: list[list[str]]
    clients: int


class Turn(NamedTuple):
    """One measurement of one load."""

    capacity: float
    """Tasks per second."""
    refused: int
    goodput: float
    """The share of the capacity that is reached under overload."""
    quiet_p99_ms: float
    loaded_p99_ms: float
    failed_probes: int
    elections: int


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", choices=(1, 3), default=[1, 3])
    parser.add_argument("--only", default="", help="a word in the names of the loads")
    parser.add_argument("--turns", type=int, default=1)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--command", type=Path, default=OUR_COMMAND, help="another version")
    options = parser.parse_args()
    build("overload")
    os.environ["CONTEXTSTORE_API_KEYS"] = f"{HEAVY_KEY}=read+write+admin,{OTHER_KEY}"
    # The daily scrub begins 30 s after a start, so it would slow only some of the phases.
    os.environ["CONTEXTSTORE_SCRUB_INTERVAL_S"] = "0"
    opener = urllib.request.build_opener()
    opener.addheaders = [("Authorization", f"Bearer {HEAVY_KEY}")]
    urllib.request.install_opener(opener)
    print(
        "| nodes | load | capacity | refused | goodput (≥ 80 %) | other key's p99 (≤ 10 times) |"
        " failed probes (0) | elections (0) |\n" + "| --- " * 8 + "|"
    )
    wanted = [load for load in loads() if options.only in load.name]
    for count in options.nodes:
        turns: dict[str, list[Turn]] = {load.name: [] for load in wanted}
        for number in range(1, options.turns + 1):
            with tempfile.TemporaryDirectory() as data, nodes(count, data, options.command) as all:
                for load in wanted:
                    turns[load.name].append(measure(all, load, 4.0 if options.quick else 10.0))
                    if options.turns > 1:
                        last = row(load.name, turns[load.name][-1:])
                        print(f"turn {number} of {options.turns}: {last}", file=sys.stderr)
        for name, measured in turns.items():
            print(f"| {count} | {row(name, measured)} |", flush=True)


def row(name: str, turns: list[Turn]) -> str:
    median = Turn(*map(statistics.median, zip(*turns, strict=True)))
    goodputs = [turn.goodput for turn in turns]
    slowdowns = [turn.loaded_p99_ms / turn.quiet_p99_ms for turn in turns]
    return (
        f"{name} | {median.capacity:,.0f}/s | {median.refused:,.0f} | {summary(goodputs, '.0%')}"
        f" | {summary(slowdowns, '.1f')}, from {median.quiet_p99_ms:.0f} to"
        f" {median.loaded_p99_ms:.0f} ms | {sum(turn.failed_probes for turn in turns)}"
        f" | {sum(turn.elections for turn in turns)}"
    )


def summary(values: list[float], spec: str) -> str:
    """The median, and the range if there is one."""
    spread = f" [{min(values):{spec}}, {max(values):{spec}}]" if len(values) > 1 else ""
    return f"{statistics.median(values):{spec}}{spread}"


@contextlib.contextmanager
def nodes(count: int, folder: str, command: Path) -> Iterator[list[str]]:
    """Run nodes with the contexts of all loads. Yields their addresses."""
    with contextlib.ExitStack() as stack:
        if count == 1:
            node = node_server(Path(folder), "--log-level", "error", command=command)
            targets = [stack.enter_context(node).url.removeprefix("http://")]
        else:
            ports, _ = stack.enter_context(our_nodes(Path(folder), command=command))
            targets = [f"127.0.0.1:{port}" for port in ports]
        for number in range(WINDOWS):
            url = f"http://{targets[0]}/v1/contexts/window-{number}"
            headers = {"Content-Type": "application/json"}
            put = urllib.request.Request(url, b'{"token_budget":2000000}', headers, method="PUT")
            urllib.request.urlopen(put).close()
            for _ in range(WINDOW_MESSAGES // 100):
                ask(f"{url}/messages", batch(100, WORDS))
        for number in range(CHATS):  # Full windows: their compactions are part of an append's cost.
            ask(f"http://{targets[0]}/v1/contexts/s{number}/messages?create=true", batch(200, 40))
        yield targets


def loads() -> list[Load]:
    read = "/v1/contexts/window-{}/context?format=openai"
    steps = [
        [append(f"window-{number}", batch(1, 5)), request("GET", read.format(number))]
        for number in range(WINDOWS)
    ]
    return [
        Load(
            "small appends", [[append(f"s{number}", batch(1, 40))] for number in range(CHATS)], 64
        ),
        Load("large appends", [[append(f"l{n}", batch(100, WORDS))] for n in range(32)], 8),
        Load("large windows", steps, 4),
    ]


def measure(targets: list[str], load: Load, seconds: float) -> Turn:
    appends = [[append(f"other-{number}", batch(1, 40), OTHER_KEY)] for number in range(16)]
    other = {"tasks": appends, "clients": 12, "rate": OTHER_RATE, "timeout": 30}
    probe = {"tasks": [[request("GET", "/health/ready")]], "clients": 6, "rate": 10}
    probes = {**probe, "timeout": 1, "fresh": True}
    heavy = {"tasks": load.tasks, "clients": load.clients * len(targets), "timeout": 30}

    def closed_loop_rate() -> float:
        found = run(targets, 2.0, seconds / 2, heavy=heavy, other=other, probes=probes)
        return float(found["heavy"]["rate"])

    quiet = run(targets, 0.5, seconds / 2, other=other)["other"]
    before = closed_loop_rate()
    terms, clients = sum_of_terms(targets), min(CLIENTS_MAX, max(CLIENTS_MIN, round(before)))
    too_many = {**heavy, "rate": FACTOR * before, "clients": clients}
    results = run(targets, 4.0, seconds, heavy=too_many, other=other, probes=probes)
    # Not the mean: the second figure is too low while the nodes finish what they have begun.
    capacity = max(before, closed_loop_rate())
    elections = sum_of_terms(targets) - terms

    for name, result in results.items():
        if result["failed"]:
            print(f"{result['failed']} of {name} failed: {result['failure']}", file=sys.stderr)
    loaded = results["other"]
    if loaded["refused"] or not loaded["rate"]:
        print("the other key was refused, or got no response", file=sys.stderr)
    return Turn(
        capacity,
        results["heavy"]["refused"],
        results["heavy"]["rate"] / capacity,
        quiet["p99_ms"],
        loaded["p99_ms"],
        results["probes"]["failed"],
        elections,
    )


def run(targets: list[str], warm_up_s: float, seconds: float, **groups: object) -> Results:
    """The results of `bench/peers/overload` for these groups of clients."""
    plan = {"targets": targets, "warm_up": warm_up_s, "seconds": seconds, "groups": groups}
    output = subprocess.check_output([PEERS / "overload"], input=json.dumps(plan), text=True)
    results: Results = json.loads(output)
    return results


def sum_of_terms(targets: list[str]) -> int:
    """It grows with each election."""
    view, _ = ask(f"http://{targets[0]}/v1/cluster")
    return sum(shard["term"] for shard in view["shards"])


def batch(messages: int, words: int) -> dict[str, object]:
    texts = (" ".join(random.choices(VOCABULARY, k=words)) for _ in range(messages))
    roles = ("user", "assistant") * messages
    return {
        "messages": [{"role": role, "content": t} for role, t in zip(roles, texts, strict=False)]
    }


def append(context_id: str, body: object, key: str = HEAVY_KEY) -> str:
    return request("POST", f"/v1/contexts/{context_id}/messages?create=true", json.dumps(body), key)


def request(method: str, path: str, body: str = "", key: str = HEAVY_KEY) -> str:
    return (
        f"{method} {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {key}\r\n"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    )


if __name__ == "__main__":
    main()
