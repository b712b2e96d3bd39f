"""What the fork server of `forked_commands` loads before it forks."""

import gc

import context_node.cli.remote.client
import context_node.server.process  # noqa: F401
from context_windows.tokens.tokenizers import TOKENIZERS, short_counter

short_counter(TOKENIZERS[0])
gc.freeze()
