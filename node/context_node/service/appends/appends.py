"""Appends messages to a context: counts their tokens, and writes the messages to the Raft log.

Clients can also copy a chat by reading its messages and appending them unchanged to another
context. The edit history is kept if the copy keeps the messages' seqs, as the import of a full
export does. A copy of a single branch becomes a linear history.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import cast

import msgspec
from msgspec.structs import replace

from context_node.admission.scheduler import reserve_memory
from context_node.cluster.replication.command_needs import id_rows
from context_node.cluster.replication.replica import Replica
from context_node.service.contexts.calibration import answered_extra
from context_node.service.contexts.served_budgets import served_budget
from context_node.service.contexts.settings import NO_CHANGE, ContextSettings, settings_needed
from context_node.service.history import HistoryReader
from context_node.service.lookups import (
    find_context,
    find_seq,
    require_context,
    window_bytes,
)
from context_node.service.preparation import (
    MessagePreparer,
    count_policy,
    defaults_for,
    tools_in_force,
)
from context_node.service.routing import On, Operations, write
from context_node.service.search.recalls import Recaller, recall_in_force
from context_node.service.sources import with_sources
from context_node.service.windows.loader import WindowLoader
from context_node.service.windows.past_windows import PastWindows
from context_node.service.windows.window_reads import WindowReads
from context_node.state.api.context_keys import ContextKey, was_purged
from context_node.state.api.errors import (
    ApiError,
    ContextNotFound,
    InvalidRequest,
    MessageNotFound,
    OutcomeUnknown,
    Overloaded,
    Stale,
    TurnOutdated,
    Unavailable,
    VersionConflict,
    VersionGone,
    accepted,
)
from context_node.state.api.requests import Append, CallSettings, ReadWindow
from context_node.state.api.results import Appended, ErrorResult
from context_node.state.api.views import WindowJson
from context_node.state.apply.checks import check_active, model_basis, window_basis
from context_node.state.shard.changes import Found
from context_node.state.shard.commands import (
    AppendMessages,
    Defaults,
    KeyUse,
    NewHead,
    PutConfig,
    key_use,
)
from context_node.state.shard.context import ACTIVE, Config, Context
from context_node.state.shard.guessed_budgets import higher_guess
from context_node.state.shard.learned_limits import KINDS_LEVEL
from context_node.state.shard.list_filter import holds_graph_messages
from context_node.state.shard.members import role_of
from context_node.state.shard.policies import first_config, strategy_for
from context_node.state.shard.screening import SCREENING_LEVEL
from context_node.state.shard.shard_state import not_found
from context_node.state.shard.turns import TurnChange
from context_windows.messages.audience import audience_of
from context_windows.messages.parts import encode_json
from context_windows.preparation.new_messages import NewMessage
from context_windows.preparation.prepared_messages import PreparedMessage

logger = logging.getLogger("contextstore.service")

FORWARDED_BYTES_MAX = 32 << 20
"""An append can return the updated window. In a cluster, this is the maximum size of that window.

It stays well below the size that nodes can relay to each other. Otherwise the response could be
lost although the append succeeded.
"""

RECORDS_REVISION = 7
"""From this revision on, a message names its answer and its origin. A replica of 0.6 would drop
these records from a tombstone, and so differ from the others."""

_NOT_APPENDED = Appended(first_seq=0, last_seq=0, version=0, token_estimate=0)
"""Stands in a turn's `Stepped`, where nobody reads it. A node of 0.6 could not decode None."""


class Stepped(msgspec.Struct, frozen=True, array_like=True):
    """The result of `step`, which appends messages and then reads the window. If only the read
    failed, `error` is set instead of `window`."""

    appended: Appended
    window: WindowJson | None = None
    error: ErrorResult | None = None


@dataclass(slots=True)
class Retry:
    """The state that is carried from one attempt at an append to the next. An append is retried,
    for example, when a concurrent write has changed the context."""

    count: int = 0
    """How many attempts at this append have been rejected so far."""
    calls: Sequence[str] = ()
    """The ids of the tool calls to load from the history before retrying an append. A retry is
    needed when a client appends the result of a call that has already left the window."""


@dataclass(kw_only=True, eq=False)
class Appends(Operations):
    """The operations that append messages to a context. Window reads that also change the context's
    settings, such as its model, are handled here too."""

    windows: WindowReads
    histories: HistoryReader
    loader: WindowLoader
    preparer: MessagePreparer
    recaller: Recaller
    settings: ContextSettings
    defaults: Defaults
    check_derived: Callable[[str, int], Awaitable[None]]
    """A callback that erases newly appended messages that were made from an already erased message,
    as a search tool's result might be. It takes the context's id and the seq of the first new
    message."""
    copy_late_answers: Callable[[Replica, str, int], Awaitable[list[NewMessage]]]
    """A callback that copies the answers which an edit would leave behind, although they belong to
    earlier questions. It takes the context's id and the seq of the edited message."""

    @write(On.SHARD_LEADER)
    async def append(self, context_id: str, request: Append) -> Appended:
        """Append messages to a context, all or none. Creates a missing context if `request.create`
        is set.

        Raises:
            ContextNotFound, ContextTombstoned: The context is unknown or deleted.
            VersionConflict: The precondition `if_version` or `if_seq` does not hold.
            MessageNotFound: `parent` or `replaces` names an unknown message.
            IdempotencyConflict: The idempotency key was used for a different request.
            SettingsNeeded: The client must send its settings in full, instead of their hash.
            OutcomeUnknown: The messages may or may not have been appended.
        """
        replica = self.shards.replica_for(context_id)
        async with nullcontext() if request.settings is None else self.write_locks.hold(context_id):
            return await self._append(replica, context_id, request)

    @write(On.SHARD_LEADER)
    async def step(
        self, context_id: str, request: Append, read: ReadWindow, timeout_s: float
    ) -> Stepped:
        """Append messages, and then read the new window.

        If the append fails, this raises the same errors as `append`. If only the read fails, or is
        not done within `timeout_s` of the call, the error is returned in the result. That way the
        caller still learns that its messages are stored.
        """
        if self.router is not None:
            timeout_s = min(timeout_s, self.router.wait_s_max)
        until_s = asyncio.get_running_loop().time() + timeout_s
        replica = self.shards.replica_for(context_id)
        async with nullcontext() if request.settings is None else self.write_locks.hold(context_id):
            appended = await self._append(replica, context_id, request, read)
            window = self._window(replica, context_id, request.settings, read)
            return await self._stepped(context_id, appended, window, until_s)

    @write(On.SHARD_LEADER)
    async def window_for(
        self, context_id: str, settings: CallSettings, read: ReadWindow, may_write: bool
    ) -> WindowJson | None:
        """Save `settings`, such as a model or a budget, to the context and return its window.

        If `may_write` is false, nothing is saved, and a request that would change the settings
        returns None.

        Raises `SettingsNeeded` if the client sent an unknown hash in place of its full settings.
        For other errors, see `WindowReads.window`.
        """
        async with self.write_locks.hold(context_id):
            replica, context = await find_context(self.shards, context_id)
            if may_write and context.meta.status == ACTIVE:
                if_version = await self.settings.apply(
                    replica, context_id, settings, read, if_version=read.if_version
                )
                read = replace(read, if_version=if_version)
            elif settings.given == NO_CHANGE:  # It asks for nothing, and cannot change anything.
                return await self._window(replica, context_id, None, read)
            elif not self.settings.are_in_force(replica, context_id, settings):
                if settings.given is None:
                    raise settings_needed()
                check_active(context)
                return None
            else:
                return await self._window(replica, context_id, None, read)
            return await self._window(replica, context_id, settings, read)

    async def with_settings(
        self, replica: Replica, context_id: str, request: Append, read: ReadWindow | None
    ) -> Append:
        """Put a request's settings in force, and return what is left of it to append. Hold the
        context's lock if it has settings."""
        await require_life(replica, context_id, request)
        call = request.settings
        if_version = await self.settings.apply(
            replica,
            context_id,
            call,
            read,
            if_version=request.if_version,
            may_create=request.create,
        )
        # `apply` has created the context if necessary. Should it be purged now, the append must not
        # create it again without its settings.
        may_create = request.create and (call is None or call.given == NO_CHANGE)
        return replace(request, create=may_create, if_version=if_version)

    async def append_to_turn(
        self,
        replica: Replica,
        context_id: str,
        request: Append,
        change: TurnChange,
        draft: NewMessage | None,
    ) -> Appended:
        """Append messages, which may be none, and change the context's turn in the same entry.
        Raises `Stale` if the context is no longer as `change` expects."""
        attempt = partial(
            self._try_append, replica, context_id, request, None, Retry(), change, draft
        )
        try:
            return await attempt()
        except TurnOutdated:
            raise
        except Stale:  # The first attempt may only have found that it needs an old tool call.
            return await attempt()

    def repeated(
        self, replica: Replica, context: Context, key: str | None, token: str
    ) -> Appended | None:
        """Return the result of a turn's earlier write with this idempotency key, or None."""
        if (use := key_use(key, token.encode())) is None:
            return None
        found = Found(replica.store.key(context.ordinal, use.key))
        return cast(Appended | None, replica.machine.known_key(context, use, self.rules, found))

    async def read_window(
        self, replica: Replica, context_id: str, request: Append, read: ReadWindow, timeout_s: float
    ) -> Stepped:
        """Read the window after a turn's write. An error becomes a part of the result."""
        if self.router is not None:
            timeout_s = min(timeout_s, self.router.wait_s_max)
        until_s = asyncio.get_running_loop().time() + timeout_s
        window = self._window(replica, context_id, request.settings, read)
        return await self._stepped(context_id, _NOT_APPENDED, window, until_s)

    async def _window(
        self, replica: Replica, context_id: str, settings: CallSettings | None, read: ReadWindow
    ) -> WindowJson:
        """Read the window to include in the response to a write.

        `settings` are those that the client sent with the write, such as its model. Raises
        `Unavailable` if the context no longer has these settings.
        """
        # No read barrier is needed: the replica has applied that write and all earlier ones (H5).
        async with self.write_locks.lent(context_id):
            window = await self.windows.read_chosen(replica, context_id, read)
        if settings is not None and not self.settings.are_in_force(
            replica, context_id, settings, read
        ):
            require_context(replica, context_id)
            raise Unavailable("A new leader has changed the settings; read the window again.")
        return window

    async def _stepped(
        self, context_id: str, appended: Appended, reading: Awaitable[WindowJson], until_s: float
    ) -> Stepped:
        # The append is committed. Raising an error now would make the client believe that it had
        # failed.
        error: ApiError
        try:
            async with asyncio.timeout_at(until_s):
                window = await reading
            if self.router is None or sum(map(len, window.pieces or ())) <= FORWARDED_BYTES_MAX:
                return Stepped(appended, window)
            error = Unavailable("The window is too large for this response; read it with GET.")
        except Overloaded:
            error = Unavailable("The node has no memory for the window now; read it with GET.")
        except ApiError as failure:
            error = failure
        except TimeoutError:
            error = Unavailable("The window was not rendered in time; read it with GET.")
        except Exception:
            logger.exception(
                "the window of an append was not rendered",
                extra={"event": "window_failed", "context_id": context_id},
            )
            error = Unavailable("The window was not rendered; read it with GET.")
        return Stepped(appended, error=ErrorResult(error.code, error.message, dict(error.details)))

    async def _append(
        self, replica: Replica, context_id: str, request: Append, read: ReadWindow | None = None
    ) -> Appended:
        """Store any settings sent with an append, such as a model, and then append its messages.

        `read` holds the options for reading the window, if the same request does that too (as
        `step` does).
        """
        # This also validates the parents, so it comes before anything is written.
        starts = _branch_starts(request.messages) if request.batch else []
        if any(each.copy_of for each in request.messages):
            request = _with_valid_origins(request, replica.context(context_id))
        # An idempotency key covers the request as it was sent, with its own `if_version`.
        settled = await self.with_settings(replica, context_id, request, read)
        request, if_version = replace(request, create=settled.create), settled.if_version
        if starts:
            return await self._append_tree(replica, context_id, request, if_version, starts)
        return await self._append_branch(replica, context_id, request, if_version)

    async def _append_tree(
        self,
        replica: Replica,
        context_id: str,
        request: Append,
        if_version: int | None,
        starts: Sequence[int],
    ) -> Appended:
        """Append messages that form several branches, such as an imported chat with edited
        questions. `starts` holds the index of each message that begins a new branch.

        Each branch is a separate Raft command, so a failure may leave only some of them appended.
        """
        first = replace(request, messages=request.messages[: starts[0]], recall=False)
        total = await self._append_branch(replica, context_id, first, if_version)
        for start, end in pairwise([*starts, len(request.messages)]):
            branch = _branch_request(request, start, end, total.last_seq)
            try:
                result = await self._append_branch(replica, context_id, branch)
            except (Unavailable, Overloaded) as error:
                # These errors promise that nothing was written, so the client would send the
                # earlier branches a second time.
                raise OutcomeUnknown(
                    f"Only the first {start} of the messages were appended. Send the request again "
                    "with its idempotency key, or read the context and append the rest.",
                    retry_after_s=1,
                ) from error
            total = replace(
                total,
                last_seq=result.last_seq,
                version=result.version,
                token_estimate=total.token_estimate + result.token_estimate,
                forced=result.forced,
                recall=result.recall,
            )
        return total

    async def _append_branch(
        self, replica: Replica, context_id: str, request: Append, if_version: int | None = None
    ) -> Appended:
        """Append consecutive messages to a chat in one Raft command, retrying if a concurrent write
        interferes. If `if_version` is given, the append succeeds only if the context is at that
        version."""
        # `request.if_version` is not used, because storing the request's settings may have advanced
        # the version.
        try_once = self._try_append if request.replaces is None else self._try_edit
        attempt = partial(try_once, replica, context_id, request, if_version, Retry())
        return await self.write_locks.repeat(context_id, attempt)

    async def _try_edit(
        self,
        replica: Replica,
        context_id: str,
        request: Append,
        if_version: int | None,
        retry: Retry,
    ) -> Appended:
        """Make one attempt at an append with `replaces`. Its messages follow the copies of any late
        answers to earlier questions, in the same command."""
        await replica.read_barrier()
        context, copies = replica.context(context_id), list[NewMessage]()
        expected_version = if_version
        if context is not None and self._is_new_edit(replica, context, request):
            assert request.replaces is not None
            # Until the command is applied, an answer may still arrive, or be erased.
            expected_version = context.meta.version if if_version is None else if_version
            edited_seq = find_seq(replica, context, request.replaces)
            copies = await self.copy_late_answers(replica, context_id, edited_seq)

        try:
            appended = await self._try_append(
                replica, context_id, request, expected_version, retry, copies=copies
            )
        except VersionConflict as conflict:
            is_own_condition = expected_version != if_version
            if is_own_condition and conflict.details.get("version") != expected_version:
                raise Stale("Another write came before the edit.") from conflict
            raise
        origins = context and context.meta.history.origins
        if not (copies or (origins and origins.origin_of(appended.first_seq))):
            return appended
        # The response names only the request's own messages, also if its key has stored it.
        return replace(appended, first_seq=appended.last_seq - len(request.messages) + 1)

    def _is_new_edit(self, replica: Replica, context: Context, request: Append) -> bool:
        """Whether an edit begins a branch that can have copies. A known id means a retry or another
        save of a streaming message."""
        if replica.rules_in_force(self.rules).compaction_revision < RECORDS_REVISION:
            return False
        first_id = request.messages[0].id
        return not (first_id and id_rows(context, [first_id], replica.store))

    async def _try_append(
        self,
        replica: Replica,
        context_id: str,
        request: Append,
        if_version: int | None,
        retry: Retry,
        turn: TurnChange | None = None,
        draft: NewMessage | None = None,
        copies: Sequence[NewMessage] = (),
    ) -> Appended:
        """Make one attempt to append messages through Raft, after any `copies`. Raises `Stale` if
        the context has changed in the meantime, in which case the caller should retry."""
        if copies:
            request = replace(request, messages=[*copies, *request.messages])
        rules = replica.rules_in_force(self.rules)
        if rules.compaction_revision < RECORDS_REVISION:
            request = replace(request, messages=[*map(without_records, request.messages)])
            draft = draft and without_records(draft)
        command = await self._build_command(replica, context_id, request, if_version, retry, turn)
        if copies:  # A retry would make other copies, so the idempotency key leaves them out.
            command = replace(command, key=_key_use(request, command.messages[len(copies) :]))
        if turn is not None:
            command = await self._with_turn(replica, command, turn, draft)
        if rules is not command.rules:  # The upgrade may have been finalized meanwhile.
            command = replace(command, rules=rules)
        await require_life(replica, context_id, request)  # Last, because counting takes time.
        appended = await self._propose(replica, command, retry)
        if (context := replica.context(context_id)) is not None:
            appended = replace(appended, incarnation=context.meta.incarnation)
        # Messages with their own timestamps come from an import, which may not have reached their
        # source context yet.
        has_sources = any(each.sources and not each.at_ms for each in command.messages)
        if has_sources or holds_graph_messages(context_id):
            await self.check_derived(context_id, appended.first_seq)
        if appended.recall is not None:
            self.recaller.counts.add(appended.recall)
        if not request.create:
            return appended
        config = require_context(replica, context_id).meta.config
        return replace(appended, budget=(config.token_budget, config.tokenizer))

    async def _build_command(
        self,
        replica: Replica,
        context_id: str,
        request: Append,
        if_version: int | None,
        retry: Retry,
        turn: TurnChange | None,
    ) -> AppendMessages:
        """Build the Raft command for an append. The leader does all slow work here, such as
        counting tokens and searching the history, so that the replicas can apply the command
        quickly."""
        create = None
        if request.create:
            create = defaults_for(
                request.model,
                self.defaults,
                request.model_family,
                has_default_budget=self.rules.has_default_budget,
            )
        config = await self._find_config(replica, context_id, create)
        messages = await self._prepare_messages(replica, context_id, request, config)
        context = replica.machine.contexts.get(context_id)
        command = AppendMessages(
            context_id=context_id,
            at_ms=self.now_ms(),
            rules=self.rules,
            messages=messages,
            batch=request.batch,
            if_version=if_version,
            if_seq=request.if_seq,
            create=create,
            key=key_use(request.key, turn.new.token.encode())
            if turn
            else _key_use(request, messages),
            basis=model_basis(config),
            payer=request.payer,
            guessed_budget=higher_guess(config, self.rules, messages),
        )
        if not messages:
            return command
        # A turn's messages follow the active branch, whatever window their model has read.
        if _may_name_parent(request, None if turn else context):
            command = await self._with_parent(replica, command, request, retry)
        # The provider's count is compared with the current window, so it must be for this branch.
        if request.messages[-1].billed_tokens and context is not None and command.parent is None:
            extra = answered_extra(context, request.messages, messages)
            command = replace(command, extra_tokens=extra)
        if context is not None and replica.level() >= KINDS_LEVEL:
            chosen = self.defaults.token_budget if self.rules.has_default_budget else None
            served = served_budget(context, request.messages, command, chosen)
            command = command if served is None else replace(command, served_budget=served)
        if request.recall or recall_in_force(replica, config.policy):
            command = await self.recaller.with_candidates(replica, command, request, retry.count)
        return command

    async def _with_turn(
        self, replica: Replica, command: AppendMessages, turn: TurnChange, draft: NewMessage | None
    ) -> AppendMessages:
        if draft is not None:
            config = await self._find_config(replica, command.context_id, command.create)
            prepared = await self._prepare_messages(
                replica, command.context_id, Append([draft]), config
            )
            turn = replace(turn, draft=prepared[0])
        return replace(command, turn=turn)

    async def _prepare_messages(
        self, replica: Replica, context_id: str, request: Append, config: Config
    ) -> tuple[PreparedMessage, ...]:
        """Count the tokens of the request's messages for the context's model, and encode the
        messages for storage."""
        strategy = strategy_for(config.policy, replica.machine.policies)
        context = replica.machine.contexts.get(context_id)
        tools = tools_in_force(replica, config, context.preamble.tools if context else b"")
        has_key = request.key is not None
        prepared = await self.preparer.make(
            request.messages, config.tokenizer, has_key, config.model, strategy, tools
        )
        if request.checks and replica.level() >= SCREENING_LEVEL:
            pairs = zip(request.messages, prepared, strict=True)
            prepared = tuple(_with_checks(request.checks, *pair) for pair in pairs)
        return await with_sources(prepared, context_id)

    async def _find_config(
        self, replica: Replica, context_id: str, create: Defaults | None
    ) -> Config:
        """Return a context's configuration, or the one that it will get if this append creates it.

        `create` holds the default settings for a new context. If `create` is None, a missing
        context raises `ContextNotFound`.
        """
        context = replica.machine.contexts.get(context_id) or replica.context(context_id)
        if context is None and create is None:
            # "Not found" must be linearizable too.
            await replica.read_barrier()
            context = replica.context(context_id)
        if context is not None:
            return context.meta.config
        if create is None:
            raise not_found(context_id)
        command = PutConfig(context_id, 0, self.rules, create)
        config = first_config(command, replica.machine.policies)
        # The new context may be the first in its shard to use this policy with this tokenizer.
        await count_policy(replica, config.policy.ref, config.tokenizer, self.now_ms())
        return config

    async def _with_parent(
        self, replica: Replica, command: AppendMessages, request: Append, retry: Retry
    ) -> AppendMessages:
        """Return `command` with its `parent` set to the message that the new messages will follow.

        For example, an edited question follows the message before the original question. The chat
        then continues from that earlier message, so the window up to there is loaded too.
        """
        await reserve_memory(window_bytes(replica.context(command.context_id)))
        await replica.read_barrier()
        context = replica.context(command.context_id)
        if context is None:
            if request.parent or request.replaces is not None:
                raise MessageNotFound("The context has no messages yet; append the first one.")
            return replace(command, parent=None if request.parent is None else NewHead(0))
        command = _with_window_basis(command, context)
        if (seq := await self._find_parent(replica, context, request)) is None:
            return command
        first_id = request.messages[0].id
        # A known message id means a client's retry or another save of a streaming message. Neither
        # switches branches, so no window is loaded.
        if not retry.count and first_id and id_rows(context, [first_id], replica.store):
            return replace(command, parent=NewHead(seq))
        if request.parent is not None and seq != context.meta.head_seq:
            seq = await self.loader.with_late_answers(replica, context, seq)
        return replace(command, parent=await self.loader.new_head(replica, context, seq))

    async def _find_parent(self, replica: Replica, context: Context, request: Append) -> int | None:
        """Return the seq of the message that the new messages should follow, or None to add them at
        the chat's end. For example, an edited version of message 5 follows message 4."""
        meta, first = context.meta, request.messages[0]
        if request.replaces is not None:
            return meta.tree.parent(find_seq(replica, context, request.replaces))
        if request.parent is not None:
            return find_seq(replica, context, request.parent, lowest=0)
        if first.parent is not None and first.seq in (None, meta.last_seq + 1):
            return find_seq(replica, context, first.parent, lowest=0)
        answered = first.window_version
        if answered is not None and answered < meta.tree.switched_version:
            # An answer stays with its question, although the user has left that branch.
            with suppress(VersionGone):
                past = await PastWindows(self.histories, replica, context).at_version(answered)
                if past.head_seq and past.head_seq not in meta.branch:
                    return past.head_seq
        return None

    async def _propose(self, replica: Replica, command: AppendMessages, retry: Retry) -> Appended:
        """Make one attempt to commit an append through Raft, and return its result.

        Raises `Stale` if the append must be prepared again. `retry` carries state between attempts,
        so pass the same object each time.
        """
        # An earlier attempt was rejected because a new tool result belongs to a call that has left
        # the window. Load such calls from the history, and attach them.
        if retry.calls and (context := replica.context(command.context_id)) is not None:
            command, meta = _with_window_basis(command, context), context.meta
            parent = command.parent
            branch = meta.visible()
            if parent is not None and parent.extents is not None:
                branch = meta.visible(parent.seq, parent.prompt_seq)
            found = await self.loader.calls(replica, context, branch, retry.calls)
            command = replace(command, found=found)
        self.write_locks.check_not_kept(command.context_id)  # A detour may lack its record.
        if self.write_locks.is_own_detour(command.context_id):
            command = replace(command, is_detour=True)
        try:
            return cast(Appended, accepted(await replica.propose(command)))
        except Stale as stale:
            retry.count, retry.calls = retry.count + 1, stale.details.get("calls", retry.calls)
            raise


def _with_window_basis(command: AppendMessages, context: Context) -> AppendMessages:
    """Return `command` with a precondition: it fails with `Stale` if the window is compacted or
    otherwise rewritten before the command is applied. Call this before loading old messages into
    the command, since such a change could make them outdated."""
    assert command.basis is not None
    if command.basis.epoch is not None:
        return command
    basis = replace(
        window_basis(context), tokenizer=command.basis.tokenizer, model=command.basis.model
    )
    return replace(command, basis=basis)


def _with_checks(checks: int, message: NewMessage, prepared: PreparedMessage) -> PreparedMessage:
    """A message that is only for the model is the app's own, whichever handle has sent it."""
    is_sent = message.role == "user" and audience_of(message.role, message.metadata) != "model"
    return replace(prepared, checks=checks) if is_sent else prepared


def without_records(message: NewMessage) -> NewMessage:
    """Return a message that names no answer and no origin."""
    return replace(message, step_of=None, copy_of=0)


def _with_valid_origins(request: Append, context: Context | None) -> Append:
    """Drop the origin of each message that gets another seq than it had where it was read, because
    that number means another message here."""
    first_seq = 1 if context is None else context.meta.last_seq + 1
    messages = [
        each if each.seq in (None, seq) else replace(each, copy_of=0)
        for seq, each in enumerate(request.messages, first_seq)
    ]
    return replace(request, messages=messages)


def _branch_starts(messages: Sequence[NewMessage]) -> list[int]:
    """Return the indexes of the messages that start a new branch of the chat, because their
    `parent` is not the preceding message in the list. Raises `InvalidRequest` if a parent does not
    precede its child."""
    starts = []
    for position, (before, message) in enumerate(pairwise(messages), 1):
        if message.parent is None or message.parent == before.seq:
            continue
        if message.seq is not None and message.parent >= message.seq:
            field = f"messages[{position}].parent"
            raise InvalidRequest(f"{field} must be less than the seq of its message.", field=field)
        # A gap in the seqs means that a single branch was copied, which stays linear.
        if message.seq is None or message.seq - 1 == before.seq:
            starts.append(position)
    return starts


def _branch_request(request: Append, start: int, end: int, last_seq: int) -> Append:
    """Build an append request for just `request.messages[start:end]`.

    An imported chat with edited messages has several branches, and each must be appended
    separately. `last_seq` is the newest seq already stored.
    """
    first = request.messages[start]
    parent = first.parent or 0
    if first.seq is not None:
        # The message gets a new seq here, so shift its parent by the same amount.
        parent = max(0, parent + last_seq + 1 - first.seq)
    return Append(
        request.messages[start:end],
        batch=True,
        if_seq=last_seq,  # Another append between two branches would shift the seqs.
        key=request.key and f"{request.key} {start}",
        parent=parent,
        recall=end == len(request.messages) and request.recall,
        payer=request.payer,
        checks=request.checks,
    )


def _may_name_parent(request: Append, context: Context | None) -> bool:
    """Return whether an append might attach its messages somewhere other than the end of the chat.
    That happens, for example, when the user edits an earlier question."""
    first = request.messages[0]
    if request.parent is not None or request.replaces is not None or first.parent is not None:
        return True
    # The user may have switched branches while the model was writing this answer.
    answered = first.window_version
    return (
        answered is not None
        and context is not None
        and answered < context.meta.tree.switched_version
    )


async def require_life(replica: Replica, context_id: str, request: Append) -> None:
    """Raise `ContextNotFound` if the request is for a context that was purged, or of a member who
    has been removed since its check. An erasure would not find that member's message."""
    key = ContextKey(context_id, request.incarnation)
    if key.is_bound and replica.find(key) is None:
        await replica.read_barrier()  # A new leader may not have applied its creation yet.
        if replica.find(key) is None:
            raise was_purged(context_id)
    if request.member and not _has_member(replica.find(key), request.member):
        await replica.read_barrier()
        if not _has_member(replica.find(key), request.member):
            raise ContextNotFound("There is no such chat.", id=context_id)


def _has_member(context: Context | None, user: str) -> bool:
    metadata = {} if context is None else msgspec.json.decode(context.meta.shown_metadata)
    return role_of(metadata, user) in ("owner", "member")


def _key_use(request: Append, prepared_messages: Sequence[PreparedMessage]) -> KeyUse | None:
    if request.key is None:
        return None
    options = [request.batch, request.if_version, request.if_seq, request.parent, request.replaces]
    content = encode_json(options) + b"".join(prepared.digest for prepared in prepared_messages)
    return key_use(request.key, content)
