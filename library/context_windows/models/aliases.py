"""Decides whether two names are known to mean different models.

A provider often answers under another name than the request's. In recorded traffic, `gpt-5.6`
answers as `gpt-5.6-sol`, `claude-sonnet-4-0` as `claude-sonnet-4-20250514`, and `deepseek-reasoner`
as `deepseek-v4-flash`. A deployment on Azure can have any name.
"""

import re
from functools import lru_cache

from context_windows.models.names import has_known_family
from context_windows.models.profiles import ModelProfile

_SNAPSHOT = re.compile(r"(?:-\d\d)?-\d{3,}\b|-\d\d-\d\d\b")
"""Matches dates and build numbers: `-0709`, `-001`, `-05-20`, `-09-2025`."""

_TERM = re.compile(r"[\d.]{1,6}b\b|[a-z]+|\d+")
"""Matches a size such as `8b`, a word, or a number."""

_OPTIONAL_WORDS = frozenset({"beta", "exp", "instruct", "it", "latest", "preview", "sol"})
"""Words that an alias may add or leave out. `sol` is the tier behind OpenAI's plain names."""

_MODES = frozenset({"chat", "reasoner"})
"""In a name without a version, these words choose a mode of the maker's current model."""

_SUCCESSORS = {"gemini-3-pro-preview": "gemini-3.1-pro-preview"}
"""Retired names for which a provider answers with another model, as its responses show."""


def are_known_to_differ(one: ModelProfile, other: ModelProfile) -> bool:
    """Whether the two cannot be the same model. False if either name may be an alias of the other,
    or does not say what model it is."""
    if one.name == other.name or not (_is_recognized(one) and _is_recognized(other)):
        return False
    if _SUCCESSORS.get(one.name) == other.name or _SUCCESSORS.get(other.name) == one.name:
        return False
    if _is_named_after(one, other) or _is_named_after(other, one):
        return False
    (version, words), (other_version, other_words) = _terms(one.name), _terms(other.name)
    if version and other_version:
        if version != other_version:
            return True
        # `gpt-5` is no alias of `gpt-5-mini`, but Ollama's `qwen3` is one of `qwen3-8b`.
        if all(model.is_known and not model.is_open for model in (one, other)):
            return words != other_words
    return not (words <= other_words or other_words <= words)


def _is_recognized(model: ModelProfile) -> bool:
    return model.is_known or has_known_family(model.name)


def _is_named_after(alias: ModelProfile, model: ModelProfile) -> bool:
    """Whether an unknown name only adds a label to the model's, as in `gpt-5-eastus2`. The digits
    of such a label are not a version."""
    if alias.is_known or not alias.name.startswith(model.name):
        return False
    return re.match(r"-[a-z]|\[", alias.name.removeprefix(model.name)) is not None


@lru_cache(maxsize=1024)
def _terms(name: str) -> tuple[str, frozenset[str]]:
    """Split a normalized name into its version, such as "4.5", and its other words."""
    terms = _TERM.findall(_SNAPSHOT.sub("", name))
    version = ".".join(filter(str.isdigit, terms)).removesuffix(".0")
    words = frozenset(term for term in terms if not term.isdigit()) - _OPTIONAL_WORDS
    # OpenAI's `chat-latest` has no other word, and would be an alias of every model.
    return version, words if version else words - _MODES or frozenset({"gpt"})
