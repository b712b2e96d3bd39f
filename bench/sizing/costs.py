"""Measures the costs with which the calculator works."""

import itertools
import statistics
from collections.abc import Sequence
from pathlib import Path

from calculator import call
from conversations import ANSWER, RUN, WINDOW, append
from nodes import CONNECTIONS, Nodes, Played, Step, running
from systems import ask

CHATS = 1_000
"""Number of chats that get messages by turns. Each has to be stored again after its message."""

FILLED = 256
"""Number of chats that are filled in one step."""

RATE = 500
"""Requests per second to each node. At full speed a request costs less, but a node should have
room."""

ROWS = 1_000
PROSE = " ".join((Path(__file__).parents[2] / "LICENSE").read_text().split())
"""Text that does not repeat itself, so it is not compressed more than a real message."""
SHORT, LONG = ANSWER[:160], PROSE[:4_000]
MIB = 2**20
TURNS = 5
CALM_RATE = 5
"""Messages per second that hardly matter."""
FULL_BYTES = 55 * MIB
"""Amount of stored data after which all caches of a node are full."""


Chats = Sequence[Sequence[str]]
"""The names of the chats of each node."""


def message(text: str) -> Step:
    """An append with an idempotency key, as our clients send it."""
    request = append({"role": "user", "content": f"{RUN}-0000 {text}"})
    return {"method": "POST", "path": request["path"], "body": request["body"], "keyed": True}


def batch(count: int, text: str) -> Step:
    """An append of many messages, to fill a chat."""
    roles = ("user", "assistant")
    texts = [
        {"role": roles[index % 2], "content": f"{RUN}-{index:04} {text}"} for index in range(count)
    ]
    request = append(*texts)
    return {"method": "POST", "path": request["path"], "body": request["body"]}


WINDOW_READ: Step = {"method": "GET", "path": WINDOW}


def names(prefix: str, count: int, nodes: int = 1) -> list[list[str]]:
    """The names of some chats for each node."""
    return [[f"{prefix}-{node}-{number}" for number in range(count)] for node in range(nodes)]


def count_tokens(cluster: Nodes, text: str) -> float:
    """Tokens of a message with this text, as the store counts them."""
    url = f"{cluster.servers[0].url}/v1/contexts/tokens/messages?create=true"
    response, _ = ask(url, {"message": {"role": "user", "content": f"{RUN}-0000 {text}"}})
    return float(response["token_estimate"])


def window_tokens(cluster: Nodes, chat: str) -> float:
    response, _ = ask(f"{cluster.servers[0].url}{WINDOW.replace('CHAT', chat)}")
    return float(response["used_tokens"])


def of_disk(folder: Path) -> dict[str, float]:
    """Bytes on the disk. One shard, because pages that are only partly used would count."""
    with running(folder, 1, 1, "--shards", "1") as node:
        sizes = [node.stored_bytes()]
        chats = names("chat", ROWS)
        for text in (SHORT, SHORT, LONG):
            node.play(chats, [message(text)], once=True)
            sizes.append(node.stored_bytes())
        # The first messages also create the contexts.
        first, short, long = (after - before for before, after in itertools.pairwise(sizes))
        tokens, more = count_tokens(node, SHORT), count_tokens(node, LONG)
        token = (long["messages"] - short["messages"]) / ROWS / (more - tokens)
        return {
            "message": short["messages"] / ROWS - token * tokens,
            "token": token,
            "key": short["keys"] / ROWS,
            "context": first["contexts"] / ROWS,
        }


def in_turns(
    loads: Sequence[tuple[Nodes, Chats, Step]],
    seconds: float,
    connections: int = CONNECTIONS,
    rate: float = 0,
) -> list[list[Played]]:
    """Let the loads take turns, so that a drift of the machine's speed affects all. Returns the
    turns of each. `rate` is the number of requests per second to each node; 0 is as fast as
    possible."""
    turns: list[list[Played]] = [[] for _ in loads]
    for number in range(TURNS + 1):
        for each, (cluster, chats, step) in zip(turns, loads, strict=True):
            pace = {"rate": rate * len(cluster.servers)} if rate else {}
            played = cluster.play(chats, [step], connections, seconds=seconds / TURNS, **pace)
            if number:  # the first turn is a warm-up
                each.append(played)
    return turns


def cpu_us(cluster: Nodes, seconds: float, *loads: tuple[Chats, Step]) -> list[float]:
    """The median CPU time of a run, for each of these loads."""
    turns = in_turns([(cluster, *load) for load in loads], seconds, rate=RATE)
    return [statistics.median(played.cpu_us for played in each) for each in turns]


def of_one_node(folder: Path, seconds: float) -> dict[str, float]:
    """CPU time of a single node."""
    with running(folder, 1, 1, "--default-token-budget", "1000000") as node:
        tokens, more = count_tokens(node, SHORT), count_tokens(node, LONG)
        few, many, small, large = (
            names(name, count)
            for name, count in (("few", CHATS), ("many", CHATS), ("small", 8), ("large", 8))
        )
        node.play(small, [message(SHORT)], once=True)
        node.play(large, [batch(100, LONG)], once=True)
        short, long, small_window, large_window = cpu_us(
            node,
            seconds,
            (few, message(SHORT)),
            (many, message(LONG)),
            (small, WINDOW_READ),
            (large, WINDOW_READ),
        )
        append_token = (long - short) / (more - tokens)
        window_token = (large_window - small_window) / (window_tokens(node, large[0][0]) - tokens)
        return {
            "append": short - append_token * tokens,
            "appendToken": append_token,
            "window": small_window - window_token * tokens,
            "windowToken": window_token,
        }


def speed_of_machine(folder: Path, seconds: float) -> float:
    """CPU time of an append on this machine, relative to what the calculator says."""
    with running(folder, 1, 1) as node:
        known = call("COSTS")
        expected: float = known["append"][0] + known["appendToken"][0] * count_tokens(node, SHORT)
        (found,) = cpu_us(node, seconds, (names("chat", CHATS), message(SHORT)))
        return found / expected


def of_caches(folder: Path) -> dict[str, float]:
    """Memory of a node that is written and read until its caches are full, and the size of its
    log."""
    with running(folder, 1, 1) as node:
        start, cached, logged, number = node.memory_bytes(), 0.0, 0.0, 0
        while (stored := sum(node.stored_bytes().values())) < FULL_BYTES:
            if number == 1:
                cached = (node.memory_bytes() - start) / stored
                logged = log_bytes(node) / stored
            chats = names(f"chat-{number}", FILLED)
            node.play(chats, [batch(100, SHORT)], once=True)
            node.play(chats, [WINDOW_READ], once=True)
            number += 1
        return {
            "start": start / MIB,
            "cached": cached,
            "full": node.memory_bytes() / MIB,
            "logged": logged,
            "log": log_bytes(node) / MIB,
        }


def log_bytes(node: Nodes) -> int:
    return sum(path.stat().st_size for path in node.folder.rglob("log.db*"))


def of_three_nodes(folder: Path, seconds: float, alone: dict[str, float]) -> dict[str, float]:
    """CPU time for the replicas of a message, and for requests to a node that does not lead.
    `alone`: the result of `of_one_node`."""
    with running(folder, 3, 3) as cluster:
        tokens, more = count_tokens(cluster, SHORT), count_tokens(cluster, LONG)
        led = cluster.by_leader(names("led", CHATS // 2)[0])
        any_node, read = names("any", CHATS // 6, nodes=3), names("read", 8, nodes=3)
        cluster.play(read, [message(SHORT)], once=True)
        short, long, detour, window = cpu_us(
            cluster,
            seconds,
            (led, message(SHORT)),
            (led, message(LONG)),
            (any_node, message(SHORT)),
            (read, WINDOW_READ),
        )
        calm = cluster.play(
            any_node, [message(SHORT)], connections=1, rate=CALM_RATE, seconds=seconds
        )
        replicas_token = (long - short) / (more - tokens) - alone["appendToken"]
        replicas = short - alone["append"] - tokens * (alone["appendToken"] + replicas_token)
        window_alone = alone["window"] + alone["windowToken"] * tokens
        detours = 2 / 3
        return {
            "replica": replicas / 2,
            "replicaToken": replicas_token / 2,
            "detour": (detour - short) / detours,
            "windowDetour": (window - window_alone) / detours,
            "awake": 1e3 * calm.cpu_s / calm.seconds / 3,
        }
