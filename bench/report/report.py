"""`make bench NAME=step`: compares an agent's step with a table in Postgres, and writes a page.

Exits with 1 if a window is wrong.
"""

import argparse
import signal
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "cluster"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "node"))

from dialogue import Dialogue
from machine import machine, versions
from page import write
from results import StepComparison
from stacks import KEPT_ROWS, TABLE
from steps import SIZES, WAYS, WrongResponse, compare_steps
from support.formats.datasets import read_conversations, tau_bench

FORMATS = ("openai", "anthropic", "gemini", "ai-sdk")
PAGE = Path(__file__).resolve().parents[2] / "build" / "report" / "step.md"


def compare(options: argparse.Namespace) -> list[StepComparison]:
    conversations = read_conversations(options.data or tau_bench())
    ways = [way for way in WAYS if way.option in (*options.ways, "table")]
    found = []
    for size in SIZES:
        for format in options.formats if size.name.startswith(tuple(options.sizes)) else ():
            dialogue = Dialogue(conversations, format)
            found.append(compare_steps(size, dialogue, ways, options.turns, options.seconds))
            print_steps(found[-1])
    return found


def print_steps(found: StepComparison) -> None:
    for way in found.turns:
        app_ms, servers_ms, messages = (
            found.figure(way, name).median for name in ("app_ms", "servers_ms", "messages")
        )
        ratio = found.advantage(way, TABLE)
        # Our client caches windows, so an app that caches its rows is the like-for-like peer.
        cached = ""
        if KEPT_ROWS in found.turns:
            cached = f", {found.advantage(way, KEPT_ROWS).median:.3f} × with kept rows,"
        print(
            f"{found.size}, {found.format:<9} {way:<32} CPU {app_ms:5.2f} + {servers_ms:5.2f} ms"
            f" {ratio.median:6.2f} × the table [{ratio.least:.2f}, {ratio.most:.2f}]"
            f"{cached} for {messages:,.0f} messages",
            flush=True,
        )


def parsed_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--quick", action="store_true", help="two short turns, and small sizes")
    parser.add_argument("--data", type=Path, help="conversations; tau-bench's by default")
    sizes = [size.name.split()[0] for size in SIZES]
    parser.add_argument("--sizes", nargs="+", choices=sizes, help="of the step's windows")
    parser.add_argument("--formats", nargs="+", default=FORMATS[:2], choices=FORMATS)
    ways = [way.option for way in WAYS]
    parser.add_argument("--ways", nargs="+", default=ways, choices=ways, help="to take a step")
    parser.add_argument("--turns", type=int, help="turns of each system")
    parser.add_argument("--seconds", type=float, help="length of a turn")
    parser.add_argument("--page", type=Path, default=PAGE, help="the page to write")
    options = parser.parse_args()
    options.turns = options.turns or (2 if options.quick else 6)
    options.seconds = options.seconds or (0.4 if options.quick else 1.5)
    options.sizes = options.sizes or sizes[: 2 if options.quick else 3]
    return options


def main() -> int:
    options = parsed_options()
    # The default action would leave paused servers behind.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    about = machine()
    try:
        write(options.page, compare(options), about, options.turns, versions())
    except WrongResponse as wrong:
        print(f"FAILED: {wrong}", file=sys.stderr)
        return 1
    print(f"wrote {options.page}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
