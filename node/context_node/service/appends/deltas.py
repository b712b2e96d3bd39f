"""Saves the next form of an open message from its new text.

The leader makes the whole form, and prepares it as an append would. The command has only the bytes
that the stored form lacks. docs/design/formats.md ("Deltas") has the reasons.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from hashlib import blake2b

import msgspec
from msgspec.structs import replace

from context_node.contexts.api.errors import ApiError
from context_node.contexts.api.requests import Delta, NewMessage
from context_node.contexts.api.results import Appended
from context_node.contexts.apply.checks import model_basis
from context_node.contexts.apply.deltas import check_base
from context_node.contexts.shard.commands import GrowMessage, Rules
from context_node.contexts.shard.context import Context, IdRow, messages_budget
from context_node.contexts.shard.message_ids import DIGEST_BYTES
from context_node.contexts.shard.policies import strategy_for
from context_node.contexts.shard.prepared_messages import PreparedMessage
from context_node.contexts.shard.shard_state import not_found
from context_node.contexts.shard.splices import find_splices
from context_node.replication.command_needs import id_rows, open_message
from context_node.replication.replica import Replica
from context_node.replication.shard_directory import ShardDirectory
from context_node.service.appends.appends import Appends, Retry
from context_node.service.appends.open_forms import OpenForm, OpenForms, check_size
from context_node.service.base.preparation import MessagePreparer
from context_node.service.base.proposals import Proposer
from context_node.service.base.routing import On, OperationRouter, write


@dataclass(kw_only=True, eq=False)
class Deltas:
    """The operation that saves a delta."""

    appends: Appends
    shards: ShardDirectory
    router: OperationRouter | None
    proposer: Proposer
    preparer: MessagePreparer
    open_forms: OpenForms
    rules: Rules
    now_ms: Callable[[], int]

    @write(On.SHARD_LEADER)
    async def append_delta(self, context_id: str, delta: Delta) -> Appended:
        """Add text to the open message. A delta that comes again gets its first result.

        Raises `VersionConflict` if the message is sealed or has another form than the delta
        expects, `MessageNotFound`, `Unprocessable` for a wrong path, `TooLarge`, and as `append`.
        """
        attempt = partial(self._try_delta, context_id, delta, Retry())
        return await self.proposer.repeat(context_id, attempt)

    async def _try_delta(self, context_id: str, delta: Delta, retry: Retry) -> Appended:
        replica = self.shards.replica_for(context_id)
        asked = msgspec.msgpack.encode([delta.base_version, delta.changes, delta.open])
        digest = blake2b(asked, digest_size=DIGEST_BYTES).digest()
        try:
            base = _find_base(replica, context_id, delta, digest)
        except ApiError:
            await replica.read_barrier()  # A new leader may not have applied the last save yet.
            base = _find_base(replica, context_id, delta, digest)
        if isinstance(base, Appended):
            return base
        command = await self._grow_command(replica, *base, delta, digest)
        return await self.appends.propose(replica, command, retry)

    async def _grow_command(
        self, replica: Replica, context: Context, row: IdRow, delta: Delta, digest: bytes
    ) -> GrowMessage:
        opened, config = open_message(context, replica.store), context.meta.config
        assert opened is not None
        counter = config.tokenizer, config.model
        forms = self.open_forms
        form = forms.take(context.id, (row.digest[:DIGEST_BYTES], *counter))
        form = form or OpenForm(opened.body, *counter)
        message = form.grow(delta)
        # A window that exceeds its budget may cut the message, so it needs the true costs.
        room = messages_budget(context.meta) - context.window.tokens + _cost_now(context, row)
        prepared = await self._with_bounds(form, message, delta) if delta.open else None
        has_cut_bounds = prepared is not None and prepared.tokens <= room
        if prepared is None or not has_cut_bounds:
            (prepared,) = await self.preparer.make(
                [message],
                config.tokenizer,
                model=config.model,
                strategy=strategy_for(config.policy, replica.machine.policies),
            )
            form.note_exact(message, prepared)
        check_size(message, prepared, delta.message_bytes_max)
        # The context may have been purged while the form was counted.
        if prepared.stays_open() and replica.context(context.id) is context:
            forms.put(context.id, (prepared.digest, *counter), form, len(prepared.fields))
        return GrowMessage(
            context.id,
            self.now_ms(),
            self.rules,
            context.meta.incarnation,
            delta.base_version,
            replace(prepared, fields=b""),
            find_splices(opened.body, prepared.fields),
            digest,
            has_cut_bounds,
            basis=model_basis(config),
        )

    async def _with_bounds(
        self, form: OpenForm, message: NewMessage, delta: Delta
    ) -> PreparedMessage | None:
        if form.needs_thread(message, delta):
            return await self.preparer.in_thread(partial(form.prepare, message))
        return form.prepare(message)


def _find_base(
    replica: Replica, context_id: str, delta: Delta, digest: bytes
) -> tuple[Context, IdRow] | Appended:
    """The context and the row of the message that a delta continues, or the first result of a delta
    that comes again. Raises as `check_base`."""
    context = replica.context(context_id)
    if context is None:
        raise not_found(context_id)
    row = id_rows(context, [delta.message_id], replica.store).get(delta.message_id)
    first = check_base(context, row, delta.base_version, digest)
    assert row is not None
    return first or (context, row)


def _cost_now(context: Context, row: IdRow) -> int:
    """What the window frees at least when the open message leaves it."""
    window = context.window
    last = window.items_from(max(0, window.count - 1))
    return sum([item.tokens for item in last if item.is_message(row.seq)])
