"""`make bench NAME=members`: costs of shared chats that must not grow, or only in proportion.

Each row is a ratio of the median times on one node, over HTTP:

- A user's list of chats beside 2,000 chats of strangers with 40 members each, against the same
  list on a node without those.
- The erasure of a member who has ten times the messages, against one with `--messages`. The owner
  has as many messages in the same chat, and all are written by turns.

    against another commit:  --ref COMMIT
"""

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path
from uuid import uuid4

import httpx

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "cluster"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "report"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

from machine import machine
from processes import OUR_COMMAND, node_server
from versions import set_up

STRANGERS, MEMBERS, OWN_CHATS, LISTS = 2_000, 40, 20, 100
SAVED_S = 35
"""A node saves a changed chat within this time. Until then, each list checks it in memory."""
WORDS = Path(__file__).resolve().parents[2].joinpath("README.md").read_text("utf-8").split()


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--ref", metavar="COMMIT", help="add a column for this commit")
    parser.add_argument("--messages", type=int, default=200, help="those of the smaller erasure")
    parser.add_argument("--rounds", type=int, default=3, help="of the erasures")
    options = parser.parse_args()
    commands = {"this": OUR_COMMAND} | ({options.ref: set_up(options.ref)} if options.ref else {})
    print(machine())
    print(f"| ratio of times | {' | '.join(commands)} |\n|{' --- |' * (len(commands) + 1)}")
    cells = map(compare_lists, commands.values())
    print(f"| a list beside {STRANGERS:,} large chats | {' | '.join(cells)} |", flush=True)
    few = options.messages
    erasures = [compare_erasures(command, few, options.rounds) for command in commands.values()]
    print(f"| erasing {10 * few:,} messages against {few:,} | {' | '.join(erasures)} |")


@contextmanager
def new_node(command: Path) -> Iterator[httpx.Client]:
    with (
        tempfile.TemporaryDirectory() as folder,
        node_server(Path(folder), "--log-level", "warning", command=command) as node,
        httpx.Client(base_url=f"{node.url}/v1", timeout=None) as http,
    ):
        http.event_hooks["response"] = [httpx.Response.raise_for_status]
        yield http


def new_chat(http: httpx.Client, owner: str, members: list[str]) -> str:
    path = f"/contexts/{uuid4().hex}"
    http.put(path, json={"metadata": {"user": owner}})
    http.put(f"{path}/members", json={"add": members})
    return path


def compare_lists(command: Path) -> str:
    with new_node(command) as alone, new_node(command) as crowded:
        for http in alone, crowded:
            for number in range(OWN_CHATS):
                new_chat(http, *[("bob", ["ann"]), ("ann", ["bob"])][number % 2])
        for _ in range(STRANGERS):
            new_chat(crowded, "eve", [uuid4().hex for _ in range(MEMBERS)])
        time.sleep(SAVED_S)
        times = [(time_list(crowded), time_list(alone)) for _ in range(LISTS)]
    return as_ratio(times)


def time_list(http: httpx.Client) -> float:
    start = time.perf_counter()
    response = http.get("/contexts", params={"user": "bob", "order": "-last_message_at"})
    took_s = time.perf_counter() - start
    assert len(response.json()["contexts"]) == OWN_CHATS
    return took_s


def compare_erasures(command: Path, few: int, rounds: int) -> str:
    with new_node(command) as http:
        times = [(time_erasure(http, 10 * few), time_erasure(http, few)) for _ in range(rounds)]
    return as_ratio(times)


def time_erasure(http: httpx.Client, messages: int) -> float:
    path, words = new_chat(http, "ann", ["bob"]), cycle(WORDS)
    for number in range(messages):
        question, answer = (" ".join(next(words) for _ in range(count)) for count in (20, 120))
        token = f"turn-{number}"
        body = {"token": token, "message": {"id": token, "role": "user", "content": question}}
        http.post(f"{path}/turns", params={"user": ("ann", "bob")[number % 2]}, json=body)
        step = {"role": "assistant", "content": answer}
        http.post(f"{path}/turns/{token}/messages", json={"messages": [step]})
    start = time.perf_counter()
    receipt = http.post("/erasures", json={"metadata": {"user": "bob"}}).json()
    took_s = time.perf_counter() - start
    assert receipt["complete"]
    assert http.get(f"{path}/export").text.count('"erased":true') == messages
    return took_s


def as_ratio(times: list[tuple[float, float]]) -> str:
    large_s, small_s = map(statistics.median, zip(*times, strict=True))
    return f"{large_s / small_s:.2f} ({large_s * 1000:,.1f} ms against {small_s * 1000:,.1f})"


if __name__ == "__main__":
    main()
