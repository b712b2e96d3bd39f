"""`make bench NAME=across DATA=FILE REF=COMMIT`: recall from a user's other chats.

With FILE, locomo10.json of github.com/snap-research/locomo, each session is a chat, and each
question opens a new one. The score is the share of questions with all their evidence in the window,
not the accuracy of answers. mem0, LangGraph and LlamaIndex fill as many tokens as our largest block
has, and pay nothing for the names of chats or for dates.

With COMMIT, a user has 1,000 small chats on a node of each version. The figures are the medians of
the node's CPU time, in rounds that alternate between the two. A second user has only as many chats
as there are shards, which shows the fixed cost.
"""

import argparse
import random
import statistics
import sys
import tempfile
from collections.abc import Callable, Sequence
from itertools import cycle, islice
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "node"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "cluster"))

import locomo
from locomo import DataSet, Question
from processes import Server, node_server, threads_cpu_s
from recall import peer_scores, peers_server, rank
from recall_windows import NODE_OPTIONS, Api, as_messages, node
from support.formats.datasets import SAMPLE, read_conversations
from versions import set_up

RECALL = {"when": "always", "scope": "user"}
CHATS, FEW_CHATS, CHAT_MESSAGES, ROUNDS = 1_000, 32, 20, 9
WORDS = "you", "the", "to"


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--data", type=Path, help="make passes DATA")
    parser.add_argument("--ref", help="make passes REF")
    parser.add_argument("--budget", type=int, default=4_000)
    parser.add_argument("--questions", type=int, default=600, help="size of the sample")
    parser.add_argument("--alone", action="store_true", help="without the other libraries")
    options = parser.parse_args()
    if not (options.data or options.ref):
        parser.error("give DATA, REF or both")
    if options.data:
        data = locomo.read(options.data)
        asked = random.Random(0).sample(data.questions, min(options.questions, len(data.questions)))
        score, recalled = our_score(data, asked, options.budget)
        print(f"Context Store: {score:.1%} of {len(asked)}, in {recalled} tokens", flush=True)
        if not options.alone:
            with peers_server() as peers:
                rankings = rank(peers, data, asked)
            found = peer_scores(data, asked, rankings, [(recalled, recalled)])
            print(*[f"{name}: {scores[0]:.1%}" for name, scores in found.items()], sep="\n")
    if options.ref:
        compare_cpu(options.ref)


def our_score(data: DataSet, asked: Sequence[Question], budget: int) -> tuple[float, int]:
    """The score, and the tokens of the largest window."""
    answered = most = 0
    with node() as api:
        for user, (texts, lengths) in enumerate(
            zip(data.conversations, data.sessions, strict=True)
        ):
            rest = iter(texts)
            for number, length in enumerate(lengths):
                add_chat(api, f"chat-{user}-{number}", {"user": user}, [*islice(rest, length)])
        for question in asked:
            settings = {"token_budget": budget, "metadata": {"user": question.conversation}}
            api.call("PUT", "/v1/contexts/new", {**settings, "policy": {"recall": RECALL}})
            body = {"messages": as_messages([question.text]), "window": {"format": "parts"}}
            window = api.call("POST", "/v1/contexts/new/messages", body)["window"]
            texts = [each["parts"][0]["text"] for each in window["messages"][:-1]]
            answered += question.is_answered_by("\n".join(texts))
            most = max(most, window["used_tokens"])
            api.call("DELETE", "/v1/contexts/new?purge=true")
    return answered / len(asked), most


def add_chat(api: Api, name: str, metadata: object, texts: Sequence[str]) -> None:
    api.call("PUT", f"/v1/contexts/{name}", {"metadata": metadata})
    api.call("POST", f"/v1/contexts/{name}/messages", {"messages": as_messages(texts)})


def compare_cpu(ref: str) -> None:
    said = [
        message["content"]
        for conversation in read_conversations(SAMPLE)
        for message in conversation["messages"]
        if message["role"] in ("user", "assistant") and message.get("content")
    ]
    with (
        tempfile.TemporaryDirectory(prefix="contextstore-across-") as folder,
        node_server(Path(folder, "this"), *NODE_OPTIONS) as this,
        node_server(Path(folder, "other"), *NODE_OPTIONS, command=set_up(ref)) as other,
    ):
        ours, theirs = Api(this.url), Api(other.url)
        for api in (ours, theirs):
            texts = cycle(said)
            for number in range(CHATS + FEW_CHATS):
                user = "ana" if number < CHATS else "bob"
                metadata = {"user": user, "title": f"Flight {number} to Boston"}
                add_chat(api, f"chat-{number}", metadata, [*islice(texts, CHAT_MESSAGES)])
        search = f"/v1/search?q={'+'.join(WORDS)}&metadata.user="

        def find(server: Server, api: Api, user: str = "ana") -> float:
            return cpu_s(server, lambda: api.call("GET", search + user))

        def ask(number: int, recall: object, user: str = "ana") -> float:
            path = f"/v1/contexts/new-{number}"
            ours.call("PUT", path, {"metadata": {"user": user}, "policy": {"recall": recall}})
            body = {"messages": as_messages([f"What did {' '.join(WORDS)} say?"])}
            used_s = cpu_s(this, lambda: ours.call("POST", f"{path}/messages", body))
            assert ours.call("GET", f"{path}/context")["messages"][1:], "nothing was recalled"
            ours.call("DELETE", f"{path}?purge=true")
            return used_s

        notes = {"when": "asked", "scope": "user", "notes_tokens": 500}
        works: dict[str, Callable[[int], float]] = {
            f"search in {ref}": lambda _: find(other, theirs),
            "search": lambda _: find(this, ours),
            "append with recall": lambda number: ask(number, RECALL),
            "first append with notes": lambda number: ask(number, notes),
            f"search in {FEW_CHATS} chats": lambda _: find(this, ours, "bob"),
            f"append with recall from {FEW_CHATS}": lambda number: ask(number, RECALL, "bob"),
        }
        rounds = [[work(number) for work in works.values()] for number in range(ROUNDS)]
    medians = [statistics.median(each) for each in zip(*rounds, strict=True)]
    for name, used_s in zip(works, medians, strict=True):
        print(f"{name}: {1e3 * used_s:.0f} ms, {used_s / medians[0]:.3f} ×")


def cpu_s(server: Server, work: Callable[[], object]) -> float:
    before_s = threads_cpu_s(server.process.pid)
    work()
    return threads_cpu_s(server.process.pid) - before_s


if __name__ == "__main__":
    main()
