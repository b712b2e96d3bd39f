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
from collections import Counter
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "node"))

import locomo
from context_windows.tokens import DEFAULT_TOKENIZER
from context_windows.tokens.tokenizers import token_counter
from locomo import DataSet, Question
from recall_windows import Policy, Windows, node

AUTO = {"recall": {"when": "auto"}}
POLICIES: dict[str, Policy] = {
    "`last_n`": {"strategy": "last_n"},
    "`semantic`": {"strategy": "semantic"},
    "recall `auto`": AUTO,
    "both": {"strategy": "semantic", **AUTO},
}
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
    options = parser.parse_args()
    print(
        "| data | policy | questions with their key sentences | input cost | of a perfect cache's |"
    )
    print("| --- " * 5 + "|")
    for path in options.data:
        data = preferences(path) if path.is_dir() else locomo.read(path, key_sentences=True)
        sample = random.Random(0).sample(
            data.questions, min(options.questions, len(data.questions))
        )
        asked, costs = sorted(sample, key=lambda each: each.conversation), []
        with node() as api:
            windows = Windows(api, data.conversations)
            for name, policy in POLICIES.items():
                score = windows.score(policy, options.budget, asked)
                costs.append(windows.cost(policy, options.budget, data.conversations[:REPLAYS]))
                row = (
                    path.name,
                    name,
                    f"{score:.1%} of {len(asked)}",
                    f"{costs[-1].billed / costs[0].billed:.2f} ×",
                    f"{costs[-1].billed / costs[-1].perfect:.2f} ×",
                )
                print(f"| {' | '.join(row)} |", flush=True)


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
