"""Counts tokens offline: text with tiktoken and the vocabularies in this package, media by
the rates of the model.

    costs = count_parts("o200k_base", [{"type": "text", "text": "Hello, world"}])  # [3]

On an event loop, await `load` first, and count in a worker thread if `needs_thread` returns True.
Elsewhere a count loads its vocabulary itself, which takes up to a second and 70 MiB.
"""

from context_windows.tokens.counting import (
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
    is_plain_text,
    load,
    needs_thread,
    with_markup,
)
from context_windows.tokens.rates import find_rates
from context_windows.tokens.tools import count_loaded_tool, count_tools

__all__ = [
    "DEFAULT_TOKENIZER",
    "THREAD_CHARS_MIN",
    "TOKENIZERS",
    "Tally",
    "UnknownTokenizer",
    "count_loaded_tool",
    "count_outputs",
    "count_part",
    "count_parts",
    "count_text",
    "count_tools",
    "distribute",
    "find_rates",
    "is_plain_text",
    "load",
    "needs_thread",
    "with_markup",
]
