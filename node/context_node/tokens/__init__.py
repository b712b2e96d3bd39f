"""Counts tokens offline: text with tiktoken and the vocabularies in this package, media by
the rates of the model.

    costs = count_parts("o200k_base", [{"type": "text", "text": "Hello, world"}])  # [3]

Call `needs_thread` first, and count in a worker thread if it returns True. A vocabulary is loaded
at its first use or by `preload`, which takes up to 0.5 s and 50 MiB.
"""

from context_node.tokens.counting import (
    DEFAULT_TOKENIZER,
    THREAD_CHARS_MIN,
    TOKENIZERS,
    Tally,
    UnknownTokenizer,
    count_outputs,
    count_part,
    count_parts,
    count_text,
    distribute,
    is_loaded,
    is_plain_text,
    needs_thread,
    preload,
    with_markup,
)
from context_node.tokens.rates import find_rates
from context_node.tokens.tools import count_tools

__all__ = [
    "DEFAULT_TOKENIZER",
    "THREAD_CHARS_MIN",
    "TOKENIZERS",
    "Tally",
    "UnknownTokenizer",
    "count_outputs",
    "count_part",
    "count_parts",
    "count_text",
    "count_tools",
    "distribute",
    "find_rates",
    "is_loaded",
    "is_plain_text",
    "needs_thread",
    "preload",
    "with_markup",
]
