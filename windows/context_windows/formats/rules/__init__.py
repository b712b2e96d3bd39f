"""What a provider or a model accepts in a request: its shape, its files and its tools."""
