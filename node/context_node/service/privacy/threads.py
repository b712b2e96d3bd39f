"""Carries the erasure of a message into the LangGraph thread that has its chat's id.

The Python client's checkpointer keeps the messages of a graph's state in a context of their own,
and its checkpoints only refer to them. With each message it stores a *link*, which names the
message's id and the records that hold it. The client's `checkpoint_messages.py` writes both.

An erasure looks at the links after it has changed the chat, and an append of links looks at the
chat after it has stored them. So whichever comes second erases the records.
"""

import sys
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import msgspec

from context_node.admission.scheduler import next_slice
from context_node.cluster.replication.command_needs import id_rows
from context_node.service.feature_level import FeatureLevel
from context_node.service.lookups import (
    Tenants,
    find_context,
    pause,
    require_context,
    stored_replica,
)
from context_node.service.positions import find_positions, stored_meta
from context_node.service.privacy.graph_versions import id_in_graph
from context_node.service.privacy.message_erasures import MessageErasures
from context_node.service.reads.lists import Lists
from context_node.service.routing import On, Operations, read, write
from context_node.service.windows.quote_cleanups import Erased
from context_node.state.api.errors import (
    ApiError,
    ArchiveUnavailable,
    ContextNotFound,
    OutcomeUnknown,
)
from context_node.state.api.requests import ListContexts
from context_node.state.api.views import ContextView
from context_node.state.shard.audit import NO_ACTOR, Actor
from context_node.state.shard.erasures import erased_seqs
from context_node.state.shard.list_filter import CHECKPOINTS_SIGN, ListFilter, holds_graph_messages
from context_node.storage.errors import StorageError

THREAD_ID_CHARS: Final = 100
"""How much of a thread's id the ids of its contexts repeat, after the client's prefix."""

THREADS_LEVEL: Final = 7
"""From this feature level on, every node can list the threads of chats."""

READ_BYTES: Final = 1 << 20

_LINKS: Final = "data-langgraph-links"
_ANY_CHECKPOINTS: Final = ListContexts("", "any", {"langgraph": "checkpoints"}, limit=1)
_CHECKPOINTS: Final = ListFilter(_ANY_CHECKPOINTS)
_APART: Final = "messages_apart"
"""The metadata field of checkpoints that have no messages of their own."""


class _Link(msgspec.Struct, frozen=True):
    message_id: str
    record_ids: list[str]
    is_copied: bool = False
    """Whether other parts of the graph's state repeat some of the message."""


class _Part(msgspec.Struct, frozen=True):
    type: str
    data: msgspec.Raw = msgspec.Raw(b"[]")


class _Message(msgspec.Struct, frozen=True):
    parts: list[_Part]
    id: str = ""


_decode = msgspec.json.Decoder(_Message).decode


def _prefix_of(chat_id: str) -> str:
    """Return how the ids of the contexts of a chat's thread begin."""
    return chat_id[:THREAD_ID_CHARS] + CHECKPOINTS_SIGN * (len(chat_id) <= THREAD_ID_CHARS)


@dataclass(kw_only=True, eq=False)
class Threads(Operations):
    """If a method fails, call it again to complete the erasure."""

    erasures: MessageErasures
    lists: Lists
    tenants: Tenants
    feature_level: FeatureLevel

    async def contexts_of(self, chat_ids: list[str]) -> list[str]:
        """Return the ids of the contexts that hold the threads of these chats."""
        found = list[str]()
        if chat_ids and await self.feature_level.has(THREADS_LEVEL):
            for shard in range(self.shards.count):
                found += await self.thread_contexts_in_shard(shard, chat_ids)
        elif chat_ids and (await self.lists.list_contexts(_ANY_CHECKPOINTS))[0]:
            for chat_id in chat_ids:  # Nodes of the previous release know only this slower way.
                found += [view.id for view in await self._views_of(chat_id)]
        return found

    @read(On.SHARD_REPLICA)
    async def thread_contexts_in_shard(self, shard: int, chat_ids: list[str]) -> list[str]:
        replica, found = await stored_replica(self.shards, shard), list[str]()
        if not await find_positions(replica, _CHECKPOINTS, None, 1):
            return found  # Most apps have no threads.
        chats = {*chat_ids}
        for prefix in {_prefix_of(chat_id) for chat_id in chats}:
            await pause(replica)
            wanted = ListFilter(ListContexts(prefix, "any"))
            for _, context_id in await find_positions(replica, wanted, None, sys.maxsize):
                meta = stored_meta(replica, context_id)
                if meta and self._chat_of(context_id, msgspec.json.decode(meta.metadata)) in chats:
                    found.append(context_id)
        return found

    async def erase_in_threads(
        self, erased: Erased, actor: Actor, on_progress: Callable[[], None]
    ) -> list[str]:
        """Return the chats for which `erase_in_thread` is true. Raises `OutcomeUnknown` after
        trying all, if one fails."""
        left, failure = [], None
        for chat_id, seqs in sorted(erased.items()):
            try:
                left += [chat_id] if await self.erase_in_thread(chat_id, seqs, actor) else []
            except (ApiError, StorageError) as error:
                failure = error
            on_progress()
        if failure is not None:
            raise OutcomeUnknown(
                "The message is erased, but LangGraph's checkpoints could not be reached. Send the"
                " request again.",
                retry_after_s=1,
            ) from failure
        return left

    async def erase_in_thread(self, chat_id: str, seqs: Collection[int], actor: Actor) -> bool:
        """Erase from a chat's thread whatever the chat has erased. Returns whether checkpoints may
        still have the text of the messages `seqs`, which is never so without a thread."""
        views, followed = await self._views_of(chat_id), set[int]()
        for view in views:
            if holds_graph_messages(view.id):
                with suppress(ContextNotFound):
                    followed.update(await self.follow_links(view.id, 1, actor))
        has_older = any(view.metadata.get(_APART) is not True for view in views)
        return bool(views) and (has_older or not followed.issuperset(seqs))

    async def erase_derived(self, context_id: str, erased: Erased) -> None:
        """As `MessageErasures.erase_derived`, and also in the context's thread."""
        if seqs := await self.erasures.erase_derived(context_id, erased):
            await self.erase_in_thread(context_id, seqs, NO_ACTOR)

    async def check_appended(self, context_id: str, first_seq: int) -> None:
        """Erase the messages from `first_seq` on whose source was erased before they arrived."""
        if holds_graph_messages(context_id):
            await self.follow_links(context_id, first_seq, NO_ACTOR)
        elif seqs := await self.erasures.check_derived(context_id, first_seq):
            with suppress(ApiError):  # The append has succeeded, and the next erasure catches up.
                await self.erase_in_thread(context_id, seqs, NO_ACTOR)

    @write(On.SHARD_LEADER)
    async def follow_links(self, context_id: str, first_seq: int, actor: Actor) -> list[int]:
        """Erase the records that the links from `first_seq` on tie to erased messages. Returns the
        seqs, in the chat, of the messages that the checkpoints now have no part of."""
        replica, context = await find_context(self.shards, context_id)
        chat_id = self._chat_of(context_id, msgspec.json.decode(context.meta.metadata))
        if chat_id is None or not (erased := await self.erased_ids(chat_id)):
            return []
        names, linked, copied = {*erased.values()}, set[str](), set[str]()
        async for link in self._links(context_id, first_seq):
            if link.message_id in names:
                linked.add(link.message_id)
                copied.update([link.message_id] if link.is_copied else [])
                context = require_context(replica, context_id)
                rows = id_rows(context, link.record_ids, replica.store).values()
                done = erased_seqs(context.meta.history.erasures)
                for seq in sorted({row.seq for row in rows}.difference(done)):
                    await self.erasures.erase_message(context_id, seq, actor)
        return [seq for seq, name in erased.items() if name in linked - copied]

    @read(On.SHARD_REPLICA)
    async def erased_ids(self, context_id: str) -> dict[int, str]:
        """Return the ids under which a graph knows a chat's erased messages, by seq. Those that
        are only in an unreachable archive are missing."""
        found, histories = dict[int, str](), self.erasures.loader.histories
        with suppress(ContextNotFound):
            replica, context = await find_context(self.shards, context_id)
            for seq in sorted(erased_seqs(context.meta.history.erasures), reverse=True):
                try:
                    rows = await histories.read(replica, context, [(seq, seq)], bytes_max=1)
                except ArchiveUnavailable:
                    break
                found.update((seq, id_in_graph(_decode(body).id)) for _, body in rows)
                await next_slice()
        return found

    async def _views_of(self, chat_id: str) -> list[ContextView]:
        listed = self.lists.all_contexts(ListContexts(_prefix_of(chat_id), "any", limit=1_000))
        return [at async for at in listed if self._chat_of(at.id, at.metadata) == chat_id]

    async def _links(self, context_id: str, first_seq: int) -> AsyncIterator[_Link]:
        replica, histories = self.shards.replica_for(context_id), self.erasures.loader.histories
        context = require_context(replica, context_id)
        last_seq = context.meta.last_seq
        while rows := await histories.read(
            replica, context, [(first_seq, last_seq)], bytes_max=READ_BYTES
        ):
            for part in (part for _, body in rows for part in _decode(body).parts):
                try:
                    data = part.data if part.type == _LINKS else b"[]"
                    links = msgspec.json.decode(data, type=list[_Link])
                except msgspec.ValidationError:  # Another writer has used the type.
                    continue
                for link in links:
                    yield link
            first_seq = rows[-1][0] + 1
            await next_slice()

    def _chat_of(self, context_id: str, metadata: dict[str, object]) -> str | None:
        """Return the id of the chat whose thread a context belongs to, if it is of its tenant."""
        start, thread_id = context_id.rpartition(CHECKPOINTS_SIGN)[0], metadata.get("thread_id")
        if not (start and type(thread_id) is str and start.endswith(thread_id[:THREAD_ID_CHARS])):
            return None
        chat_id = start + thread_id[THREAD_ID_CHARS:]
        return chat_id if self.tenants.of(chat_id) == self.tenants.of(context_id) else None
