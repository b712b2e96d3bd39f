"""`make bench NAME=recall ARGS=summaries`: a small real model summarizes a whole chat.

The chat is appended turn by turn, once under `summarize` and once under `auto`. Ten windows of each
are printed for a person to read. It fails if a summary does, or if a window exceeds its budget.

DATA is a file in the shape of LoCoMo, of which the first chat is used. The default is the short
chat that the manual shows.
"""

import argparse
import sys
import time
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "node"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))

import locomo
from recall_windows import Api, as_messages, node
from support.gateway.llama import TOOL_MODEL, running_llama

SHOWN = 10
SUMMARY_S = 300
"""The longest wait for a summary."""


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--data", type=Path, default=Path(__file__).with_name("trip.json"))
    parser.add_argument("--budget", type=int, default=1_000, help="tokens; try 3000 for LoCoMo")
    options = parser.parse_args()
    messages = as_messages(locomo.read(options.data, 1).conversations[0])
    with node() as api, running_llama(2 * options.budget + 2_000, model=TOOL_MODEL) as llama:
        config = {
            "endpoint": str(llama.base_url.join("/v1")),
            "model": TOOL_MODEL,
            "timeout_s": SUMMARY_S,
            "runs_per_hour": 1_000,
        }
        api.call("PUT", "/v1/policies/short", {"strategy": "summarize", "config": config})
        for name, policy in ("summarize", {"ref": "short"}), ("auto", {"strategy": "auto"}):
            path = f"/v1/contexts/{name}"
            api.call("PUT", path, {"token_budget": options.budget, "policy": policy})
            show(name, run(api, path, messages), options.budget)


def run(api: Api, path: str, messages: list[dict[str, str]]) -> list[Any]:
    """Return the window of each model call. The user takes as long to type as a summary takes."""
    windows = []
    for at in range(0, len(messages), 2):
        body = {"messages": messages[max(0, at - 1) : at + 1], "window": {"format": "openai"}}
        windows.append(api.call("POST", f"{path}/messages", body)["window"])
        _wait_for_summary(api, path)
    return windows


def show(name: str, windows: list[Any], budget: int) -> None:
    largest = max(window["used_tokens"] for window in windows)
    if largest > budget:
        sys.exit(f"A window of {name} has {largest} tokens, but the budget is {budget}.")
    for call in sorted({len(windows) * step // SHOWN for step in range(1, SHOWN + 1)} - {0}):
        window = windows[call - 1]
        print(f"\n== {name}, call {call} of {len(windows)}: {window['used_tokens']} tokens")
        for message in window["messages"]:
            print(f"{message['role'].upper()}: {message['content']}", flush=True)


def _wait_for_summary(api: Api, path: str) -> None:
    time.sleep(0.1)  # A run starts after the append has been answered.
    while (last := api.call("GET", path).get("compaction") or {}).get("state") == "running":
        time.sleep(0.2)
    if last.get("state") == "failed":
        sys.exit(f"A summary failed: {last['last_error']}")


if __name__ == "__main__":
    main()
