"""Builds the profile of a model from its name, with `families.toml` and `listed.toml`."""

import re
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import lru_cache
from importlib import resources
from typing import Any, NamedTuple

import msgspec

from context_windows.models.names import NAME_CHARACTERS_MAX, Name, read_name
from context_windows.models.profiles import (
    ImageRate,
    ModelProfile,
    RequestRules,
    TokenRates,
)

Facts = dict[str, Any]
"""The fields of an entry in `families.toml`, or of several entries merged."""

Model = str | ModelProfile
"""A model, given either by its name or by its `ModelProfile`."""

NO_MODEL = ModelProfile(
    tokenizer="o200k_base",
    rules=RequestRules(strict_tool_names=False),
    rates=TokenRates(
        image=ImageRate(method="openai_tiles"), unknown_size=(1024, 1024), audio_per_s=10
    ),
    is_known=False,
)
"""The profile used when no model is named. Only the request format's rules apply, and media are
counted as for GPT-4o."""

LONG_CONTEXT_TOKENS = 200_000
"""Models with a context larger than this use their family's `long_context_pages` as their limit on
PDF pages."""

_GROUPS = ("rules", "caching", "media_limits", "rates")
"""The sub-tables of a family entry that are merged with those of earlier entries, instead of
replacing them."""

_TYPICAL_NAMES = {"anthropic": "claude-3", "google": "gemini-2.5", "openai": "gpt-4o"}
_NAMES_BY_TOKENIZER = {
    "claude-3-estimate": "claude-3",
    "claude-4.7-estimate": "claude",
    "gemma3": "gemini",
}


class Tables(NamedTuple):
    """The parsed contents of `families.toml` and `listed.toml`. Callers must not modify them."""

    families: Sequence[Facts]
    listed: Mapping[str, Mapping[str, Any]]


def model_profile(name: str) -> ModelProfile:
    """Look up a model by any of its names: a provider's, a router's, Ollama's or a file's.

        model_profile("gpt-5.2").context_tokens

    Any string is accepted. For a name that is not in our table, the profile has `is_known=False`
    and contains cautious guesses.
    """
    return _model_profile(name[:NAME_CHARACTERS_MAX]) if name else NO_MODEL


def profile_of(model: Model) -> ModelProfile:
    """Look up the profile for a model name. A `ModelProfile` is returned unchanged."""
    return model_profile(model) if isinstance(model, str) else model


def typical_profile(provider: str) -> ModelProfile:
    """The profile of a typical model of this provider, for when only the provider is known."""
    return model_profile(_TYPICAL_NAMES.get(provider, ""))


@lru_cache(maxsize=16)
def tokenizer_profile(tokenizer: str) -> ModelProfile:
    """The profile to count tokens with when a caller names a tokenizer but no model."""
    if tokenizer not in _NAMES_BY_TOKENIZER:
        return NO_MODEL
    typical = model_profile(_NAMES_BY_TOKENIZER[tokenizer])
    return replace(NO_MODEL, provider=typical.provider, rates=typical.rates)


@lru_cache(maxsize=1024)
def _model_profile(name: str) -> ModelProfile:
    return build_profile(name, read_tables())


@lru_cache(maxsize=1)
def read_tables() -> Tables:
    """Read `families.toml` and `listed.toml` from the package. The first call takes about 0.1 s,
    and the result is cached."""
    families, listed = (
        tomllib.loads(resources.files(__package__).joinpath(file).read_text("utf-8"))
        for file in ("families.toml", "listed.toml")
    )
    return Tables(families["family"], listed)


def build_profile(given: str, tables: Tables) -> ModelProfile:
    """Build the profile of the model named `given` from these tables, without caching."""
    name, listed = read_name(given), tables.listed
    facts = _matching_facts(name.plain, tables.families)
    weights = _matching_facts(name.dated, tables.families).get("weights")
    if weights and (name.is_weights or name.dated not in listed["tokens"]):
        _add_open_weights(facts, name, weights)
    else:
        _add_hosted_size(facts, name, listed)
    if facts.get("is_open") or facts.get("hosted_with_template"):
        _add_template_costs(facts)
    if facts["context_tokens"] > LONG_CONTEXT_TOKENS and "long_context_pages" in facts:
        facts["media_limits"]["pages"] = facts["long_context_pages"]
    if name.plain in listed["media"]:
        facts["media"] = listed["media"][name.plain]
    if given.lower() in listed["hosts"]:
        facts["context_tokens"], facts["answer_tokens"] = listed["hosts"][given.lower()]
    if name.is_ollama and facts["rules"].get("reasoning_field"):
        facts["rules"]["reasoning_field"] = "reasoning"  # Ollama reads no other field.
    if "/" in given:  # A router, such as OpenRouter, serves every model through OpenAI's API.
        facts["default_format"] = "openai"
    return msgspec.convert({**facts, "name": name.plain}, ModelProfile)


def _matching_facts(name: str, families: Sequence[Facts]) -> Facts:
    """Merge all family entries whose patterns match `name`, later entries overriding earlier ones.
    The entries themselves are not modified."""
    facts: Facts = {"rules": {}, "rates": {}}
    for entry in families:
        if any(fnmatchcase(name, pattern) for pattern in entry["names"].split()):
            facts |= entry | {
                key: facts.get(key, {}) | entry[key] for key in _GROUPS if key in entry
            }
    return facts


def _add_open_weights(facts: Facts, name: Name, weights: Facts) -> None:
    rules = dict(weights)
    tokens = rules.pop("tokens")
    if stated := re.search(r"-(\d{1,3})k(?:-|$)", name.plain):  # as in `phi-3-mini-4k`
        tokens = min(tokens, max(1, int(stated[1])) * 1024)
    facts["rules"] |= {"chat_template": True, **rules}
    facts |= {"context_tokens": tokens, "answer_tokens": tokens // 4, "is_open": True}


def _add_hosted_size(facts: Facts, name: Name, listed: Mapping[str, Mapping[str, Any]]) -> None:
    sizes, steps = listed["tokens"], listed["price_steps"]
    size = sizes.get(name.dated)
    facts["is_known"] = size is not None or (name.plain in sizes and not name.is_weights)
    if size is None:
        size = (0, 0) if name.is_weights else _smallest_similar(name, facts, sizes)
    facts["context_tokens"], facts["answer_tokens"] = size
    facts["price_step_tokens"] = steps.get(name.dated) or steps.get(name.plain, 0)
    if facts["context_tokens"]:
        return
    # The host is unknown, so assume that the server may apply a chat template.
    rules = facts["rules"]
    has_own_rules = rules.get("chat_template") or rules.get("openai_features") is False
    if not has_own_rules:
        rules |= {"parallel_calls": False, "reasoning_field": "reasoning_content"}
        facts["is_unidentified"] = True
    rules["chat_template"] = True


def _smallest_similar(name: Name, facts: Facts, sizes: Mapping[str, list[int]]) -> tuple[int, int]:
    """Guess the context size and the answer size of an unlisted model; (0, 0) if nothing is
    similar.

    The guess is the smallest among the family's default size and the sizes of the listed models
    whose names share the most leading words with this name. At least two words must match.
    """
    similar: list[list[int]] = []
    beginning = name.dated
    while "-" in beginning and not similar:
        similar = [size for each, size in sizes.items() if f"{each}-".startswith(f"{beginning}-")]
        beginning = beginning.rpartition("-")[0]
    if "context_tokens" in facts:
        similar.append([facts["context_tokens"], facts.get("answer_tokens", 0)])
    context, answer = min(similar, key=lambda size: (size[0], -size[1]), default=(0, 0))
    return context, answer


def _add_template_costs(facts: Facts) -> None:
    """Add the token costs of the model's chat template to `facts`. A hosted model gets only the
    markup around tool calls and results, because its provider bills nothing else."""
    costs = dict(facts["template"])
    markup = {key: costs.pop(key) for key in ("call", "argument", "result") if key in costs}
    template = costs if facts.get("is_open") else {}
    facts["rates"] |= {"markup": markup, "template": {**template, "spaced": True}}
