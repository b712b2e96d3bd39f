"""`make bench NAME=gateway`: the cost of one streamed response, beside agentic-api and OGX.

Each front holds a chain with real messages, which came two at a time. Each round continues that
chain with short turns by `previous_response_id`, from a model that answers at once. The CPU time is
that of all the front's processes, with the node. The figures are the medians of rounds that
alternate between the fronts. The time to the first token is that above a direct call of the model
with the same history.
"""

import argparse
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from copy import copy
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from typing import Any, NamedTuple

import httpx

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "tests"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "node"))

from context_windows.tokens import DEFAULT_TOKENIZER
from context_windows.tokens.tokenizers import token_counter
from processes import OUR_COMMAND, Server, node_server, server
from support.formats.datasets import SAMPLE, read_conversations
from support.machine.environments import Environment

HERE = Path(__file__).resolve().parent
PEERS = Environment("peers/gateways", "bench/peers/gateways/requirements.lock", "newest-python")
SIZES, WARM_TURNS = (7_000, 100_000), 3
Json = dict[str, Any]


class Front(NamedTuple):
    name: str
    model: str
    servers: Sequence[Server]
    """The first takes the requests."""
    turns: int = 40
    messages_at_once: int = 2
    """In each request of the history."""


@dataclass
class Chat:
    http: httpx.Client
    front: Front
    previous_id: str | None = None

    def turn(self, items: object) -> float:
        """Returns the seconds until the first token."""
        body: Json = {"model": self.front.model, "stream": True, "store": True, "input": items}
        if self.previous_id:
            body["previous_response_id"] = self.previous_id
        url = f"{self.front.servers[0].url}/v1/responses"
        first_s, last = stream(self.http, url, body, "output_text.delta")
        assert last["type"] == "response.completed", last
        self.previous_id = last["response"]["id"]
        return first_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--alone", action="store_true", help="without the other fronts")
    options = parser.parse_args()
    rows = [
        "| history | front | CPU for a response | added to the first token |",
        "| --- " * 4 + "|",
    ]
    with (
        server([sys.executable, str(HERE / "instant_model.py")], "/health") as model,
        running_fronts(model.url, is_alone=options.alone) as fronts,
        httpx.Client(timeout=120, trust_env=False) as http,
    ):
        for size in SIZES:
            said = history(size)
            chats = [Chat(http, front) for front in fronts]
            for chat in chats:
                step = chat.front.messages_at_once
                for start in range(0, len(said), step):
                    chat.turn(said[start : start + step])
            rounds = [
                [measure(copy(chat), model, said) for chat in chats] for _ in range(options.rounds)
            ]
            for front, figures in zip(fronts, zip(*rounds, strict=True), strict=True):
                cpu_ms, first_ms = (
                    1e3 * statistics.median(at) for at in zip(*figures, strict=True)
                )
                rows.append(
                    f"| {size:,} tokens | {front.name} | {cpu_ms:.1f} ms | {first_ms:.1f} ms |"
                )
    print("\n".join(rows))  # After the log lines of the other fronts.


@contextmanager
def running_fronts(upstream: str, *, is_alone: bool) -> Iterator[list[Front]]:
    with tempfile.TemporaryDirectory() as home, ExitStack() as stack:
        node = stack.enter_context(node_server(Path(home, "node"), "--log-level", "warning"))
        words = [str(OUR_COMMAND), "gateway", "--url", node.url, "--upstream", upstream]
        ours = stack.enter_context(server(words, "/health/live"))
        fronts = [Front("Context Store", "qwen3", [ours, node])]
        if not is_alone:
            PEERS.install()
            variables = {"HOME": home, "UPSTREAM": f"{upstream}/v1", "RUST_LOG": "error"}
            variables |= {"LLM_API_BASE": upstream, "GATEWAY_HOST": "127.0.0.1"}
            variables |= {"OGX_LOGGING": "all=error,server=error"}
            agentic = [
                "sh",
                "-c",
                'exec "$0" --gateway-port "$2"',
                f"{PEERS.folder}/bin/agentic-server",
            ]
            ogx = [f"{PEERS.folder}/bin/ogx", "run", str(HERE / "ogx.yaml"), "--insecure"]
            other = stack.enter_context(server(agentic, "/health", variables))
            fronts.append(Front("agentic-api", "qwen3", [other]))
            other = stack.enter_context(server(ogx, "/v1/health", variables))
            # After a history in pairs, a response takes it three seconds at 100,000 tokens.
            fronts.append(Front("OGX", "vllm/qwen3", [other], turns=4, messages_at_once=100))
        yield fronts


def history(tokens: int) -> list[Json]:
    count, said = token_counter(DEFAULT_TOKENIZER), list[Json]()
    texts = cycle(
        message["content"]
        for conversation in read_conversations(SAMPLE)
        for message in conversation["messages"]
        if message["role"] != "system" and message.get("content")
    )
    while tokens > 0 or len(said) % 2:
        said.append({"role": ("assistant", "user")[len(said) % 2], "content": next(texts)})
        tokens -= count(said[-1]["content"])
    return said


def measure(chat: Chat, model: Server, said: list[Json]) -> tuple[float, float]:
    """The CPU time for a response, and the median time that it adds to the first token."""
    http, front = chat.http, chat.front
    for number in range(WARM_TURNS):
        chat.turn(f"Is seat {number} free?")
    time.sleep(1)  # Work that the long requests have left, and below that of the turns.
    before_s = sum(each.cpu_s() for each in front.servers)
    waits = [chat.turn(f"When does flight {number} leave?") for number in range(front.turns)]
    time.sleep(1)
    cpu_s = sum(each.cpu_s() for each in front.servers) - before_s
    assert http.get(f"{model.url}/size").json() > sum(len(each["content"]) for each in said)
    url = f"{model.url}/v1/chat/completions"
    direct = [stream(http, url, {"messages": said}, "content")[0] for _ in range(5)]
    return cpu_s / front.turns, statistics.median(waits) - statistics.median(direct)


def stream(http: httpx.Client, url: str, body: Json, sign: str) -> tuple[float, Json]:
    """The seconds until a line has the sign, and the last event."""
    request, first_s, last = http.build_request("POST", url, json=body), 0.0, ""
    started_s = time.perf_counter()
    response = http.send(request, stream=True)
    assert response.is_success, response.read()
    for line in response.iter_lines():
        if not first_s and sign in line:
            first_s = time.perf_counter() - started_s
        last = line[6:] if line.startswith("data: {") else last
    return first_s, json.loads(last)


if __name__ == "__main__":
    main()
