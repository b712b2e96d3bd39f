"""`make bench NAME=library ARGS=equality`: compares the windows of `fit` with those of a node.

Each conversation is appended to a node over HTTP, message by message. Before each call of the model
the node's window must equal that of `fit`, for each strategy that needs no model, in each format.
Some of the calls are also made without a cache, and with an earlier message edited.
"""

import argparse
import asyncio
import tempfile
import warnings
from collections import Counter
from itertools import product
from pathlib import Path
from typing import Any

from tqdm import tqdm  # type: ignore[import-untyped]

from context_windows import Cache, FitWarning, fit
from context_windows.formats import FORMATS
from context_windows.readers.files import open_conversations
from support.api.compared_windows import MODELS, POLICIES, compared_windows
from support.formats.datasets import pi_sessions, read_conversations, tau_bench
from support.nodes.in_process import node_api

Json = dict[str, Any]

BUDGET, SESSION_BUDGET = 4_000, 32_000
EDITED = {"role": "user", "content": "Let me put that differently."}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--data",
        type=Path,
        help="make passes DATA: conversations (by default tau-bench), or a checkout of"
        " https://github.com/badlogic/pi-mono for its two coding sessions",
    )
    parser.add_argument("--every", type=int, default=1, help="take only each n-th combination")
    options = parser.parse_args()
    data, budget = (options.data or tau_bench()).expanduser(), BUDGET
    if data.is_dir():
        histories, budget = [*map(read_session, pi_sessions(data))], SESSION_BUDGET
    else:
        histories = [each["messages"] for each in read_conversations(data)]
    runs = [*product(histories, POLICIES, FORMATS)][:: options.every]
    warnings.simplefilter("ignore", FitWarning)
    tally = asyncio.run(compare(runs, budget))
    print(
        f"{tally['calls']:,} windows equal the node's, {tally['compacted']:,} of them compacted."
        f" {tally['cold']:,} are the same with a warm cache and without one."
    )


def read_session(path: Path) -> list[Json]:
    with open_conversations(str(path)) as file:
        entry = file.next()
    assert entry is not None and entry.conversation is not None, entry
    return entry.conversation.messages


async def compare(runs: list[tuple[list[Json], Json, str]], budget: int) -> Counter[str]:
    """Raises AssertionError at the first difference."""
    tally = Counter[str]()
    with tempfile.TemporaryDirectory() as folder:
        async with node_api(Path(folder)) as api:
            for messages, policy, format in tqdm(runs, unit="conversation", disable=None):
                calls = [at for at, each in enumerate(messages) if each["role"] == "assistant"]
                settings: Json = {"budget": budget, "policy": policy, "format": format}
                async for window in compared_windows(api, messages, calls, **settings):
                    tally["calls"] += 1
                    tally["compacted"] += any(each["code"] == "evicted" for each in window.omitted)
                    if tally["calls"] % (10 if budget == BUDGET else 100) == 0:
                        compare_caches(
                            messages[: window.last_seq], model=MODELS[format], **settings
                        )
                        tally["cold"] += 2
    return tally


def compare_caches(messages: list[Json], **settings: Any) -> None:
    middle = len(messages) // 2
    for history in (messages, [*messages[:middle], EDITED, *messages[middle + 1 :]]):
        warm, cold = fit(history, **settings), fit(history, cache=Cache(0), **settings)
        assert (repr(warm.request), warm.omitted) == (repr(cold.request), cold.omitted), settings


if __name__ == "__main__":
    main()
