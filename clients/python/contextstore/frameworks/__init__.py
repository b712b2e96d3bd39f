"""Adapters that let agent frameworks keep their conversations in Context Store.

Each module needs its framework: `pip install './clients/python[openai-agents]'`.
"""
