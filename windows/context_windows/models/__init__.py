"""What is known of a model.

    model_named("us.anthropic.claude-opus-4-5-20251101-v1:0").context_tokens

`models.toml` has the context size, the tokenizer and the rules of each model, and `catalog` reads
it. `names` knows the many names of one model.
"""
