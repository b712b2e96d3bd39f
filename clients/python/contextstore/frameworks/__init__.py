"""Context Store in the places where frameworks keep conversations. Each module needs its
framework: `pip install './clients/python[openai-agents]'`."""
