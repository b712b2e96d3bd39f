"""Loads a tokenizer before a test, so that the node does not load it in a thread."""

from context_windows.tokens import DEFAULT_TOKENIZER, count_text


def preload(tokenizer: str = DEFAULT_TOKENIZER) -> None:
    """Load a tokenizer in this thread, which takes up to a second."""
    count_text(tokenizer, "")
