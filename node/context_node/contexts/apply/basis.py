"""Tests whether a command is stale: whether what the leader read for it has changed since.

The leader counts tokens and reads the history before it proposes a command, and other commands may
be applied in that time. So the command carries a `Basis`, and `Machine.apply` refuses it if the
context no longer matches. The leader then prepares it again (`service.proposals`).
"""

from msgspec.structs import replace

from context_node.contexts.api.errors import Stale
from context_node.contexts.shard.commands import Basis
from context_node.contexts.shard.context import Config, Context


def model_basis(config: Config) -> Basis:
    """For a command with new messages, which were counted for the context's model."""
    return Basis(config.tokenizer, config.model)


def window_basis(context: Context) -> Basis:
    """For a command that returns old messages to a window. It becomes stale with any rewrite, such
    as an erasure or a switch of the branch."""
    meta = context.meta
    return Basis(
        meta.config.tokenizer, meta.config.model, len(meta.history.erasures), context.epoch
    )


def version_basis(context: Context) -> Basis:
    """For a command with a count for each item of the window. It also becomes stale with an
    append."""
    return replace(window_basis(context), version=context.meta.version)


def check_basis(context: Context, basis: Basis) -> None:
    """Raises `Stale` unless the context is as `basis` describes it."""
    meta = context.meta
    if (
        basis.tokenizer != meta.config.tokenizer
        or basis.model != meta.config.model
        or (basis.erasures is not None and basis.erasures != len(meta.history.erasures))
        or (basis.epoch is not None and basis.epoch != context.epoch)
        or (basis.version is not None and basis.version != meta.version)
        or (basis.trimmed_seq is not None and basis.trimmed_seq < meta.archive.trimmed_seq)
    ):
        raise Stale("The context has changed since the command was prepared.")
