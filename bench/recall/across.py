"""`make bench NAME=recall ARGS=across DATA=FILE`: recall from a user's other chats.

FILE is locomo10.json of github.com/snap-research/locomo. Each session is a chat, and each question
opens a new one. The score is the share of questions with all their evidence in the window, not the
accuracy of answers. mem0, LangGraph and LlamaIndex fill as many tokens as our largest block has,
and pay nothing for the names of chats or for dates.
"""

import argparse
import random
import sys
from collections.abc import Sequence
from itertools import islice
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "node"))

import locomo
from locomo import DataSet, Question
from recall import peer_scores, peers_server, rank
from recall_windows import Api, as_messages, node

RECALL = {"when": "always", "scope": "user"}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--data", type=Path, required=True, help="make passes DATA")
    parser.add_argument("--budget", type=int, default=4_000)
    parser.add_argument("--questions", type=int, default=600, help="size of the sample")
    parser.add_argument("--alone", action="store_true", help="without the other libraries")
    options = parser.parse_args()
    data = locomo.read(options.data)
    asked = random.Random(0).sample(data.questions, min(options.questions, len(data.questions)))
    score, recalled = our_score(data, asked, options.budget)
    print(f"Context Store: {score:.1%} of {len(asked)}, in {recalled} tokens", flush=True)
    if not options.alone:
        with peers_server() as peers:
            rankings = rank(peers, data, asked)
        found = peer_scores(data, asked, rankings, [(recalled, recalled)])
        print(*[f"{name}: {scores[0]:.1%}" for name, scores in found.items()], sep="\n")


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


if __name__ == "__main__":
    main()
