"""Counts tokens offline: text with tiktoken and the bundled vocabularies, and media by each model's
rates.

    costs = count_parts("o200k_base", [{"type": "text", "text": "Hello, world"}])  # [3]

A vocabulary is loaded on first use, which takes up to a second and 70 MiB. `is_loaded` reports
whether that has happened. A process with smaller or faster counters can install them with
`use_counters`.
"""

from context_windows.tokens.counting import (
    THREAD_CHARS_MIN,
    count_outputs,
    count_part,
    count_parts,
    count_text,
    distribute,
    is_plain_text,
)
from context_windows.tokens.tokenizers import (
    DEFAULT_TOKENIZER,
    TOKENIZERS,
    Counters,
    UnknownTokenizer,
    is_loaded,
    use_counters,
)
from context_windows.tokens.tools import count_loaded_tool, count_tools

__all__ = [
    "DEFAULT_TOKENIZER",
    "THREAD_CHARS_MIN",
    "TOKENIZERS",
    "Counters",
    "UnknownTokenizer",
    "count_loaded_tool",
    "count_outputs",
    "count_part",
    "count_parts",
    "count_text",
    "count_tools",
    "distribute",
    "is_loaded",
    "is_plain_text",
    "use_counters",
]
