"""`make bench NAME=versions REF=COMMIT`: compares the speed of this checkout with another commit.

    versions.py COMMIT [node cluster steps cold failover vocabularies memory]
                [--rounds 12] [--seconds 2] [--only WORD] [--this REF]

The other commit is cloned and set up in `build/versions/`, once. Nodes of both versions run at the
same time, and rounds alternate between them, so that a drift of the machine's speed affects both.
Each second round begins with the other version. The results are the medians of the rounds' ratios,
first of the rates (above 1, this checkout is faster), then of the servers' CPU time per operation
(below 1, it is cheaper), which swings less.
"""

import argparse
import asyncio
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from typing import NamedTuple
from urllib.request import Request, urlopen
from uuid import uuid4

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "node"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "peers"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "report"))

import loads
import scaling
import systems
from dialogue import Dialogue, Message
from peer_builds import build
from processes import Server, node_server, threads_cpu_s
from support.formats.datasets import SAMPLE, read_conversations

ROOT = Path(__file__).resolve().parents[2]
STEPS = {"one agent": (1, 1, 0), "32 agents": (32, 1, 0), "10 steps a second": (1, 32, 0.1)}
"""The number of agents, that of the chats of each, and the pause after a step."""
COLD_TOKENS, USER_CHATS = 1_000_000, 1_000
QUIET_S, ATTEMPT_S, FAILOVER_S_MAX = 3, 0.1, 30
MODELS = (
    *("gpt-5.2", "gemini-2.5-pro", "qwen3.5-27b", "deepseek-chat"),
    *("qwen3-32b", "mistral-large-latest", "gpt-4", "claude-opus-4-7"),
)
"""One for each vocabulary."""


class Round(NamedTuple):
    """Operations per second, and CPU time of the servers per operation in µs."""

    rate: float
    cpu_us: float


def set_up(commit: str) -> Path:
    """Clone and set up `commit`. Returns the path of its `contextstore` command."""
    name = git("rev-parse", "--short=12", f"{commit}^{{commit}}")
    folder = ROOT / "build" / "versions" / name
    if not (folder / ".set-up").exists():
        print(f"setting up {name} in {folder.relative_to(ROOT)} (some minutes)", file=sys.stderr)
        shutil.rmtree(folder, ignore_errors=True)
        git("clone", "--quiet", "--no-checkout", str(ROOT), str(folder))
        git("-C", str(folder), "checkout", "--quiet", name)
        # Until 0.3, every build was optimized.
        target = (
            "setup-optimized" if "setup-optimized" in (folder / "Makefile").read_text() else "setup"
        )
        subprocess.run(["make", target], cwd=folder, check=True, stdout=subprocess.DEVNULL)
        (folder / ".set-up").touch()
    return folder / ".venv" / "bin" / "contextstore"


def git(*arguments: str) -> str:
    done = subprocess.run(["git", "-C", str(ROOT), *arguments], check=True, stdout=subprocess.PIPE)
    return done.stdout.decode().strip()


def compare(name: str, this: Callable[[], Round], other: Callable[[], Round], rounds: int) -> None:
    """Alternate between the two versions, and print the ratios. The first pair is a warm-up."""
    pairs = []
    for number in range(rounds + 1):
        if number % 2:
            ours, theirs = this(), other()
        else:
            theirs, ours = other(), this()
        if number:
            pairs.append((ours, theirs))
    rates = [ours.rate / theirs.rate for ours, theirs in pairs]
    costs = [ours.cpu_us / theirs.cpu_us for ours, theirs in pairs]
    print(
        f"{name:<38} {statistics.median(ours.rate for ours, _ in pairs):>9,.1f}/s "
        f"{statistics.median(theirs.rate for _, theirs in pairs):>9,.1f}/s   "
        f"{statistics.median(rates):5.2f}  [{min(rates):.2f}, {max(rates):.2f}]   "
        f"{statistics.median(costs):5.2f}  [{min(costs):.2f}, {max(costs):.2f}]",
        flush=True,
    )


def compare_nodes(
    this: Path, other: Path, folder: Path, only: str, rounds: int, seconds: int
) -> None:
    """Compare one node of each version."""
    # All contexts fill up in the same second. Their compactions would make a node refuse requests.
    queueing = "--queue-wait-s", "60"
    with (
        node_server(folder / "this", *queueing, command=this) as ours,
        node_server(folder / "other", *queueing, command=other) as theirs,
    ):
        for server in (ours, theirs):
            path, _ = asyncio.run(loads.window_of_4000_tokens(server.url))
        makers: dict[str, Callable[[str], loads.Load]] = {
            "appends, 32 connections": lambda url: loads.appends(url, 32),
            "appends to one busy context": lambda url: loads.appends(url, 32, contexts=1),
            "messages in batches of 10": lambda url: loads.appends(url, 32, batch=10),
            "windows of 4,000 tokens": lambda url: loads.reads(url, path, 32),
            "an append and its window in turn": lambda url: loads.window_after_append(
                url, "bench-window"
            ),
            "an agent's steps, with windows": loads.agent_steps,
        }
        for name, make in makers.items():
            if only not in name:
                continue
            first, second = (
                partial(load_node, server, make(server.url), seconds) for server in (ours, theirs)
            )
            compare(name, first, second, rounds)


def load_node(server: Server, load: loads.Load, seconds: int) -> Round:
    before = server.cpu_s()
    rate = load.run(seconds)
    return Round(rate, 1e6 * (server.cpu_s() - before) / (rate * seconds))


def compare_clusters(
    this: Path, other: Path, folder: Path, only: str, rounds: int, seconds: int
) -> None:
    """Compare three nodes of each version."""
    build("load")
    (folder / "three").mkdir()
    (folder / "other-three").mkdir()
    with (
        systems.ours(folder / "three", command=this) as ours,
        systems.ours(folder / "other-three", command=other) as theirs,
    ):
        for where, to_leader in (("to the leaders", True), ("to any node", False)):
            name = f"appends to three nodes, {where}"
            if only not in name:
                continue
            first, second = (
                partial(load_cluster, system, to_leader, seconds) for system in (ours, theirs)
            )
            compare(name, first, second, rounds)


def load_cluster(system: systems.System, to_leader: bool, seconds: int) -> Round:
    before = system.cpu_s()
    done = system.load(to_leader, 32, seconds)
    return Round(
        done["writes"] / done["seconds"], 1e6 * (system.cpu_s() - before) / done["all_writes"]
    )


def compare_steps(
    this: Path, other: Path, folder: Path, only: str, rounds: int, seconds: int
) -> None:
    """Compare the steps of agents with windows of 7k tokens, on one node and on three."""
    conversations = read_conversations(SAMPLE)
    for nodes, where in ((1, "one node"), (3, "three nodes")):
        rows = {f"{where}, {name}": load for name, load in STEPS.items()}
        if not (wanted := {name: load for name, load in rows.items() if only in name}):
            continue
        with (
            scaling.started(folder / "steps", nodes, [], conversations, this) as ours,
            scaling.started(folder / "other-steps", nodes, [], conversations, other) as theirs,
            asyncio.Runner() as runner,
        ):
            http, sides = runner.run(scaling.open_session()), []
            for cluster in (ours, theirs):
                runner.run(scaling.fill(http, cluster))
                step = runner.run(scaling.to_leaders(http, cluster))
                sides.append(partial(take_steps, runner, cluster, step, seconds))
            for name, load in wanted.items():
                compare(name, partial(sides[0], *load), partial(sides[1], *load), rounds)
            runner.run(http.close())


def take_steps(
    runner: asyncio.Runner,
    cluster: scaling.Cluster,
    step: scaling.Step,
    seconds: int,
    agents: int,
    chats: int,
    pause_s: float,
) -> Round:
    ids = list(cluster.chats)
    own = [ids[first : first + chats] for first in range(0, agents * chats, chats)]
    rate, cores = runner.run(scaling.turn(cluster, step, own, seconds, pause_s))
    return Round(rate, 1e6 * sum(cores) / rate)


def compare_cold_steps(
    this: Path, other: Path, folder: Path, only: str, rounds: int, _seconds: int
) -> None:
    """Compare the first step in a window of a million tokens after a restart of its node."""
    conversations = read_conversations(SAMPLE)
    for format in ("openai", "anthropic"):
        if only in (name := f"a cold step, {format}"):
            ours = ColdChat(folder / f"cold-{format}", this, Dialogue(conversations, format))
            theirs = ColdChat(folder / f"other-{format}", other, Dialogue(conversations, format))
            compare(name, ours.first_step, theirs.first_step, rounds)


class ColdChat:
    """A long chat on a node that runs only for one step. Its client has the window."""

    def __init__(self, folder: Path, command: Path, dialogue: Dialogue) -> None:
        self._start = partial(node_server, folder, "--log-level", "error", command=command)
        self._format, self._said = dialogue.format, dialogue.begin(0)
        self._base = "none"
        with self._start() as server:
            body = b'{"token_budget":2000000}'
            url, headers = f"{server.url}/v1/contexts/long", {"Content-Type": "application/json"}
            urlopen(Request(url, body, headers, method="PUT")).close()
            for _ in range(round(COLD_TOKENS / dialogue.message_tokens / 100)):
                self._step(server, [said.message for said in islice(self._said, 100)])

    def first_step(self) -> Round:
        with self._start() as server:
            # A node loads its vocabulary and its table of models once, for all its chats.
            hello = {"message": {"role": "user", "content": "Hi"}, "window": {"format": "openai"}}
            systems.ask(f"{server.url}/v1/contexts/short/messages?create=true", hello)
            time.sleep(1)
            before_s, begun = threads_cpu_s(server.process.pid), time.monotonic()
            self._step(server, [next(self._said).message])
            took_s = time.monotonic() - begun
            return Round(1 / took_s, 1e6 * (threads_cpu_s(server.process.pid) - before_s))

    def _step(self, server: Server, messages: list[Message]) -> None:
        body = {"messages": messages, "window": {"format": self._format, "base": self._base}}
        response, _ = systems.ask(f"{server.url}/v1/contexts/long/messages", body)
        self._base = response["window"]["base"]


def compare_failovers(
    this: Path, other: Path, folder: Path, only: str, rounds: int, _seconds: int
) -> None:
    """Compare how soon an idle shard takes an append after its leader has fallen silent."""
    if only not in (name := "an append after a leader hangs"):
        return
    conversations = read_conversations(SAMPLE)
    with (
        scaling.started(folder / "failover", 3, [], conversations, this) as ours,
        scaling.started(folder / "other-failover", 3, [], conversations, other) as theirs,
    ):
        compare(name, partial(fail_over, ours), partial(fail_over, theirs), rounds)


def fail_over(cluster: scaling.Cluster) -> Round:
    def append(node: int, timeout_s: float) -> int:
        """Returns the leader."""
        url = f"{cluster.urls[node]}/v1/contexts/chat/messages?create=true"
        body = b'{"message": {"role": "user", "content": "Hi"}}'
        request = Request(url, body, {"Content-Type": "application/json"})
        with urlopen(request, timeout=timeout_s) as response:
            return int(response.headers["X-Context-Leader"].removeprefix("n"))

    time.sleep(QUIET_S)  # The last leader may get its shards back.
    leader = append(0, FAILOVER_S_MAX)
    time.sleep(1)
    before_s, begun = sum(cluster.cpu_s()), time.monotonic()
    os.kill(cluster.pids[leader], signal.SIGSTOP)
    try:
        while time.monotonic() < begun + FAILOVER_S_MAX:
            with suppress(OSError):
                append((leader + 1) % len(cluster.urls), ATTEMPT_S)
                took_s = time.monotonic() - begun
                return Round(1 / took_s, 1e6 * (sum(cluster.cpu_s()) - before_s))
        raise SystemExit(f"No other node has taken over within {FAILOVER_S_MAX} s.")
    finally:
        os.kill(cluster.pids[leader], signal.SIGCONT)


def compare_vocabularies(
    this: Path, other: Path, folder: Path, only: str, rounds: int, seconds: int
) -> None:
    """Compare appends among four model families with appends of one, in each version, and then the
    memory of nodes that have loaded all vocabularies."""

    def start(data: Path, limit: str, command: Path) -> AbstractContextManager[Server]:
        return node_server(data, "--memory-limit", limit, "--log-level", "error", command=command)

    said = Dialogue(read_conversations(SAMPLE), "openai").begin(0)
    messages = [each.message for each in islice(said, 1000)]
    texts = cycle([text for each in messages if isinstance(text := each.get("content"), str)])
    versions = {"this": this, "other": other}
    for label, command in versions.items():
        if only in (name := f"four families / one, in {label}"):
            data = folder / f"families-{label}"
            with start(data, "512MiB", command) as server:
                four, one = (
                    partial(append_in_turn, server, create_chats(server, models), texts, seconds)
                    for models in (MODELS[:4], MODELS[:1] * 4)
                )
                compare(name, four, one, rounds)
    if only in (name := "memory with eight vocabularies"):
        sizes = []
        for label, command in versions.items():
            # A version that drops vocabularies keeps all of them under this limit.
            with start(folder / f"all-{label}", "2GiB", command) as server:
                append_in_turn(server, create_chats(server, MODELS), texts, 0)
                sizes.append(server.rss_bytes() / 2**20)
        print(f"{name:<38} {sizes[0]:>7.0f} MiB {sizes[1]:>7.0f} MiB   {sizes[0] / sizes[1]:5.2f}")


def create_chats(server: Server, models: Sequence[str]) -> list[str]:
    """Create a context for each model. Returns their URLs."""
    urls = [f"{server.url}/v1/contexts/{uuid4()}" for _ in models]
    for url, model in zip(urls, models, strict=True):
        body = json.dumps({"model": model, "token_budget": 8000}).encode()
        urlopen(Request(url, body, {"Content-Type": "application/json"}, method="PUT")).close()
    return urls


def append_in_turn(server: Server, urls: list[str], texts: Iterator[str], seconds: int) -> Round:
    """Append to each chat in turn, at least once."""
    before_s, begun, appends = threads_cpu_s(server.process.pid), time.monotonic(), 0
    while not appends or time.monotonic() < begun + seconds:
        for url in urls:
            systems.ask(f"{url}/messages", {"message": {"role": "user", "content": next(texts)}})
        appends += len(urls)
    cpu_s = threads_cpu_s(server.process.pid) - before_s
    return Round(appends / (time.monotonic() - begun), 1e6 * cpu_s / appends)


def compare_first_questions(
    this: Path, other: Path, folder: Path, only: str, rounds: int, _seconds: int
) -> None:
    """Compare the first question in a new chat of a user with many chats of 20 messages."""
    if only not in (name := f"a first question, {USER_CHATS:,} chats"):
        return
    conversations = read_conversations(Path(os.environ.get("DATA") or SAMPLE))  # make passes it.
    texts = [
        text
        for each in islice(Dialogue(conversations, "openai").begin(0), 10_000)
        if each.message["role"] != "tool" and isinstance(text := each.message.get("content"), str)
    ]
    options = "--log-level", "error", "--recall-timeout-ms", "10000"
    with (
        node_server(folder / "memory", *options, command=this) as ours,
        node_server(folder / "other-memory", *options, command=other) as theirs,
    ):
        sides = [UserWithChats(server, texts).first_questions for server in (ours, theirs)]
        compare(name, sides[0], sides[1], rounds)


class UserWithChats:
    """Each new chat opens with a profile of 20 entries, or in an old version with its notes."""

    def __init__(self, server: Server, texts: Sequence[str]) -> None:
        self._server, self._texts = server, cycle(texts)
        for _ in range(USER_CHATS):
            said = zip(cycle(("user", "assistant")), islice(self._texts, 20))
            messages = [{"role": role, "content": text} for role, text in said]
            systems.ask(f"{self._new_chat({})}/messages", {"messages": messages})
        self._recall: dict[str, object] = {"scope": "user"}
        try:
            for number in range(20):
                fact = {"text": f"Has flown to city number {number} with two bags."}
                systems.ask(f"{server.url}/v1/profile?metadata.user=ana", fact)
        except OSError:
            self._recall["notes_tokens"] = 500
        time.sleep(10)  # The node stores and indexes them.

    def first_questions(self) -> Round:
        before_s, begun = threads_cpu_s(self._server.process.pid), time.monotonic()
        for text in islice(self._texts, 5):
            url = self._new_chat({"policy": {"recall": self._recall}})
            body = {"message": {"role": "user", "content": text}, "window": {"format": "openai"}}
            systems.ask(f"{url}/messages", body)
        cpu_s = threads_cpu_s(self._server.process.pid) - before_s
        return Round(5 / (time.monotonic() - begun), 1e6 * cpu_s / 5)

    def _new_chat(self, settings: dict[str, object]) -> str:
        url = f"{self._server.url}/v1/contexts/{uuid4()}"
        body = json.dumps({**settings, "metadata": {"user": "ana"}}).encode()
        urlopen(Request(url, body, {"Content-Type": "application/json"}, method="PUT")).close()
        return url


def main() -> int:
    kinds = {
        "node": compare_nodes,
        "cluster": compare_clusters,
        "steps": compare_steps,
        "cold": compare_cold_steps,
        "failover": compare_failovers,
        "vocabularies": compare_vocabularies,
        "memory": compare_first_questions,
    }
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("commit", help="the version to compare with")
    parser.add_argument("kinds", nargs="*", choices=[*kinds, []], help="default: all")
    parser.add_argument("--this", help="a commit to compare instead of this checkout")
    parser.add_argument("--only", default="", help="only rows whose name contains this")
    parser.add_argument("--seconds", type=int, default=2, help="length of a round (2)")
    parser.add_argument("--rounds", type=int, default=12, help="rounds of each version (12)")
    options = parser.parse_intermixed_args()
    if "node" in (options.kinds or kinds) and shutil.which("wrk") is None:
        print("this benchmark needs wrk: apt-get install wrk", file=sys.stderr)
        return 2
    other = set_up(options.commit)
    this = set_up(options.this) if options.this else systems.OUR_COMMAND
    print(f"{'':<38} {'this':>11} {'other':>11}   rates  [min, max]     CPU  [min, max]")
    with tempfile.TemporaryDirectory(prefix="contextstore-bench-") as name:
        for kind in options.kinds or kinds:
            kinds[kind](this, other, Path(name), options.only, options.rounds, options.seconds)
    return 0


if __name__ == "__main__":
    sys.exit(main())
