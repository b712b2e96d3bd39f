"""`make bench NAME=gateway ARGS=limits`: long chats before a real llama-server.

The models have one layer, with real vocabularies and templates. Each chat grows to three times the
limit. By the server's own count it must reach 0.9 of the room for input, and be refused at most
once. Then three long chats run at once on the server's default slots, which share one context, and
all their requests must be answered. Only a stream of the first turn may fail: the gateway learns of
the shared context from that abort, and cannot repeat a begun stream. Exits with 1 on a miss.
"""

import re
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import NamedTuple
from uuid import uuid4

import httpx

sys.path.append(str(Path(__file__).resolve().parents[3] / "tests"))

from support.formats.datasets import SAMPLE, read_conversations
from support.gateway.gateways import Gateway, running_gateway, user
from support.gateway.llama import running_llama
from support.gateway.model_server import Json
from support.nodes.processes import running_node

LIMIT = 4_096
ROOM, FILLED_MIN = LIMIT * 3 // 4, 0.9
TURNS, QUESTION_WORDS = 90, 100
LLAMA, GRANITE, QWEN, ALIAS = "Llama-3.1-8B-Instruct", "granite-4.0-micro", "Qwen3-8B", "assistant"
WORDS = " ".join(
    message["content"]
    for conversation in read_conversations(SAMPLE)
    for message in conversation["messages"]
    if message["role"] in ("user", "assistant") and message["content"]
).split()


class Case(NamedTuple):
    name: str
    """The model's name in the requests."""
    front: str
    """`chat`, or the Responses API: `unstored` with the history, or `stored` with an id."""
    thought_words: int = 0
    """The length of the reasoning in each earlier answer, which Qwen's template drops."""


FRONTS = "chat", "unstored", "stored"
CASES = {
    LLAMA: [Case(LLAMA, front) for front in FRONTS],
    GRANITE: [Case(GRANITE, front) for front in FRONTS],
    QWEN: [
        *(Case(name, front) for name in (QWEN, ALIAS) for front in FRONTS),
        Case(ALIAS, "chat", 200),
    ],
}


def main() -> None:
    misses = 0
    print("| vocabulary | name | API | of the room | refused | compactions | first request |")
    print("| --- " * 7 + "|")
    with tempfile.TemporaryDirectory() as folder, running_node(Path(folder)) as node:
        for model, cases in CASES.items():
            with (
                running_llama(LIMIT, model=model) as llama,
                running_gateway(node.url, str(llama.base_url)) as gateway,
            ):
                misses += sum(not fills_the_room(gateway, model, case) for case in cases)
    with running_llama(LIMIT, model=LLAMA, slots=None) as llama:
        alone = sum(answered(llama, "/v1", "chat"))
        print(f"Three chats at once, without the gateway: {alone} of 12")
        for front in ("chat", "stream", "responses"):
            with running_gateway(None, str(llama.base_url)) as gateway:
                counts = answered(gateway.http, "", front)
            warnings = "".join(gateway.running.errors).count("--parallel")
            print(f"With it ({front}): {sum(counts)} of 12; warnings about --parallel: {warnings}")
            required = counts[1:] if front == "stream" else counts
            misses += min(required) < 3 or warnings != 1
    print(f"{misses} misses")
    sys.exit(1 if misses else 0)


def fills_the_room(gateway: Gateway, model: str, case: Case) -> bool:
    """Print a row for one long chat, and return whether it passes."""
    before = refusals(gateway)
    counts = [*prompt_tokens(gateway, case)]
    filled, refused = max(counts[TURNS // 2 :]) / ROOM, refusals(gateway) - before
    compactions = sum(new < old for old, new in pairwise(counts))
    # The history just before the first compaction fits, also if the gateway has not seen it grow.
    turns = next(at for at, (old, new) in enumerate(pairwise(counts)) if new < old)
    first = gateway.chat(history_of(case, turns), model=case.name, user=uuid4().hex)
    is_whole = first.json()["usage"]["prompt_tokens"] >= 0.98 * counts[turns - 1]
    api = case.front + (", old reasoning" if case.thought_words else "")
    cells = model, case.name, api, f"{filled:.2f}", refused, compactions
    print("|", " | ".join(map(str, cells)), "| whole |" if is_whole else "| cut |", flush=True)
    return filled >= FILLED_MIN and refused <= 1 and is_whole


def prompt_tokens(gateway: Gateway, case: Case) -> Iterator[int]:
    """The server's count for each turn of a chat."""
    body, previous = {"model": case.name, "user": uuid4().hex}, None
    for turns in range(1, TURNS + 1):
        history = history_of(case, turns)
        if case.front == "chat":
            yield gateway.chat(history, **body).raise_for_status().json()["usage"]["prompt_tokens"]
        elif case.front == "unstored":
            yield gateway.ask(history, None, store=False, **body)["usage"]["input_tokens"]
        else:
            previous = gateway.ask(history[-1:], previous, **body)
            yield previous["usage"]["input_tokens"]


def history_of(case: Case, turns: int, seed: int = 0) -> list[Json]:
    random, history = Random(seed), list[Json]()

    def prose(words: int) -> str:
        start = random.randrange(len(WORDS) - words)
        return " ".join(WORDS[start : start + words])

    for _ in range(turns):
        thought = {"reasoning_content": prose(case.thought_words)} if case.thought_words else {}
        answer = {"role": "assistant", "content": "That is fine.", **thought}
        history += [user(prose(QUESTION_WORDS)), answer]
    return history[:-1]


def refusals(gateway: Gateway) -> int:
    page = gateway.http.get(gateway.url.replace("/v1", "/metrics")).text
    return sum(map(int, re.findall(r'calls_total{outcome="(?:overflow|refused)"} (\d+)', page)))


def answered(http: httpx.Client, root: str, front: str) -> list[int]:
    """Run four turns of three long chats at once, and return the whole answers of each turn."""

    def ask(seed: int, turns: int) -> bool:
        history = history_of(Case(LLAMA, front), turns, seed)
        if front == "responses":
            response = http.post(f"{root}/responses", json={"model": LLAMA, "input": history})
        else:
            body = {"model": LLAMA, "messages": history, "stream": front == "stream"}
            response = http.post(f"{root}/chat/completions", json=body)
        return response.is_success and " fine" in response.text and '"error":{' not in response.text

    seeds = [uuid4().int for _ in range(3)]  # The server has none of these chats in its cache.
    with ThreadPoolExecutor(3) as pool:
        return [sum(pool.map(ask, seeds, [turns] * 3)) for turns in range(16, 20)]


if __name__ == "__main__":
    main()
