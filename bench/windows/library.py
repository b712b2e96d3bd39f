"""`make bench NAME=library`: the CPU time of `fit`, and of LangChain's `trim_messages`.

The history is made of real conversations, one after the other, and grows by one step before each
call. The trimmer gets the same dictionaries as `fit`, and counts with `ChatOpenAI`, as LangChain's
manual has it. The tuned one gets LangChain's own objects, and a counter that does nothing but call
tiktoken. The vocabulary is loaded before the first call. Exits with 1 if a goal is missed.
"""

import argparse
import json
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from importlib.metadata import version
from itertools import count as numbers
from pathlib import Path
from typing import Any

from tiktoken import registry

from context_windows import Cache, count, fit
from context_windows.tokens.tokenizers import encoding
from peer_builds import install
from support.formats.datasets import read_conversations, tau_bench

Json = dict[str, Any]

MODEL = "gpt-5.2"
TRIMMER = "trim_messages with tiktoken"
GOALS = {
    "fit with last_n, first call": 1.0,
    "fit, next call": 0.1,
    "fit with last_n, next call": 0.1,
}
"""The largest share of the trimmer's time, by the name of a row."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, help="make passes DATA; by default tau-bench")
    parser.add_argument("--tokens", type=int, default=100_000, help="the size of the history")
    parser.add_argument("--budget", type=int, default=32_000)
    parser.add_argument("--calls", type=int, default=40)
    options = parser.parse_args()
    messages = one_history(read_conversations(options.data or tau_bench()), 3 * options.tokens)
    first = next(
        end for end in numbers(0, 10) if count(messages[:end], model=MODEL) > options.tokens
    )
    ends = [at for at in range(first, len(messages)) if messages[at]["role"] == "assistant"]
    ways, times_s = all_ways(messages, options.budget), defaultdict(list)
    for end in ends[: options.calls + 1]:
        for name, way in ways.items():
            started_s = time.process_time()
            way(end)
            times_s[name].append(time.process_time() - started_s)
    # The mean, so that the calls with a compaction count too.
    means_s = {name: statistics.mean(each[1:]) for name, each in times_s.items()}
    print(
        f"{ends[0]:,} messages of {options.tokens:,} tokens, a budget of {options.budget:,},"
        f" {options.calls} calls; langchain-core {version('langchain-core')}\n"
    )
    missed = []
    for name, mean_s in means_s.items():
        share, goal = mean_s / means_s[TRIMMER], GOALS.get(name)
        print(f"{name:52}{1000 * mean_s:8.1f} ms{share:7.3f}", f" (goal {goal})" if goal else "")
        missed += [name] if goal and share > goal else []
    if missed:
        sys.exit(f"FAILED: {'; '.join(missed)}")


def one_history(conversations: list[Json], tokens: int) -> list[Json]:
    """The conversations as one of at least so many tokens, with the first system prompt."""
    messages: list[Json] = []
    for number in numbers():
        for message in conversations[number % len(conversations)]["messages"]:
            if message["role"] != "system" or not messages:
                # Different ids, so that each result has its own call.
                messages.append(
                    json.loads(json.dumps(message).replace('"call_', f'"call_{number}'))
                )
        if count(messages, model=MODEL) >= tokens:
            break
    return messages


def all_ways(messages: list[Json], budget: int) -> dict[str, Callable[[int], object]]:
    """By name, functions that make the window of the first messages."""
    sys.path.append(str(install("windows")))
    from langchain_core.messages import convert_to_messages, trim_messages
    from langchain_openai import ChatOpenAI  # type: ignore[import-not-found]

    registry.ENCODINGS["o200k_base"] = encoding("o200k_base")  # tiktoken would download it.
    rows = [{"content": "", **each} for each in messages]  # LangChain needs the member.
    objects = convert_to_messages(rows)
    encode = encoding("o200k_base").encode_ordinary

    def exact(some: list[Any]) -> int:
        calls = [call for each in some for call in getattr(each, "tool_calls", ())]
        texts = [*(each.content for each in some), *(json.dumps(call["args"]) for call in calls)]
        return 4 * len(some) + sum(len(encode(text)) for text in texts)

    def trim(given: list[Any], counter: Any, end: int) -> object:
        options = {"strategy": "last", "start_on": "human", "include_system": True}
        return trim_messages(given[:end], max_tokens=budget, token_counter=counter, **options)

    def fitted(given: list[Any], cache: Cache | None, end: int, **settings: Any) -> object:
        return fit(given[:end], model=MODEL, budget=budget, cache=cache or Cache(), **settings)

    def dated(cache: Cache, end: int) -> object:
        return fitted(messages, cache, end, instructions="Remember this. " * (end % 50))

    return {
        TRIMMER: partial(trim, rows, ChatOpenAI(model=MODEL, api_key="none")),
        "trim_messages with tiktoken, tuned": partial(trim, objects, exact),
        "trim_messages with its rough count": partial(trim, rows, "approximate"),
        "fit, first call": partial(fitted, messages, None),
        "fit, next call": partial(fitted, messages, Cache()),
        "fit with last_n, first call": partial(fitted, messages, None, policy="last_n"),
        "fit with last_n, next call": partial(fitted, messages, Cache(), policy="last_n"),
        "fit, next call with LangChain's objects": partial(fitted, objects, Cache()),
        "fit, next call with instructions of another length": partial(dated, Cache()),
    }


if __name__ == "__main__":
    main()
