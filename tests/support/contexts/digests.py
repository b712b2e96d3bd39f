"""Applies fixed logs, and prints a digest of each final state. Equal replicas print the same.

Besides the random steps, the logs have input that releases of Python are known to read differently.
"""

from collections.abc import Iterator
from hashlib import sha256

import msgspec

from context_node.state.shard.commands import AppendMessages
from context_windows.preparation.new_messages import NewMessage
from context_windows.preparation.prepared_messages import prepare_message
from support.contexts.random_commands import perform, random_step
from support.contexts.window_messages import RULES, assistant, user
from support.disks.stored_shard import StoredShard

TEXTS = (
    "It costs 3.50. Order A-17: 20240-, see x1.y2: 1.",
    '{"order_id": "ord-17\\\\", "note": "cut \\',
    # Letters and digits that are new in Unicode 15 (Python 3.12) and 16 (Python 3.14).
    "A\U0001e4d0-17 \U0001e4f0\U0001e4f1\U0001e4f2\U0001e4f3\U0001e4f4 \U00010d50\U00010d40 b-18",
)
LISTING = b'{"identifiers":true,"limit":4}'
URLS = ("https://[example.com]/", "https://[1.2.3.4]/", "https://a[::1]/", "https://[::1]:8/")


def digests() -> Iterator[str]:
    for text in TEXTS:
        yield f"{text!a} {_digest(_after_eviction(text))}"
    for url in URLS:
        shard = StoredShard()
        shard.put(strategy="webhook", config=msgspec.json.encode({"url": url}), token_budget=100)
        for _ in range(4):
            shard.append(user(), assistant())
        yield f"{url} {_digest(shard)}"
    for log in range(20):
        shard = StoredShard()
        for step in range(60):
            perform(shard, random_step(1_000 * log + step))
        yield f"log {log} {_digest(shard)}"


def _after_eviction(text: str) -> StoredShard:
    """A shard whose window lists the identifiers and notes of this text."""
    shard = StoredShard()
    shard.put(strategy="semantic", config=LISTING, token_budget=2_000)
    message = prepare_message(NewMessage("user", [{"type": "text", "text": text}]), [20])
    shard.apply(AppendMessages("c", shard.at_ms, RULES, (message,)))
    for _ in range(6):
        shard.append(assistant(), user())
    return shard


def _digest(shard: StoredShard) -> str:
    return sha256(repr(shard.dump()).encode()).hexdigest()


if __name__ == "__main__":
    print(*digests(), sep="\n")
