"""Counts the cuts of an open message before something else than a save seals it."""

from contextlib import suppress

import msgspec

from context_node.contexts.api.errors import ContextNotFound, accepted
from context_node.contexts.api.requests import NewMessage
from context_node.contexts.shard.commands import CountCuts, Rules
from context_node.contexts.window.items import info_decoder
from context_node.replication.command_needs import open_message
from context_node.replication.replica import Replica
from context_node.service.base.preparation import MessagePreparer


async def count_open_cuts(
    replica: Replica,
    context_id: str,
    preparer: MessagePreparer,
    at_ms: int,
    rules: Rules,
    replaced_id: str | None = None,
) -> None:
    """Replace the bounds that deltas have left for the cuts of the open message, unless it has
    `replaced_id`. Raises `Stale` if another delta comes first, and as `Replica.propose`."""
    context = replica.context(context_id)
    if context is None or not context.meta.newest.has_cut_bounds:
        return
    opened = open_message(context, replica.store)
    assert opened is not None
    stored = msgspec.json.decode(opened.body)
    if stored["id"] == replaced_id:
        return
    message = NewMessage(stored["role"], stored["parts"], source=stored.get("source"))
    meta, version = context.meta, info_decoder.decode(opened.info).version
    (counted,) = await preparer.make([message], meta.config.tokenizer, False, meta.config.model)
    command = CountCuts(context_id, at_ms, rules, meta.incarnation, version, counted.parts)
    with suppress(ContextNotFound):  # The caller's own command reports a purge.
        accepted(await replica.propose(command))
