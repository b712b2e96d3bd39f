"""`make bench NAME=step ARGS=footprint`: the disk and the memory of a node, for the page on sizing.

A new node with default settings and a memory limit of 512 MiB gets each load. Short chats are the
recorded conversations, sent step by step. Long chats are those conversations joined, sent in
batches. The state has the messages, their idempotency keys and the search index.
"""

import argparse
import itertools
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "node"))

import contextstore
from dialogue import Dialogue, Message
from processes import node_server
from support.formats.datasets import read_conversations, tau_bench

SETTINGS = "--memory-limit", "512MiB", "--log-level", "warning"
LONG_TOKENS, BATCH = 100_000, 100
MIB = 2**20


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--data", type=Path, help="conversations; tau-bench's by default")
    parser.add_argument("--chats", type=int, default=200, help="of each load")
    options = parser.parse_args()
    conversations = read_conversations(options.data or tau_bench())
    short = itertools.islice(itertools.cycle(conversations), options.chats)
    print(f"short chats: {measure((each['messages'] for each in short), 1)}", flush=True)
    long = long_chats(Dialogue(conversations, "openai"), options.chats)
    print(f"long chats: {measure(long, BATCH)}")


def long_chats(dialogue: Dialogue, count: int) -> Iterator[list[Message]]:
    length = round(LONG_TOKENS / dialogue.message_tokens)
    for number in range(count):
        yield [said.message for said in itertools.islice(dialogue.begin(number), length)]


def measure(chats: Iterable[Sequence[Message]], batch: int) -> str:
    """Fill a new node, and describe what it needs."""
    messages = tokens = 0
    with tempfile.TemporaryDirectory(prefix="contextstore-footprint-") as name:
        folder = Path(name)
        with node_server(folder, *SETTINGS):
            pass
        empty_bytes = size(folder / "state")
        with (
            node_server(folder, *SETTINGS) as node,
            contextstore.Store(node.url, timeout_s=120, window_cache_bytes=0) as store,
        ):
            start_bytes = node.rss_bytes()
            for number, chat in enumerate(chats):
                path = f"/v1/contexts/chat-{number}"
                store.request("PUT", path, {"token_budget": 10 * LONG_TOKENS})
                context = store.context(f"chat-{number}")
                for first in range(0, len(chat), batch):
                    context.step("openai", *chat[first : first + batch])
                messages += len(chat)
                tokens += store.request("GET", path)["used_tokens"]
            peak_bytes, running_bytes = node.peak_bytes(), size(folder)
        state_bytes = size(folder / "state") - empty_bytes
    return (
        f"{messages:,} messages of {tokens / messages:.0f} tokens.\n"
        f"  state bytes: {state_bytes / messages:.0f}/message, {state_bytes / tokens:.1f}/token\n"
        f"  log and other files while it runs: {(running_bytes - state_bytes) / MIB:.0f} MiB\n"
        f"  memory: {start_bytes / MIB:.0f} MiB at the start, {peak_bytes / MIB:.0f} MiB at most"
    )


def size(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


if __name__ == "__main__":
    main()
