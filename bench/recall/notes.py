"""`make bench NAME=recall ARGS=notes DATA=PATH`: how often a window has the key sentences for a
question. That is evidence in the window, not the accuracy of answers.

PATH is locomo10.json of github.com/snap-research/locomo. A key sentence is that of an evidence
message which has most words of the question and its answer.

Or PATH is a checkout of github.com/amazon-science/PrefEval. Each chat has 100,000 tokens of its
conversations, with one stated preference of each topic at a random turn. The key sentence is the
preference.
"""

import argparse
import json
import random
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "node"))

import locomo
from context_windows.tokens import DEFAULT_TOKENIZER
from context_windows.tokens.tokenizers import token_counter
from locomo import DataSet, Question
from recall_windows import Policy, Windows, node

POLICIES: dict[str, Policy] = {
    name: {"strategy": name} for name in ("last_n", "auto", "semantic", "manual", "summarize")
}
"""`manual` gets no summaries here, and those of `summarize` have no evidence. So their scores are
lower bounds, and the bill leaves out the summarizing model's."""
SUMMARY = {"choices": [{"message": {"content": "They talked about many things. " * 80}}]}
CHATS, CHAT_TOKENS = 10, 100_000
REPLAYS = 2
"""Number of conversations whose input cost is measured."""


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--data", type=Path, nargs="+", required=True, help="make passes DATA")
    parser.add_argument("--budget", type=int, default=8_000)
    parser.add_argument("--questions", type=int, default=600, help="size of the sample")
    parser.add_argument("--policies", nargs="+", default=POLICIES, choices=POLICIES)
    options = parser.parse_args()
    costs_by = "billed tokens | of the first policy's | of a perfect cache's"
    print(f"| data | policy | questions with their key sentences | {costs_by} |")
    print("| --- " * 6 + "|")
    for path in options.data:
        data = preferences(path) if path.is_dir() else locomo.read(path, key_sentences=True)
        sample = random.Random(0).sample(
            data.questions, min(options.questions, len(data.questions))
        )
        asked, costs = sorted(sample, key=lambda each: each.conversation), []
        with node() as api, summarizer() as endpoint:
            config = {"endpoint": endpoint, "model": "scripted", "runs_per_hour": 10_000}
            api.call("PUT", "/v1/policies/short", {"strategy": "summarize", "config": config})
            windows = Windows(api, data.conversations)
            for name in options.policies:
                policy = {"ref": "short"} if name == "summarize" else POLICIES[name]
                score = windows.score(policy, options.budget, asked)
                costs.append(windows.cost(policy, options.budget, data.conversations[:REPLAYS]))
                row = (
                    path.name,
                    f"`{name}`",
                    f"{score:.1%} of {len(asked)}",
                    f"{costs[-1].billed:,.0f}",
                    f"{costs[-1].billed / costs[0].billed:.2f} ×",
                    f"{costs[-1].billed / costs[-1].perfect:.2f} ×",
                )
                print(f"| {' | '.join(row)} |", flush=True)


@contextmanager
def summarizer() -> Iterator[str]:
    """Yields the address of a model that always writes `SUMMARY`."""

    class Model(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response_only(200)
            self.end_headers()
            self.wfile.write(json.dumps(SUMMARY).encode())

    with HTTPServer(("127.0.0.1", 0), Model) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def preferences(checkout: Path) -> DataSet:
    """Raises SystemExit if the files are missing."""
    folder, rng = checkout / "benchmark_dataset", random.Random(0)
    try:
        fillers = json.loads((folder / "filtered_inter_turns.json").read_bytes())
    except OSError as error:
        raise SystemExit(f"{error}\n\n{__doc__}") from error
    files = sorted((folder / "explicit_preference").glob("*.json"))
    topics = [rng.sample(json.loads(each.read_bytes()), CHATS) for each in files]
    data, count = DataSet([], [], Counter()), token_counter(DEFAULT_TOKENIZER)
    for number in range(CHATS):
        rng.shuffle(fillers)
        texts = [message["content"] for each in fillers for message in each["conversation"]]
        turns, left = [], CHAT_TOKENS
        for turn in zip(texts[::2], texts[1::2], strict=False):
            if (left := left - sum(map(count, turn))) > 0:
                turns.append(turn)
        for stated in (topic[number] for topic in topics):
            turns.insert(
                rng.randint(0, len(turns)), (stated["preference"], "I will remember that.")
            )
            data.questions.append(Question(number, stated["question"], (stated["preference"],)))
        data.conversations.append([text for turn in turns for text in turn])
    return data


if __name__ == "__main__":
    main()
