"""Chooses the token budget for a model whose caller has given none."""

from context_windows.models.catalog import model_profile
from context_windows.models.names import read_name

OLLAMA_CONTEXT_TOKENS = 4_096
"""Ollama's default context length with less than 23 GiB of GPU memory (`defaultNumCtx` in its
`server/routes.go`). It drops the oldest messages of a longer request without an error."""

OLLAMA_BUDGET = OLLAMA_CONTEXT_TOKENS * 3 // 4
"""A quarter of the context stays for the answer."""

OLLAMA_ADVICE = (
    "The default budget for a model on Ollama is a guess that fits its smallest default context,"
    f" {OLLAMA_CONTEXT_TOKENS:,} tokens. For a larger window, start Ollama with a higher"
    " OLLAMA_CONTEXT_LENGTH, and set the budget to three quarters of it. `ollama ps` shows the"
    " length that is in use."
)


def default_budget(name: str, alias: str = "", *, chosen: int | None = None) -> int:
    """Return the default budget of the model `name` in tokens, or 0 if its size is unknown.

    `alias` is the name under which the model is served, if that differs. `chosen` is a budget that
    an app or an operator has set without regard to the model. It replaces the guess for Ollama.
    """
    supported = model_profile(name).budget_tokens
    if not is_on_local_ollama(name, alias):
        return supported
    served = chosen or OLLAMA_BUDGET
    return min(served, supported or served)


def is_on_local_ollama(name: str, alias: str = "") -> bool:
    """Whether a model's names show that Ollama serves it, other than from its cloud, where each
    model has its full context."""
    names = read_name(name), read_name(alias)
    has_ollama_name = any(each.is_ollama for each in names)
    return has_ollama_name and not any(each.is_cloud for each in names)


def is_ollama_guess(budget: int, name: str, alias: str = "") -> bool:
    """Whether a `budget` that the app has not given comes from Ollama's default context."""
    return budget == OLLAMA_BUDGET and is_on_local_ollama(name, alias)
