"""Windows that fit a model."""
