"""What a context takes from its model: how tokens are counted, the default budget, and what
responses say about its name."""

from typing import Any

from msgspec.structs import replace

from context_node.contexts.api.errors import InvalidRequest
from context_node.contexts.shard.commands import Defaults
from context_node.contexts.shard.context import Config
from context_node.formats.acceptance import model_named
from context_node.tokens.rates import find_rates


def defaults_for(model: str | None, defaults: Defaults, family: str | None = None) -> Defaults:
    """The defaults of a context with this model, which is an alias if it has a `family`. The budget
    of a model of unknown size is that of `defaults`, and so is everything without a model. Raises
    `InvalidRequest` for a family without a model."""
    if model is None:
        if family is not None:
            raise InvalidRequest(
                "model_family says what the alias in model stands for; give both.", field="model"
            )
        return defaults
    name = family or model
    known = model_named(name)
    unknown_budget = defaults.token_budget
    if defaults.model not in ("", name):  # The budget may be that of another model.
        unknown_budget = min(unknown_budget, Defaults().token_budget)
    return replace(
        defaults,
        model=name,
        alias=model if family else "",
        token_budget=known.budget_tokens or unknown_budget,
        tokenizer=known.tokenizer,
        opening_tokens=find_rates(known.tokenizer, name).template.opening,
    )


def model_members(config: Config) -> dict[str, Any]:
    """What a window says about the model of its context."""
    names = {"model": config.alias, "model_family": config.model}
    if not config.alias:
        names = {"model": config.model} if config.model else {}
    return names | about_model(config.model, config.token_budget)


def about_model(name: str, token_budget: int) -> dict[str, Any]:
    """The members `model_known` and `warnings` of a response for this model; none without one."""
    if not name:
        return {}
    model, warnings = model_named(name), []
    if not model.is_known:
        warnings.append(
            f"The model {name!r} is unknown, so its size and its rules are cautious guesses. If it"
            " is an alias, set model_family to its real name; else give the context a budget."
        )
    elif token_budget > model.context_tokens:
        warnings.append(
            f"The budget is above the {model.context_tokens:,} tokens that {name!r} is known to"
            " take; lower token_budget unless your model takes more."
        )
    if model.is_open or not model.context_tokens:
        warnings.append(
            "A self-hosted server's own limit decides what fits, not the model's name: Ollama"
            " silently drops messages above 4,096 tokens by default. Set token_budget below that"
            " server's context length."
        )
    return {"model_known": model.is_known, **({"warnings": warnings} if warnings else {})}
