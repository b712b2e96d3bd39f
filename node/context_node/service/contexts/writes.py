"""Writes to contexts, except appends: turns a validated request into a command for the log, and
returns its result.

Token counts, digests and times are computed here, before the proposal, so that applying needs only
the log (W5). Everything is validated before it is proposed (S1). The result comes from
applying, never from an earlier read.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import cast

from msgspec.structs import replace

from context_node.contexts.api.errors import (
    PolicyDeleted,
    Unprocessable,
    accepted,
)
from context_node.contexts.api.requests import Compact, PatchMetadata, PutContext, Usage
from context_node.contexts.api.results import Put, Rewritten
from context_node.contexts.api.views import ContextView, StoredContext
from context_node.contexts.apply.checks import conflict, model_basis, version_basis, window_basis
from context_node.contexts.apply.returning import check_may_pin
from context_node.contexts.shard.audit import NO_ACTOR, Actor
from context_node.contexts.shard.branches import Branch
from context_node.contexts.shard.commands import (
    Basis,
    Defaults,
    PatchMetadataCommand,
    PinMessage,
    Purge,
    PutConfig,
    RebuildWindow,
    ReportUsage,
    RewriteWindow,
    Rules,
    Tombstone,
    key_use,
)
from context_node.contexts.shard.context import (
    ACTIVE,
    Config,
    Context,
    calibration,
    calibration_max,
)
from context_node.contexts.shard.policies import changed_config, changed_metadata, first_config
from context_node.contexts.shard.prepared_messages import PreparedMessage
from context_node.contexts.shard.shard_state import not_found
from context_node.contexts.window.items import MARKER, SYSTEM_ROLES
from context_node.messages.parts import encode_json, shown_part
from context_node.replication.replica import Replica
from context_node.replication.shard_directory import ShardDirectory
from context_node.service.base.cut_counts import count_open_cuts
from context_node.service.base.lookups import describe_context, find_context, find_view
from context_node.service.base.models import defaults_for
from context_node.service.base.preambles import count_policy, preamble_change
from context_node.service.base.preparation import MessagePreparer
from context_node.service.base.proposals import Proposer
from context_node.service.base.routing import On, OperationRouter, write
from context_node.service.contexts.calibration import may_be_a_sum
from context_node.service.policies import check_numbers, policy_spec
from context_node.service.windows.loader import WindowLoader
from context_node.tokens import find_rates

USAGE_TOLERANCE_MIN = 50
"""Providers' counts that differ by this many tokens, or by 2 %, from what is known change nothing.
So most reports cost no write."""


@dataclass(kw_only=True, eq=False)
class Writes:
    """The write operations on contexts, except `Appends`. Each raises an `ApiError`;
    `OutcomeUnknown` means that the write may still take effect."""

    shards: ShardDirectory
    router: OperationRouter | None
    loader: WindowLoader
    proposer: Proposer
    preparer: MessagePreparer
    rules: Rules
    defaults: Defaults
    has_archive: bool
    now_ms: Callable[[], int]
    random_bytes: Callable[[int], bytes]

    @write(On.SHARD_LEADER)
    async def put_context(self, context_id: str, request: PutContext) -> StoredContext:
        """Create a context or change its configuration. A PUT that changes nothing writes
        nothing."""
        return await self.proposer.repeat(
            context_id, lambda: self._put_context(context_id, request)
        )

    async def _put_context(self, context_id: str, request: PutContext) -> StoredContext:
        command = self.put_command(context_id, request)
        replica = self.shards.replica_for(context_id)
        await replica.read_barrier()
        context = replica.context(context_id)
        try:
            command = await self._with_counts(replica, context, command, request)
        except (PolicyDeleted, Unprocessable):
            if request.key is None:
                raise  # With a key it may be a retry, which gets its first result.
        if context is not None and _changes_nothing(context, command, replica):
            return StoredContext(False, describe_context(replica, context, has_preamble=True))
        result = cast(Put, accepted(await replica.propose(command)))
        return StoredContext(result.created, find_view(replica, context_id, has_preamble=True))

    async def _with_counts(
        self, replica: Replica, context: Context | None, command: PutConfig, request: PutContext
    ) -> PutConfig:
        """The command with the token counts that its new configuration needs."""
        policies = replica.machine.policies
        if context is None:
            config = first_config(command, policies)
        else:
            config = changed_config(context.meta.config, command, policies)
        tokenizer = config.tokenizer
        # If another request creates the context first, it has another basis than this empty one.
        basis, items = Basis("", ""), None
        if context is not None:
            basis = model_basis(context.meta.config)
            if request.recount or _counts_differ(context.meta.config, config):
                basis = version_basis(context)
                items = [item for item in context.window.items if item.kind != MARKER]
        await count_policy(replica, config.policy.ref, tokenizer, command.at_ms)
        preamble = await preamble_change(
            context, request.instructions, request.tools, tokenizer, recount=request.recount
        )
        command = replace(command, preamble=preamble, basis=basis)
        if items is None:
            return command
        recounts = await self.preparer.recount(
            items, tokenizer, config.model, keeps_given=not request.recount
        )
        return replace(command, recounts=recounts)

    def put_command(self, context_id: str, request: PutContext) -> PutConfig:
        """The command for `put_context`, without new token counts."""
        check_numbers(
            request.token_budget, request.trigger_ratio, request.target_ratio, request.tokenizer
        )
        spec = policy_spec(request.policy)
        metadata = None if request.metadata is None else encode_json(request.metadata)
        defaults = request.default_metadata
        return PutConfig(
            context_id,
            self.now_ms(),
            self.rules,
            defaults_for(request.model, self.defaults, request.model_family),
            request.token_budget,
            request.trigger_ratio,
            request.target_ratio,
            spec,
            request.tokenizer,
            metadata,
            key=key_use(request.key, encode_json(replace(request, key=None))),
            sets_model=request.model is not None,
            default_metadata=encode_json(defaults) if defaults else None,
            retention=request.retention,
        )

    async def create_context(
        self, request: PutContext, owner: str, prefix: str = ""
    ) -> ContextView:
        """Create a context with `prefix` and a generated id that sorts by time. With an idempotency
        key the id is derived from that key and from `owner`, the id of the API key, so a retry gets
        the same context."""
        return (await self.put_context(self.new_id(prefix, owner, request.key), request)).view

    def new_id(self, prefix: str, owner: str, key: str | None) -> str:
        """The id that `create_context` generates."""
        if key is None:
            return prefix + random_id(self.now_ms(), self.random_bytes(10))
        return prefix + derived_id(owner, key)

    @write(On.SHARD_LEADER)
    async def patch_metadata(self, context_id: str, request: PatchMetadata) -> ContextView:
        """Merge a patch into the metadata (RFC 7396)."""
        replica = self.shards.replica_for(context_id)
        patch = encode_json(request.patch)
        command = PatchMetadataCommand(
            context_id, self.now_ms(), self.rules, patch, key_use(request.key, b"patch" + patch)
        )
        accepted(await replica.propose(command))
        return find_view(replica, context_id)

    @write(On.SHARD_LEADER)
    async def report_usage(self, context_id: str, request: Usage) -> ContextView:
        """Correct the size of the context's windows by a provider's count. A report that says
        nothing new writes nothing, and neither does one that is not credible for one window."""
        replica, context = await find_context(self.shards, context_id)
        used = request.used_tokens
        if used is None:
            used = describe_context(replica, context).used_tokens
        extra = calibration(context.meta) + request.input_tokens - used
        tolerance = max(USAGE_TOLERANCE_MIN, request.input_tokens // 50)
        if (
            request.is_sum
            or not request.input_tokens
            or extra > calibration_max(context.meta) + tolerance
            or all(abs(known - extra) <= tolerance for known in context.meta.window.extras)
            or may_be_a_sum(request.input_tokens, used, context.window.newest_first())
        ):
            return describe_context(replica, context)
        content = encode_json([request.input_tokens, request.used_tokens])
        command = ReportUsage(
            context_id, self.now_ms(), self.rules, extra, key_use(request.key, content)
        )
        accepted(await replica.propose(command))
        return find_view(replica, context_id)

    @write(On.SHARD_LEADER)
    async def delete_context(self, context_id: str) -> None:
        """Tombstone a context. Idempotent."""
        replica = self.shards.replica_for(context_id)

        async def attempt() -> None:
            preparer = self.preparer
            await count_open_cuts(replica, context_id, preparer, self.now_ms(), self.rules)
            accepted(await replica.propose(Tombstone(context_id, self.now_ms(), self.rules)))

        await self.proposer.repeat(context_id, attempt)

    @write(On.SHARD_LEADER)
    async def purge_context(self, context_id: str, actor: Actor = NO_ACTOR) -> None:
        """Erase a context permanently. When this returns, reads no longer find it; its bytes are
        removed from the files soon after."""
        replica = self.shards.replica_for(context_id)
        accepted(await replica.propose(self.purge_command(replica, context_id, actor)))

    def purge_command(
        self, replica: Replica, context_id: str, actor: Actor, incarnation: int | None = None
    ) -> Purge:
        is_archived = self.has_archive or (
            (context := replica.context(context_id)) is not None and context.meta.archive.seq > 0
        )
        return Purge(
            context_id, self.now_ms(), self.rules, actor, incarnation, is_archived=is_archived
        )

    @write(On.SHARD_LEADER)
    async def compact(self, context_id: str, request: Compact) -> Rewritten:
        """Replace the window, or a range of it, by the request's messages, or rebuild it from the
        history."""

        async def attempt() -> Rewritten:
            replica, command = await self.rewrite_command(context_id, request)
            return cast(Rewritten, accepted(await replica.propose(command)))

        return await self.proposer.repeat(context_id, attempt)

    async def rewrite_command(
        self, context_id: str, request: Compact
    ) -> tuple[Replica, RewriteWindow | RebuildWindow]:
        """The command for `compact`, and the replica that takes it."""
        replica, context = await find_context(self.shards, context_id)
        if request.rebuild:
            return replica, await self._rebuild_command(replica, context, request)
        messages = [
            replace(message, parts=[shown_part(part) for part in message.parts])
            for message in request.replacement
        ]
        if request.covers is not None:
            # A range never includes the system messages at the beginning, so a system message in
            # the replacement stands for user messages.
            messages = [
                replace(message, role="user") if message.role in SYSTEM_ROLES else message
                for message in messages
            ]
        config = context.meta.config
        prepared_messages = await self.preparer.make(messages, config.tokenizer, model=config.model)
        _check_replaced_files(context, request, prepared_messages)
        digests = b"".join(prepared.digest for prepared in prepared_messages)
        key = key_use(
            request.key,
            encode_json(
                [request.covers, request.through_seq, request.if_version, request.replace_system]
            )
            + digests,
        )
        command = RewriteWindow(
            context_id,
            self.now_ms(),
            self.rules,
            prepared_messages,
            request.covers,
            request.through_seq,
            request.if_version,
            key,
            request.replace_system,
            model_basis(config),
        )
        # Last, because the context may be purged while the messages are counted.
        present = replica.context(context_id)
        if present is None:
            raise not_found(context_id)
        if request.if_incarnation not in (None, present.meta.incarnation):
            raise conflict(present, "The context was purged, and another one has its id now.")
        return replica, command

    async def _rebuild_command(
        self, replica: Replica, context: Context, request: Compact
    ) -> RebuildWindow:
        await replica.stored()
        # Look the context up after the wait: the command must describe the history that is read
        # below.
        present = replica.context(context.id)
        if present is None:
            raise not_found(context.id)
        # Fixed here, as more messages may be appended while the archive is read.
        # Without the open message, which may change before the command is applied.
        basis, through_seq = window_basis(present), present.meta.sealed_seq
        sealed = Branch(present.meta.branch.between(1, through_seq))
        messages = await self.loader.newest(replica, present, sealed)
        key = key_use(request.key, encode_json(["rebuild", request.if_version]))
        return RebuildWindow(
            context.id,
            self.now_ms(),
            self.rules,
            tuple(messages),
            through_seq,
            request.if_version,
            key,
            basis,
        )

    @write(On.SHARD_LEADER)
    async def pin(self, context_id: str, seq: int, pinned: bool) -> Rewritten:
        """Pin or unpin a message. A pinned message that is no longer in the window returns to it,
        together with its unit."""
        return await self.proposer.repeat(context_id, lambda: self._pin(context_id, seq, pinned))

    async def _pin(self, context_id: str, seq: int, pinned: bool) -> Rewritten:
        replica = self.shards.replica_for(context_id)
        await replica.read_barrier()
        if pinned:
            await replica.stored()
        context = replica.context(context_id)
        if context is None:
            raise not_found(context_id)
        check_may_pin(context.meta, seq)
        command = PinMessage(context_id, self.now_ms(), self.rules, seq, pinned)
        if pinned and not any(item.is_message(seq) for item in context.window.items):
            basis = window_basis(context)
            unit = await self.loader.unit(replica, context, context.meta.branch, seq)
            command = replace(command, restored=unit, basis=basis)
        return cast(Rewritten, accepted(await replica.propose(command)))


def _counts_differ(old: Config, new: Config) -> bool:
    """Whether the same message costs something else under the two configurations."""
    old_rates, new_rates = (find_rates(each.tokenizer, each.model) for each in (old, new))
    return old.tokenizer != new.tokenizer or old_rates != new_rates


def _check_replaced_files(
    context: Context, request: Compact, replacement: Sequence[PreparedMessage]
) -> None:
    """A summary holds no files. Those of the messages that it covers last as long as it does."""
    first, last = request.covers or (1, request.through_seq or context.meta.last_seq)
    for file in (file for message in replacement for file in message.files):
        held = context.files.get(file.digest)
        seqs = held.seqs if held else ()
        if not any(first <= seq <= last and seq in context.meta.branch for seq in seqs):
            raise Unprocessable(
                "A replacement can have a large file only if a message that it replaces has it;"
                " append the file in a message.",
                field="replacement",
                sha256=file.digest.hex(),
            )


def _changes_nothing(context: Context, command: PutConfig, replica: Replica) -> bool:
    meta = context.meta
    if command.key is not None or command.recounts or command.preamble or meta.status != ACTIVE:
        return False
    if changed_metadata(meta.metadata, command) != meta.metadata:
        return False
    return changed_config(meta.config, command, replica.machine.policies) == meta.config


GENERATED_ID_BYTES = 30
"""Length of `random_id` and `derived_id`."""

_ALPHABET = "0123456789abcdefghjkmnpqrstvwxyz"
"""Crockford's base 32 in lower case. Its text sorts like the numbers."""


def _base32(number: int, length: int) -> str:
    return "".join(_ALPHABET[number >> 5 * index & 31] for index in reversed(range(length)))


def random_id(now_ms: int, random_bytes: bytes) -> str:
    """An id that sorts by time: 48 bits of milliseconds, then 80 random bits."""
    return f"ctx_{_base32(now_ms, 10)}{_base32(int.from_bytes(random_bytes, 'big'), 16)}"


def derived_id(owner: str, key: str) -> str:
    """The id for an API key's id and an idempotency key; the same for every retry."""
    both = f"{len(owner)}:{owner}{key}".encode()
    return f"ctx_{_base32(int.from_bytes(blake2b(both, digest_size=16).digest(), 'big') >> 3, 25)}k"
