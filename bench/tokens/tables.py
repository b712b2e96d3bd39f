"""Measures the node's tables of tokens on long texts without a break, and checks their counts.

Each text is counted in one piece of 1 MiB, and its first eighth too: if the time is linear, their
ratio is 8. The last time is that of a node, which cuts a text into slices.
"""

import string
import sys
import time
from collections.abc import Callable
from functools import partial
from random import Random

from context_node.vocabularies import OPENAI_ENCODINGS, token_table
from context_windows.tokens import count_text
from context_windows.tokens.tokenizers import encoding
from context_windows.tokens.vocabularies import VOCABULARIES

ALPHABETS = {
    "one letter": "a",
    "letters": string.ascii_lowercase,
    "base64": string.ascii_letters + string.digits + "+/",
    "Chinese": "".join(map(chr, range(0x4E00, 0x5E00))),
}


def cpu_s(count: Callable[[str], int], text: str) -> float:
    """The shortest of three runs."""
    times = []
    for _ in range(3):
        begun = time.process_time()
        count(text)
        times.append(time.process_time() - begun)
    return min(times)


def main() -> int:
    print(f"{'':24}{'ms for 1 MiB':>14}{'times 1/8 MiB':>15}", end="")
    print(f"{'ms in slices':>14}{'tokens':>10}{'tiktoken':>10}")
    failures = 0
    for name in (name for name in VOCABULARIES if name not in OPENAI_ENCODINGS):
        count = token_table(name).count
        for kind, alphabet in ALPHABETS.items():
            text = "".join(Random(0).choices(alphabet, k=2**20 // len(alphabet[0].encode())))
            short_s, long_s = cpu_s(count, text[: len(text) // 8]), cpu_s(count, text)
            ours, theirs = count(text), len(encoding(name).encode_ordinary(text))
            failures += ours != theirs
            print(
                f"{name:10}{kind:14}{1000 * long_s:14.0f}{long_s / short_s:15.1f}"
                f"{1000 * cpu_s(partial(count_text, name), text):14.0f}{ours:10}{theirs:10}",
                flush=True,
            )
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
