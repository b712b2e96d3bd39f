"""Keeps a user's profile: one short list of facts, with which each new context of that user opens.

    entry = await profiles.remember(id, scope, "Lives in Oslo.", [3], [Source("chat-1", 12)], actor)
    await profiles.forget(id, entry.id, [], actor)

A profile is an ordinary context, and each entry one of its messages. Invariant: the source of an
entry is marked before the entry exists, so that its erasure takes the entry along (H8).
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

import msgspec

from context_node.service.appends.appends import Appends
from context_node.service.contexts.writes import Writes
from context_node.service.history import HistoryReader
from context_node.service.lookups import Tenants, find_context
from context_node.service.privacy.message_erasures import MessageErasures
from context_node.service.routing import On, Operations, read, write
from context_node.service.search.other_contexts import OtherContexts
from context_node.service.search.profile_entries import read_entries
from context_node.service.search.scopes import peers_of
from context_node.state.api.errors import (
    ContextNotFound,
    ContextTombstoned,
    MessageNotFound,
)
from context_node.state.api.requests import Append, PolicyChoice, PutContext
from context_node.state.api.searches import PROFILE_CHARS_MAX, ProfileEntry, Source
from context_node.state.search.secrets import secrets_in
from context_node.state.search.words import query_words
from context_node.state.shard.audit import Actor
from context_node.state.shard.context import ACTIVE
from context_node.state.shard.derived import EARLIER, MADE_FROM
from context_node.state.shard.sharing import RecallScope
from context_windows.errors import Unprocessable
from context_windows.messages.texts import message_text
from context_windows.preparation.new_messages import NewMessage
from context_windows.window.ranges import merged

SOURCES_MAX = 32
"""Of an entry that has replaced many others, only the newest sources count."""

QUESTIONS_MAX = 4
"""The source of an entry is among so many of the newest questions."""

TURN_MESSAGES_MAX, TURN_BYTES_MAX = 32, 4 << 20
"""Of the turn of a source, so much is hidden at most."""


@dataclass(kw_only=True, eq=False)
class Profiles(Operations):
    """The operations on profiles. Each takes the `profile_id` of a scope first."""

    appends: Appends
    writes: Writes
    erasures: MessageErasures
    others: OtherContexts
    histories: HistoryReader
    tenants: Tenants
    _turns: WeakValueDictionary[str, asyncio.Lock] = field(default_factory=WeakValueDictionary)

    @read(On.SHARD_REPLICA)
    async def scope_of(self, context_id: str, text: str) -> tuple[RecallScope, list[Source]]:
        """The scope of a context's recall, and the sources of a text that its model remembers: the
        newest question, and a recent one with more of its words, as before "Remember that." Raises
        `ContextNotFound`, and `Unprocessable` if it has no scope."""
        replica, context = await find_context(self.shards, context_id)
        if (peers := peers_of(context, replica.machine.policies, self.tenants)) is None:
            raise Unprocessable(
                "Memory is off in this conversation. It needs a recall with a scope, and that key"
                ' in its metadata, without "memory": false.'
            )
        visible, words = context.meta.visible(), {*query_words(text)}
        asked = [seq for seq, _ in context.meta.history.questions if seq in visible]
        ranges = merged((seq, seq) for seq in asked[-QUESTIONS_MAX:] if words)
        shared = {
            seq: sum(map(len, words.intersection(query_words(message_text(body)))))
            for seq, body in await self.histories.read(
                replica, context, ranges, bytes_max=TURN_BYTES_MAX, descending=True
            )
        }
        best = sorted(shared, key=lambda seq: -shared[seq])[:1]
        return peers.scope, [Source(context_id, seq) for seq in sorted({*best, *asked[-1:]})]

    @read(On.SHARD_REPLICA)
    async def entries(self, profile_id: str) -> list[ProfileEntry]:
        """The oldest first. Raises `ArchiveUnavailable`."""
        replica = self.shards.replica_for(profile_id)
        await replica.read_barrier()
        replica.machine.check_serves()
        return await read_entries(self.histories, replica, profile_id)

    @write(On.SHARD_LEADER)
    async def remember(
        self,
        profile_id: str,
        scope: RecallScope,
        text: str,
        replaces: Sequence[int],
        sources: Sequence[Source],
        actor: Actor,
    ) -> ProfileEntry:
        """Add an entry in place of those with the ids `replaces`. A text that the profile has
        only gets the new sources, so a retry is safe. Raises `MessageNotFound`, and `Unprocessable`
        for a secret or a full profile."""
        if secrets_in(text):
            raise Unprocessable(
                "This looks like a key or a password, which is never remembered. Leave that out.",
                field="text",
            )
        async with self._turns.setdefault(profile_id, asyncio.Lock()):
            entries = await self.entries(profile_id)
            entry = next((each for each in reversed(entries) if each.text == text), None)
            old = [each for each in entries if each.id in replaces or each.text == text]
            if entry is None:
                _check_change(entries, text, replaces)
            if entry is None or not {*sources} <= {*entry.sources}:
                entry = await self._add(profile_id, scope, text, *_inherited(old, text, sources))
            old = [each for each in old if each != entry]
            for each in old:
                await self.erasures.erase_message(profile_id, each.id, actor)
        return entry

    @write(On.SHARD_LEADER)
    async def forget(
        self, profile_id: str, id: int, asking: Sequence[Source], actor: Actor
    ) -> None:
        """Erase an entry, and hide the turns that it was made from, also in forks, except the
        one that is `asking`. Raises `MessageNotFound`."""
        entries = await self.entries(profile_id)
        if (entry := next((each for each in entries if each.id == id), None)) is None:
            raise _no_entry(id, entries)
        tenant = self.tenants.of(profile_id)
        for source in {*entry.sources, *entry.earlier_sources} - {*asking}:
            if self.tenants.of(source.context_id) != tenant:
                continue
            forks, _ = await self.erasures.find_forks(source.context_id, source.seq, tenant)
            for name in source.context_id, *forks:
                with suppress(ContextNotFound, ContextTombstoned, MessageNotFound):
                    await self.hide_turn(name, source.seq)
        await self.erasures.erase_message(profile_id, id, actor)

    @write(On.SHARD_LEADER)
    async def hide_turn(self, context_id: str, seq: int) -> None:
        """Hide a question with its answer, which may repeat it."""
        replica, context = await find_context(self.shards, context_id)
        last = min(context.meta.last_seq, seq + TURN_MESSAGES_MAX)
        following = context.meta.branch.between(seq + 1, last) if seq in context.meta.branch else []
        turn = [seq]
        for at, body in await self.histories.read(
            replica, context, following, bytes_max=TURN_BYTES_MAX
        ):
            message = msgspec.json.decode(body)
            if message["role"] == "user" and any(one["type"] == "text" for one in message["parts"]):
                break
            turn.append(at)
        await self.writes.hide(context_id, seq, True, turn)

    async def _add(
        self,
        profile_id: str,
        scope: RecallScope,
        text: str,
        sources: list[Source],
        earlier: list[Source],
    ) -> ProfileEntry:
        await self.others.mark(scope, [each.context_id for each in sources])
        context = self.shards.replica_for(profile_id).context(profile_id)
        if context is not None and context.meta.status != ACTIVE:
            await self.writes.purge_context(profile_id)
        fields = {"title": f"Profile of {scope.key} {scope.value}", scope.key: scope.value}
        await self.writes.put_context(
            profile_id, PutContext(policy=PolicyChoice("last_n"), default_metadata=fields)
        )
        metadata = msgspec.to_builtins({MADE_FROM: sources, EARLIER: earlier})
        message = NewMessage("user", [{"type": "text", "text": text}], metadata=metadata)
        seq = (await self.appends.append(profile_id, Append([message]))).last_seq
        added = next((each for each in await self.entries(profile_id) if each.id == seq), None)
        if added is None:
            raise Unprocessable("A message that this was made from has been erased.")
        return added


def _inherited(
    old: Sequence[ProfileEntry], text: str, own: Sequence[Source]
) -> tuple[list[Source], list[Source]]:
    """The `sources` and `earlier_sources` of an entry. A merge still says what the old entries did,
    but a correction does not, so it outlives the chat that had the old fact."""
    kept = [each for each in old if len(old) > 1 or each.text == text]
    sources = [*(at for each in kept for at in each.sources), *own]
    earlier = [at for each in old for at in (*each.earlier_sources, *each.sources)]
    return (
        [*dict.fromkeys(sources)][-SOURCES_MAX:],
        [*dict.fromkeys(at for at in earlier if at not in sources)][-SOURCES_MAX:],
    )


def _check_change(entries: Sequence[ProfileEntry], text: str, replaces: Sequence[int]) -> None:
    if unknown := {*replaces} - {each.id for each in entries}:
        raise _no_entry(min(unknown), entries)
    chars = len(text) + sum([len(each.text) for each in entries if each.id not in replaces])
    if chars > PROFILE_CHARS_MAX:
        raise Unprocessable(
            f"The profile is full: it would have {chars:,} of {PROFILE_CHARS_MAX:,} characters."
            " Merge some entries into a shorter one, with the list of their ids as `replaces`, or"
            " forget one. Then try again."
        )


def _no_entry(id: int, entries: Sequence[ProfileEntry]) -> MessageNotFound:
    ids = [each.id for each in entries]
    return MessageNotFound(
        f"The profile has no entry {id}, so nothing was done. Its ids are {ids}."
    )
