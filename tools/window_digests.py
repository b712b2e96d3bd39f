"""Prints digests of the library's requests, to show that a refactoring changes no window.

    python tools/window_digests.py > before.txt    # then again after the change, and compare

Each line is for one format and one model. It covers three policies, two budgets, the sample
conversations, and generated ones in every format, with media, reasoning and untidy messages.
"""

import sys
import warnings
from hashlib import sha256
from itertools import product
from pathlib import Path
from typing import Any

import msgspec

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))

from context_windows import fit
from context_windows.formats import FORMATS
from formats.conversations import conversations
from support.formats.datasets import SAMPLE, read_conversations

MODELS = (
    *("gpt-5.6", "claude-opus-4-5", "gemini-3-pro-preview"),
    *("mistral-large-latest", "qwen3:8b", "llama3.1:8b"),
)
POLICIES = ("auto", "last_n", "semantic")
BUDGETS = (400, 2_000)


def digest(histories: list[list[Any]], **settings: Any) -> str:
    """A hash of the requests, sizes and omissions of these histories' windows."""
    running = sha256()
    for policy, budget, history in product(POLICIES, BUDGETS, histories):
        window = fit(history, **settings | {"policy": policy, "budget": budget})
        changes = [(each["seq"], each["part"], each["code"]) for each in window.omitted]
        running.update(msgspec.json.encode([window.request, window.used_tokens, changes]))
    return running.hexdigest()[:16]


def main() -> None:
    warnings.simplefilter("ignore")
    histories = [each["messages"] for each in read_conversations(SAMPLE)]
    histories += [each.messages for each in conversations(range(18))]
    for model, format in product(MODELS, FORMATS):
        print(digest(histories, model=model, format=format), model, format)


if __name__ == "__main__":
    main()
