"""`make bench NAME=gateway ARGS="history --ref COMMIT"`: the CPU time of a request that carries a
history of 100,000 tokens and extends the last one, beside another commit.

The model plays the answers of recorded conversations, with their calls, and the client adds the
recorded questions and results. Each version has a gateway and a node, and both are counted. The
figures are the medians of rounds that alternate between the versions. The other commit is asked by
the Responses API only, with `store: false` in place of Chat Completions.
"""

import argparse
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import count, groupby
from pathlib import Path
from typing import Any

import httpx

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "cluster"))

from versions import set_up  # isort: split

from context_windows import convert
from context_windows import count as count_tokens
from processes import OUR_COMMAND, Server, node_server, server, threads_cpu_s
from support.formats.datasets import SAMPLE, read_conversations

Json = dict[str, Any]
Step = tuple[list[Json], Json]
"""A question or the results of calls, and the model's answer."""

MODEL, TOKENS = "qwen3", 100_000
WARM_STEPS, ROUND_STEPS = 130, 10
"""A chat that is older than the gateway waits for an anchor, here at most 128 answers."""
ROWS = {
    "Responses, `store: false`": ("unstored", "unstored"),
    "Chat Completions, recorded": ("chat", "unstored"),
    "Responses, `store: true`, with our ids": ("stored", "stored"),
}
"""The fronts of this checkout, and of the other commit."""


class Chat:
    """One app that sends its whole history. `servers` are a gateway and its node."""

    def __init__(
        self, front: str, servers: Sequence[Server], model: Server, steps: list[Step], start: int
    ) -> None:
        self._front, self._servers, self._model = front, servers, model
        self._steps, self._history = iter(steps[start:]), self._in_format(_messages(steps[:start]))
        names = {call["function"]["name"] for _, one in steps for call in one.get("tool_calls", ())}
        tools = [{"name": name, "parameters": {"type": "object"}} for name in sorted(names)]
        self._tools = [
            {"type": "function", **({"function": each} if front == "chat" else each)}
            for each in tools
        ]
        self._calls: list[str] = []
        """The ids that the gateway has given to the calls of the last answer."""

    def cpu_s(self, http: httpx.Client, steps: int) -> float:
        """The CPU time of each of so many steps."""
        before_s = sum(threads_cpu_s(each.process.pid) for each in self._servers)
        for _ in range(steps):
            self._step(http, *next(self._steps))
        time.sleep(0.3)  # Recordings, and the node's writes to its database.
        cpu_s = sum(threads_cpu_s(each.process.pid) for each in self._servers) - before_s
        sent_bytes = http.get(f"{self._model.url}/size").json()
        assert sent_bytes > 3 * TOKENS, f"The model got only {sent_bytes} bytes."
        return cpu_s / steps

    def _step(self, http: httpx.Client, asked: list[Json], answer: Json) -> None:
        http.post(f"{self._model.url}/next", json=answer)
        url, body = self._servers[0].url, {"model": MODEL, "stream": True, "tools": self._tools}
        if self._front == "chat":
            body["messages"] = self._history + asked
            http.post(f"{url}/v1/chat/completions", json=body).raise_for_status()
            self._history += [*asked, answer]
            return
        for each in asked:
            if each["role"] == "tool":
                result = {"call_id": self._calls.pop(0), "output": each["content"]}
                self._history.append({"type": "function_call_output", **result})
            else:
                self._history.append(each)
        body |= {"input": self._history, "store": self._front == "stored"}
        text = http.post(f"{url}/v1/responses", json=body).text
        assert "response.completed" in text, text
        last = json.loads([line for line in text.splitlines() if line[:7] == "data: {"][-1][6:])
        self._history += (output := last["response"]["output"])
        self._calls = [item["call_id"] for item in output if "call_id" in item]

    def _in_format(self, messages: list[Json]) -> list[Json]:
        is_chat = self._front == "chat"
        return messages if is_chat else convert(messages, format="openai-responses").messages


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ref", default="HEAD", help="the commit to compare with")
    parser.add_argument("--data", type=Path, default=SAMPLE, help="conversations as JSON lines")
    parser.add_argument("--rounds", type=int, default=6)
    options = parser.parse_args()
    steps, start = recorded_steps(options.data, WARM_STEPS + options.rounds * ROUND_STEPS)
    with tempfile.TemporaryDirectory() as home, ExitStack() as stack:
        words = [sys.executable, str(Path(__file__).with_name("instant_model.py"))]
        model, versions = stack.enter_context(server(words, "/health")), []
        for name, command in (("this", OUR_COMMAND), ("other", set_up(options.ref))):
            node = node_server(Path(home, name), "--log-level", "warning", command=command)
            store = stack.enter_context(node)
            words = [str(command), "gateway", "--url", store.url, "--upstream", model.url]
            versions.append([stack.enter_context(server(words, "/health/live")), store])
        http = stack.enter_context(httpx.Client(timeout=120, trust_env=False))
        print(f"| request | this | {options.ref} | ratio [min, max] |\n" + "| --- " * 4 + "|")
        for row, fronts in ROWS.items():
            chats = [
                Chat(*each, model, steps, start) for each in zip(fronts, versions, strict=True)
            ]
            for chat in chats:
                chat.cpu_s(http, WARM_STEPS)
            recorded = count_recorded(http, versions[0][0])
            rounds = [
                [one.cpu_s(http, ROUND_STEPS) for one in chats] for _ in range(options.rounds)
            ]
            recorded = count_recorded(http, versions[0][0]) - recorded
            assert recorded == (fronts[0] == "chat") * options.rounds * ROUND_STEPS, recorded
            ours_ms, theirs_ms = (1e3 * statistics.median(at) for at in zip(*rounds, strict=True))
            ratios = [ours / theirs for ours, theirs in rounds]
            print(
                f"| {row} | {ours_ms:.1f} ms | {theirs_ms:.1f} ms |"
                f" {statistics.median(ratios):.2f} [{min(ratios):.2f}, {max(ratios):.2f}] |",
                flush=True,
            )


def recorded_steps(data: Path, later: int) -> tuple[list[Step], int]:
    """The steps of a chat, and the position of a question that `later` steps follow. It has
    `TOKENS` after about `WARM_STEPS` of them."""
    steps, tokens, endless = list[Step](), 0, _endless(read_conversations(data))
    while tokens < TOKENS:
        steps.append(next(endless))
        tokens += count_tokens(_messages(steps[-1:]), model=MODEL)
    start = len(steps) - WARM_STEPS
    while steps[start][0][0]["role"] != "user":
        start += 1
    return steps + [next(endless) for _ in range(later)], start


def _endless(conversations: list[Json]) -> Iterator[Step]:
    """Each conversation up to its last answer in words. No two messages are equal."""
    numbers = count()
    for turn in count():
        said = [
            {name: value for name, value in each.items() if value is not None and name != "name"}
            for each in conversations[turn % len(conversations)]["messages"]
            if each["role"] != "system"
        ]
        while said[-1]["role"] != "assistant" or said[-1].get("tool_calls"):
            said.pop()
        for each in said:
            if each["role"] != "tool" and each.get("content"):
                each["content"] += f" ({next(numbers)})"
        runs = [[*run] for _, run in groupby(said, lambda each: each["role"] == "assistant")]
        yield from (
            (asked, answer[-1]) for asked, answer in zip(runs[::2], runs[1::2], strict=True)
        )


def _messages(steps: Sequence[Step]) -> list[Json]:
    return [message for asked, answer in steps for message in (*asked, answer)]


def count_recorded(http: httpx.Client, gateway: Server) -> int:
    text = http.get(f"{gateway.url}/metrics").text
    return int(float(text.partition('recordings_total{outcome="ok"} ')[2].split()[0]))


if __name__ == "__main__":
    main()
