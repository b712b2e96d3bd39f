"""`make bench NAME=start REF=COMMIT`: compares the start of a node with that of another commit.

    start.py COMMIT [--rounds 9]

Each round starts both versions on empty data directories, one after the other. The table has the
medians of the CPU time and the resident memory, when the node is ready and after its first append.
That append loads the vocabulary of the tokenizer, unless the start has done so.
"""

import argparse
import statistics
import sys
import tempfile
import urllib.request
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "node"))

from processes import OUR_COMMAND, node_server
from versions import set_up

ROWS = ("ready: CPU, s", "ready: memory, MiB", "first append: CPU, s", "first append: memory, MiB")


def measure(command: Path) -> list[float]:
    """The figures of one start, in the order of `ROWS`."""
    with (
        tempfile.TemporaryDirectory(prefix="contextstore-bench-") as folder,
        node_server(Path(folder), "--log-level", "error", command=command) as node,
    ):
        ready = [node.cpu_s(), node.rss_bytes() / 2**20]
        request = urllib.request.Request(
            f"{node.url}/v1/contexts/hello/messages?create=true",
            b'{"message": {"role": "user", "content": "Hello"}}',
            {"Content-Type": "application/json"},
        )
        urllib.request.urlopen(request, timeout=30).close()
        return [*ready, node.cpu_s(), node.rss_bytes() / 2**20]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("commit", help="the version to compare with")
    parser.add_argument("--rounds", type=int, default=9, help="starts of each version (9)")
    options = parser.parse_args()
    other = set_up(options.commit)
    # The first round only compiles the modules.
    rounds = [(measure(OUR_COMMAND), measure(other)) for _ in range(options.rounds + 1)][1:]
    print(f"{'':<26} {'this':>7} {'other':>7}   ratio  [min, max]")
    for row, name in enumerate(ROWS):
        ours, theirs = (statistics.median(pair[side][row] for pair in rounds) for side in (0, 1))
        ratios = [this[row] / that[row] for this, that in rounds]
        print(
            f"{name:<26} {ours:7.2f} {theirs:7.2f}   {statistics.median(ratios):5.2f}"
            f"  [{min(ratios):.2f}, {max(ratios):.2f}]"
        )


if __name__ == "__main__":
    main()
