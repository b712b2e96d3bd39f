"""Appends messages: counts their tokens, and proposes them as one command."""

from collections.abc import Sequence
from typing import cast

from msgspec.structs import replace

from context_node.contexts.api.errors import accepted
from context_node.contexts.api.requests import Append
from context_node.contexts.api.results import Appended, CommandResult, ErrorResult
from context_node.contexts.shard.commands import (
    AppendMessages,
    Defaults,
    GrowMessage,
    KeyUse,
    PutConfig,
)
from context_node.contexts.shard.configuration import first_config
from context_node.contexts.shard.context import Config
from context_node.contexts.shard.idempotency import key_use
from context_node.contexts.shard.prepared_messages import PreparedMessage
from context_node.contexts.shard.shard_state import not_found
from context_node.contexts.window.parts import encode_json
from context_node.replication.replica import Replica
from context_node.service.cut_counts import count_open_cuts
from context_node.service.models import defaults_for
from context_node.service.operations import Operations
from context_node.service.preambles import count_policy
from context_node.service.routing import On, write

RETURN_TRIES = 3
"""How often a late result is appended with its call. A compaction may remove the call in
between."""


class Appends(Operations):
    """The append operation."""

    @write(On.SHARD_LEADER)
    async def append(self, context_id: str, request: Append) -> Appended:
        """Append messages to a context, all or none. Creates a missing context if `request.create`.

        Raises `ContextNotFound`, `ContextTombstoned`, `VersionConflict` for `if_version` and
        `if_seq`, `IdempotencyConflict`, and `OutcomeUnknown` if they may still be appended.
        """
        return await self._append(self._shards.replica_for(context_id), context_id, request)

    async def _append(self, replica: Replica, context_id: str, request: Append) -> Appended:
        create = (
            defaults_for(request.model, self._parts.defaults, request.model_family)
            if request.create
            else None
        )
        config = await self._find_config(replica, context_id, create)
        messages = await self._parts.preparer.make(
            request.messages, config.tokenizer, request.key is not None, config.model
        )
        context = replica.machine.contexts.get(context_id)
        if context is not None and context.meta.has_cut_bounds:
            only_id = messages[0].id if len(messages) == 1 else None
            await count_open_cuts(
                replica, context_id, self._parts.preparer, self._now_ms(), self._rules, only_id
            )
        command = AppendMessages(
            context_id,
            self._now_ms(),
            self._rules,
            messages,
            request.batch,
            request.if_version,
            request.if_seq,
            create,
            _key_use(request, messages),
        )
        appended = cast(Appended, accepted(await self._propose_append(replica, command)))
        if create is None:
            return appended
        context = replica.context(context_id)
        if context is None:
            raise not_found(context_id)
        config = context.meta.config
        return replace(appended, budget=(config.token_budget, config.tokenizer))

    async def _find_config(
        self, replica: Replica, context_id: str, create: Defaults | None
    ) -> Config:
        """The configuration of a context, or of the new one that `create` describes. The policy of
        a new one is counted with its tokenizer."""
        context = replica.machine.contexts.get(context_id) or replica.context(context_id)
        if context is None and create is None:
            # "Not found" must be linearizable too.
            await replica.read_barrier()
            context = replica.context(context_id)
        if context is not None:
            return context.meta.config
        if create is None:
            raise not_found(context_id)
        command = PutConfig(context_id, 0, self._rules, create)
        config = first_config(command, replica.machine.policies)
        await count_policy(replica, config.policy.ref, config.tokenizer, self._now_ms())
        return config

    async def _propose_append(
        self, replica: Replica, command: AppendMessages | GrowMessage
    ) -> CommandResult:
        """If the command has late results, propose it again with the calls that the window
        lacks."""
        result = await replica.propose(command)
        for _ in range(RETURN_TRIES):
            if type(result) is not ErrorResult or "calls" not in result.details:
                break
            if (context := replica.context(command.context_id)) is None:
                break
            found = await self._histories.find_calls(replica, context, result.details["calls"])
            command = replace(command, found=(*command.found, *found))
            result = await replica.propose(command)
        return result


def _key_use(request: Append, prepared_messages: Sequence[PreparedMessage]) -> KeyUse | None:
    if request.key is None:
        return None
    content = encode_json([request.batch, request.if_version, request.if_seq]) + b"".join(
        prepared.digest for prepared in prepared_messages
    )
    return key_use(request.key, content)
