"""Rules for what a provider or model accepts in a request: message order, files and tools."""
