"""`make bench NAME=agents ARGS=cpu DATA=FILE`: a node's CPU time for a step, by policy.

FILE has conversations in any form that `import` takes. A step appends what is new, and gets the
window in OpenAI's format. The policies take turns, and each has a node of its own.
"""

import argparse
import sys
import tempfile
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "node"))

from context_windows.replay.recordings import call_positions
from context_windows.replay.samples import Sample
from contextstore import Store
from processes import node_server

POLICIES = "auto", "last_n"
CALLS = 1_500


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--data", required=True, help="make passes DATA")
    parser.add_argument("--budget", type=int, default=32_000)
    options = parser.parse_args()
    spent_s, steps = dict.fromkeys(POLICIES, 0.0), 0
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        servers = [node_server(folder / name, "--log-level", "warning") for name in POLICIES]
        nodes = dict(zip(POLICIES, map(stack.enter_context, servers), strict=True))
        for number, (_, chat, _) in enumerate(Sample([options.data], 5, CALLS)):
            messages = [{**each, "parent": None} for each in chat.messages]
            ends = call_positions([each.get("role") for each in messages])
            steps += len(ends) * bool(number)
            for name, node in nodes.items():
                with Store(node.url) as store:
                    policy, before_s = {"strategy": name}, node.cpu_s()
                    context = store.context(f"c{number}", budget=options.budget, policy=policy)  # type: ignore[arg-type]
                    for start, end in pairwise([0, *ends]):
                        context.step("openai", messages[start:end])
                    spent_s[name] += (node.cpu_s() - before_s) * bool(number)  # 0 warms up.
    for name, seconds in spent_s.items():
        print(f"{name:8} {1000 * seconds / steps:.2f} ms, {seconds / spent_s['last_n']:.2f} times")


if __name__ == "__main__":
    main()
