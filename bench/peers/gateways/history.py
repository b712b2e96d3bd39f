"""`make bench NAME=gateway ARGS="history --ref COMMIT"`: the CPU time of the gateway and of the
library with many long chats, beside another commit.

The chats are real conversations, joined to 100,000 tokens: about 1,000 messages of tau-bench, or
with `--coding` about 200 from the logs of coding agents. No two chats share a message. They take
turns, and each turn adds one answer with the messages that follow it. The two versions get each
request one after the other. The figures are means, so that compactions count too.
"""

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import cycle, product
from pathlib import Path
from statistics import mean
from typing import Any

import httpx

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "cluster"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "windows"))

from versions import set_up  # isort: split

from context_windows import convert, count
from context_windows.readers.files import open_conversations
from demo import real_logs
from processes import OUR_COMMAND, Server, server, threads_cpu_s
from support.formats.datasets import read_conversations, tau_bench

Json = dict[str, Any]
Log = list[tuple[Json, int]]
"""The messages of a conversation in OpenAI's format, each with its tokens."""
Side = Callable[[int, list[Json]], float]
"""Adds messages to the chat with this number in one version, and returns the CPU time."""

MODEL, CHAT_TOKENS, LIMIT_TOKENS = "gpt-5.2", 100_000, 32_768
SAMPLED_TURNS = 20
"""The other commit's library gets only the first turns of a round, because they may be slow."""
TOOLS = [{"type": "function", "function": {"name": "run", "parameters": {"type": "object"}}}]
"""Without a tool, older gateways would use the strategy `last_n`."""


class Chat:
    """An endless chat. `history` has the messages so far, and ends before an answer."""

    def __init__(self, logs: Sequence[Log], number: int, tokens: int = CHAT_TOKENS) -> None:
        self.number, self.history = number, list[Json]()
        self._rest = _endless(logs, number)
        self._next, self._tokens = next(self._rest), 0
        while self._tokens < tokens:
            self.extend()

    def extend(self) -> list[Json]:
        """Add the next answer and the messages that follow it. Returns the new messages."""
        new: list[Json] = []
        while not new or not (self._next[0]["role"] == "assistant" != new[-1]["role"]):
            (message, tokens), self._next = self._next, next(self._rest)
            new.append(message)
            self._tokens += tokens
        self.history += new
        return new


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ref", default="HEAD", help="the commit to compare with")
    parser.add_argument("--data", type=Path, help="make passes DATA; by default tau-bench")
    parser.add_argument("--coding", action="store_true", help="use the logs of `make demo`")
    parser.add_argument("--only", choices=("gateway", "library"))
    parser.add_argument("--chats", type=int, default=10, help="the gateway's number of chats")
    options = parser.parse_args()
    if options.coding:
        logs = [*map(_counted, _coding_logs())]
    else:
        logs = [_counted(at["messages"]) for at in read_conversations(options.data or tau_bench())]
    commands = OUR_COMMAND, set_up(options.ref)
    print(f"| CPU time | this | {options.ref} | ratio |\n" + "| --- " * 4 + "|")
    if options.only != "library":
        with ExitStack() as stack:
            compare_gateways(stack, commands, logs, options.chats)
    if options.only != "gateway":
        with ExitStack() as stack:
            compare_libraries(stack, commands, logs)


def compare_gateways(
    stack: ExitStack, commands: Sequence[Path], logs: Sequence[Log], chat_count: int
) -> None:
    words = [sys.executable, str(Path(__file__).with_name("instant_model.py"))]
    model = stack.enter_context(server(words, "/health"))
    words = ["gateway", "--upstream", model.url, "--memory-mib", "256"]
    words += ["--context-tokens", str(LIMIT_TOKENS)]
    gateways = [stack.enter_context(server([str(at), *words], "/health/live")) for at in commands]
    http = stack.enter_context(httpx.Client(timeout=120, trust_env=False))
    background = stack.enter_context(ThreadPoolExecutor(1))

    def ask(gateway: Server, chat: Chat) -> float:
        body = {"model": MODEL, "stream": True, "tools": TOOLS, "messages": chat.history}
        request = http.build_request("POST", f"{gateway.url}/v1/chat/completions", json=body)
        before_s = threads_cpu_s(gateway.process.pid)
        response = http.send(request).raise_for_status()
        assert "Contextstore-Window-Tokens" in response.headers, "The request was not fitted."
        return threads_cpu_s(gateway.process.pid) - before_s

    def turn(chat: Chat) -> list[float]:
        chat.extend()
        return [ask(gateway, chat) for gateway in gateways]

    def wait(gateway: Server, warm: Chat, new: Chat) -> float:
        """The CPU time that the gateway spends on `new` while it serves `warm`."""
        ask(gateway, warm)
        alone_s, before_s = ask(gateway, warm), threads_cpu_s(gateway.process.pid)
        first = background.submit(ask, gateway, new)
        while threads_cpu_s(gateway.process.pid) < before_s + 0.05 and not first.done():
            time.sleep(0.002)
        beside_s = ask(gateway, warm)
        first.result()
        return beside_s - alone_s

    chats = [Chat(logs, number) for number in range(chat_count)]
    turns = [turn(chat) for chat in 3 * chats][chat_count:]
    report(f"gateway: a turn among {chat_count} chats, with 256 MiB", *zip(*turns, strict=True))
    pairs = [(chat, Chat(logs, chat.number + chat_count, 2 * CHAT_TOKENS)) for chat in chats[:4]]
    waits = [[wait(gateway, *pair) for gateway in gateways] for pair in pairs]
    row = "gateway: a warm request's wait behind a first one of 200,000 tokens"
    report(row, *zip(*waits, strict=True))


def compare_libraries(stack: ExitStack, commands: Sequence[Path], logs: Sequence[Log]) -> None:
    ours, theirs = (_library(stack, command) for command in commands)
    chats = [Chat(logs, number) for number in range(200)]
    for call in ours, theirs:
        call(-1, chats[0].history[:1])  # This loads the vocabulary.
    firsts = [[call(at.number, at.history) for call in (ours, theirs)] for at in chats[:80]]
    report("library: a first call", *zip(*firsts, strict=True))
    ours_s, theirs_s = _turns(chats[:80], ours, theirs)
    report("library: a turn among 80 chats", ours_s, theirs_s)
    # If the other commit already misses its cache, more chats would take minutes to show the same.
    others = [] if mean(theirs_s) > mean(first for _, first in firsts) / 2 else [theirs]
    for chat, call in product(chats[80:], [ours, *others]):
        call(chat.number, chat.history)
    ours_s, later_s = _turns(chats, ours, *others)
    report("library: a turn among 200 chats", ours_s, later_s or theirs_s)


def report(row: str, ours_s: Sequence[float], theirs_s: Sequence[float]) -> None:
    ours, theirs = 1e3 * mean(ours_s), 1e3 * mean(theirs_s)
    print(f"| {row} | {ours:.1f} ms | {theirs:.1f} ms | {ours / theirs:.3f} |", flush=True)


def _coding_logs() -> Iterator[list[Json]]:
    for file in real_logs(None):
        with open_conversations(str(file)) as entries:
            if (entry := entries.next()) and entry.conversation:
                yield convert(entry.conversation.messages, format="openai").messages


def _counted(messages: Sequence[Json]) -> Log:
    """Return the messages without system messages, each with its tokens."""
    said = [each for each in messages if each["role"] not in ("system", "developer")]
    opening = count([], model=MODEL)
    return [(each, count([each], model=MODEL) - opening) for each in said]


def _endless(logs: Sequence[Log], number: int) -> Iterator[tuple[Json, int]]:
    """Yield the logs' messages in a cycle, with texts and call ids that only this chat has."""
    start = number % len(logs)
    for round, log in enumerate(cycle([*logs[start:], *logs[:start]])):
        tag = f"{number}_{round}"
        for message, tokens in log:
            own = dict(message)
            if "tool_call_id" in own:
                own["tool_call_id"] += tag
            elif isinstance(own.get("content"), str):
                own["content"] += f" ({tag})"
            if calls := own.get("tool_calls"):
                own["tool_calls"] = [call | {"id": call["id"] + tag} for call in calls]
            yield own, tokens


def _turns(
    chats: Sequence[Chat], ours: Side, theirs: Side | None = None
) -> tuple[list[float], list[float]]:
    ours_s, theirs_s = [], []
    for chat in chats:
        ours_s.append(ours(chat.number, new := chat.extend()))
        if theirs and chat.number < SAMPLED_TURNS:
            theirs_s.append(theirs(chat.number, new))
    return ours_s, theirs_s


def _library(stack: ExitStack, command: Path) -> Side:
    """Start the library of the version that has this `contextstore` command."""
    words = [command.with_name("python"), Path(__file__).with_name("timed_fit.py")]
    pipe = subprocess.PIPE
    process = stack.enter_context(subprocess.Popen(words, stdin=pipe, stdout=pipe, text=True))
    arguments = {"model": MODEL, "budget": LIMIT_TOKENS, "format": "openai", "policy": "auto"}

    def call(number: int, messages: list[Json]) -> float:
        assert process.stdin and process.stdout
        print(json.dumps([number, messages, arguments]), file=process.stdin, flush=True)
        return float(process.stdout.readline())

    return call


if __name__ == "__main__":
    main()
