"""The budget of a context whose app has named neither a budget nor a model of a known size.

Such a budget is only a guess. So it never costs the newest question a word, and it rises when a
response shows that the model takes more.

A budget that comes from the name of a self-hosted model is a guess too, until its server's
responses replace it (`service/contexts/served_budgets.py`).
"""

from collections.abc import Iterable

from msgspec.structs import replace

from context_node.state.shard.commands import Rules
from context_node.state.shard.context import Config, Context
from context_node.state.shard.learned_limits import budgets_by_kind, with_limit, without_limits
from context_node.state.shard.policies import Policy, with_policy
from context_windows.compaction import previous_rules
from context_windows.models.budgets import OLLAMA_BUDGET, is_ollama_guess
from context_windows.models.catalog import model_profile
from context_windows.preparation.prepared_messages import PreparedMessage

GUESSED_BUDGET_MAX = 32_000
"""Each call pays for its whole window, so a budget rises no further unless somebody asks for it."""


def is_budget_guessed(config: Config, rules: Rules) -> bool:
    """Whether no app, policy or operator chose the budget, and no model's size decides it."""
    if config.has_own_budget or config.sources is None or config.sources.token_limit:
        return False
    if rules.has_default_budget:
        return False
    return not previous_rules.apply_to(rules.compaction_revision, up_to=5)


def has_ollama_guess(config: Config) -> bool:
    """Whether the budget comes from Ollama's default context. Use this only to word a warning or an
    error, because each release reads names in its own way."""
    is_guess = is_ollama_guess(config.token_budget, config.model, config.alias)
    is_guess |= budgets_by_kind(config).get("served") == OLLAMA_BUDGET
    return is_guess and not config.has_own_budget


def higher_guess(config: Config, rules: Rules, messages: Iterable[PreparedMessage]) -> int | None:
    """Return the budget that the newest response among `messages` allows, or None if the context's
    stays. Only the leader may call this, because each release has its own table of models."""
    names = [each.usage.model for each in messages if each.usage and each.usage.model]
    if not names or config.model or not is_budget_guessed(config, rules):
        return None
    model = model_profile(names[-1])
    budget = min(model.budget_tokens, GUESSED_BUDGET_MAX)
    # The size of an open model depends on its server.
    is_hosted = model.is_known and not model.is_open
    return budget if is_hosted and budget > config.token_budget else None


def raise_guess(context: Context, budget: int, rules: Rules) -> None:
    """Raise a context's guessed budget, also in the settings that a call has overridden."""

    def raised(config: Config) -> Config:
        if config.sources is None or config.model or not is_budget_guessed(config, rules):
            return config
        higher = max(budget, config.token_budget)
        sources = replace(config.sources, default_budget=higher)
        return replace(config, token_budget=higher, sources=sources)

    meta = context.meta
    meta.config, meta.overridden = raised(meta.config), meta.overridden and raised(meta.overridden)
    context.plan = None


def set_served(context: Context, budget: int, now_ms: int, policies: dict[str, Policy]) -> None:
    """Record the budget that suits the server of the context's present model. 0 forgets it."""
    meta = context.meta
    learned = without_limits(meta.config, ["served"])
    if budget:
        learned = with_limit(meta.config, "served", budget, now_ms)

    def changed(config: Config) -> Config:
        sources = config.sources and replace(config.sources, learned=learned)
        return with_policy(replace(config, sources=sources), policies)

    meta.config = changed(meta.config)
    meta.overridden = meta.overridden and changed(meta.overridden)
    context.plan = None
