"""Describes models: their sizes, tokenizers and request rules. No other package interprets a
model's name.

    model_profile("us.anthropic.claude-opus-4-5-20251101-v1:0").context_tokens

`profiles` defines the description of a model. `catalog` builds it from two tables: `families.toml`,
which is written by hand, and `listed.toml`, which `tools/make_models.py` generates. `names`
normalizes the many names of a model to a single one. `budgets` chooses a model's default budget.
"""
