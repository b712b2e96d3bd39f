"""What is known about a model. Only this package looks at a model's name.

    model_profile("us.anthropic.claude-opus-4-5-20251101-v1:0").context_tokens

`profiles` defines the description of a model, and `catalog` builds it from two tables:
`families.toml`, which is written by hand, and `listed.toml`, which `tools/make_models.py`
generates. `names` reduces the many names of one model to a single one.
"""
