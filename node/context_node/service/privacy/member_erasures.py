"""Erases what a user has said in the chats of others, and the answers to it."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from context_node.service.contexts.writes import Writes
from context_node.service.privacy.descendants import Descendants, Failure
from context_node.service.privacy.exchanges import Exchanges, Message
from context_node.service.privacy.message_erasures import MessageErasures
from context_node.service.privacy.threads import Threads
from context_node.service.reads.lists import Lists
from context_node.service.reads.reads import Reads
from context_node.state.api.ancestry import ANCESTRY_LEVEL
from context_node.state.api.errors import (
    ApiError,
    ContextNotFound,
    ContextTombstoned,
    OutcomeUnknown,
)
from context_node.state.api.marks import STEP_OF
from context_node.state.api.requests import ListContexts, PatchMetadata
from context_node.state.shard.audit import Actor
from context_node.state.shard.members import MEMBER
from context_node.state.shard.sharing import OPT_OUT_KEY
from context_node.storage.errors import StorageError


@dataclass(frozen=True, slots=True)
class MemberErasures:
    """If a method fails, call it again to complete the erasure."""

    erasures: MessageErasures
    reads: Reads
    lists: Lists
    writes: Writes
    descendants: Descendants
    threads: Threads

    async def chats_of(self, user: str, prefix: str) -> list[str]:
        """Return the chats of which a user is or was a member, and their forks."""
        found = []
        for value in "true", "false":
            request = ListContexts(prefix, "any", {MEMBER + user: value}, limit=1_000)
            found += [view.id async for view in self.lists.all_contexts(request)]
        return sorted(found)

    async def erase(
        self, user: str, prefix: str, actor: Actor, on_progress: Callable[[], None]
    ) -> tuple[list[str], list[str]]:
        """Erase a member from the chats under `prefix`, and from their forks, whoever owns those.
        Returns the ids of these chats, and of those whose LangGraph checkpoints may keep some text.
        Raises `OutcomeUnknown` after trying all, if one fails."""
        chats, erased = await self.chats_of(user, prefix), dict[str, set[int]]()
        pending, seen, failures = [*chats], {*chats}, list[Failure]()
        for context_id in pending:
            try:
                erased[context_id] = await self._erase_exchanges(
                    context_id, user, actor, on_progress
                )
                # This also finds a fork that has lost the member's field, or was made meanwhile.
                reach = await self.descendants.find(context_id, prefix)
                for fork in reach.forks:
                    with suppress(ContextNotFound):
                        if fork.id not in seen and await self.said_by(fork.id, user, set()):
                            pending.append(fork.id)
                    seen.add(fork.id)
                reach.require_complete()
            except ContextNotFound:
                pass
            except (ApiError, StorageError) as error:
                failures.append(error)
            on_progress()
        if failures:
            raise OutcomeUnknown(
                "The erasure has not reached all chats that the user has joined; send it again.",
                retry_after_s=1,
            ) from failures[0]
        threads = await self.threads.erase_in_threads(erased, actor, on_progress)
        # The member's field leaves last, so that a retry finds the chats by it.
        for context_id in pending:
            with suppress(ContextNotFound):
                await self._patch(context_id, {MEMBER + user: None})
        return sorted(pending), threads

    async def _erase_exchanges(
        self, context_id: str, user: str, actor: Actor, on_progress: Callable[[], None]
    ) -> set[int]:
        erased = set[int]()
        with suppress(ContextNotFound):
            # What the others have repeated must not begin to feed their other chats.
            await self._patch(context_id, {MEMBER + user: False, OPT_OUT_KEY: False})
            # A turn that is running may write another step until its question is erased.
            questions = set[str]()
            while seqs := await self.said_by(context_id, user, questions):
                for seq in reversed(seqs):
                    await self.erasures.erase_message(context_id, seq, actor)
                    erased.add(seq)
                    on_progress()
        return erased

    async def said_by(self, context_id: str, user: str, questions: set[str]) -> list[int]:
        """Return the user's messages and the answers to them, and add to the ids `questions`."""
        exchanges = Exchanges(user, questions)
        async for chunk in self.reads.export(context_id, has_omitted=True):
            messages = [*map(msgspec.json.decode, chunk.splitlines())]
            late = await self._late_answers(context_id, messages)
            for message in messages:
                exchanges.note(message, late.get(message["seq"], 0))
        return sorted(exchanges.seqs)

    async def _late_answers(self, context_id: str, messages: list[Message]) -> dict[int, int]:
        """An answer that was appended with its window may have come after somebody's question."""
        seqs = [at["seq"] for at in messages if "window_version" in at and STEP_OF not in at]
        # A node of 0.6 does not know the call.
        if not (seqs and await self.descendants.feature_level.has(ANCESTRY_LEVEL)):
            return {}
        return await self.erasures.late_answers(context_id, seqs)

    async def _patch(self, context_id: str, patch: dict[str, bool | None]) -> None:
        with suppress(ContextTombstoned):  # It takes erasures, but no patches.
            await self.writes.patch_metadata(context_id, PatchMetadata(patch))
