"""What the fork server of `forked_commands` loads before it forks."""

import gc
from importlib import import_module

from context_windows.models.catalog import model_profile
from context_windows.tokens.tokenizers import DEFAULT_TOKENIZER, short_counter

# The commands import these only when they run.
for module in (
    "context_node.cli.remote.client",
    "context_node.cli.serving",
    "context_node.server.process",
    "context_gateway.server.process",
    "context_gateway.routes.app",
):
    import_module(module)
short_counter(DEFAULT_TOKENIZER)
for model in ("claude-opus-5", "chat"):  # "chat" is the unknown model of the gateway's tests.
    short_counter(model_profile(model).tokenizer)
gc.freeze()
