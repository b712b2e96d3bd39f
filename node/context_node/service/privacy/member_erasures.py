"""Erases what a user has said in the chats of others, and the answers to it."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from context_node.service.privacy.descendants import Descendants, Failure
from context_node.service.privacy.exchanges import Exchanges, Message
from context_node.service.privacy.memberships import Memberships
from context_node.service.privacy.message_erasures import MessageErasures
from context_node.service.privacy.selectors import Selector
from context_node.service.privacy.threads import Threads
from context_node.service.reads.lists import Lists
from context_node.service.reads.reads import Reads
from context_node.state.api.errors import (
    ApiError,
    ContextNotFound,
    ContextTombstoned,
    OutcomeUnknown,
)
from context_node.state.api.marks import STEP_OF
from context_node.state.api.requests import ListContexts
from context_node.state.shard.audit import Actor
from context_node.state.shard.members import MEMBER, MEMBERS_LEVEL
from context_node.storage.errors import StorageError

BATCH_MESSAGES_MAX, BATCH_BYTES_MAX = 1_000, 4 << 20
"""The most messages that one log entry erases, and their size. Other requests wait meanwhile."""


@dataclass(frozen=True, slots=True)
class MemberErasures:
    """If a method fails, call it again to complete the erasure."""

    erasures: MessageErasures
    reads: Reads
    lists: Lists
    memberships: Memberships
    descendants: Descendants
    threads: Threads

    async def chats_of(self, selector: Selector) -> list[str]:
        """Return the chats of others of which the selector's user is or was a member, and their
        forks. There are none if it names no user."""
        found = []
        for value in ("true", "false") if selector.user else ():
            wanted = {**selector.other_fields, MEMBER + selector.user: value}
            request = ListContexts(selector.prefix, "any", wanted, limit=1_000)
            async for view in self.lists.all_contexts(request):
                found += [view.id] if selector.narrows_to(view.metadata) else []
        return sorted(set(found))

    async def erase(
        self, selector: Selector, actor: Actor, on_progress: Callable[[], None]
    ) -> tuple[list[str], list[str]]:
        """Erase a member from `chats_of`, and from the forks of those, whoever owns them. Returns
        the ids of these chats, and of those whose LangGraph checkpoints may keep some text. Raises
        `OutcomeUnknown` after trying all, if one fails."""
        user, erased = selector.user, dict[str, set[int]]()
        pending = await self.chats_of(selector)
        seen, failures = set(pending), list[Failure]()
        for context_id in pending:
            try:
                erased[context_id] = await self._erase_exchanges(
                    context_id, user, actor, on_progress
                )
                # This also finds a fork that was made meanwhile, or that 0.6 has left unmarked.
                reach = await self.descendants.find(context_id, selector.prefix)
                for fork in reach.forks:
                    if fork.id not in seen and await self._has_user(fork.id, selector):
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
        # The member's id leaves last, so that a retry finds the chats by it.
        for context_id in pending:
            with suppress(ContextNotFound):
                await self.memberships.forget(context_id, user, actor)
            on_progress()
        return sorted(pending), threads

    async def said_by(self, context_id: str, user: str, questions: set[str]) -> dict[int, int]:
        """Return the size of each of the user's messages and of the answers to them, by seq. Adds
        to the ids `questions`."""
        exchanges, sizes = Exchanges(user, questions), dict[int, int]()
        async for chunk in self.reads.export(context_id, has_omitted=True):
            lines = chunk.splitlines()
            messages = [*map(msgspec.json.decode, lines)]
            late = await self._late_answers(context_id, messages)
            for message, line in zip(messages, lines, strict=True):
                exchanges.note(message, late.get(seq := message["seq"], 0))
                if seq in exchanges.seqs:
                    sizes[seq] = len(line)
        return sizes

    async def _has_user(self, fork_id: str, selector: Selector) -> bool:
        with suppress(ContextNotFound):
            metadata = (await self.reads.get_context(fork_id)).metadata
            if selector.narrows_to(metadata):
                is_named = MEMBER + selector.user in metadata
                return is_named or bool(await self.said_by(fork_id, selector.user, set()))
        return False

    async def _erase_exchanges(
        self, context_id: str, user: str, actor: Actor, on_progress: Callable[[], None]
    ) -> set[int]:
        erased = set[int]()
        takes_batches = await self.memberships.feature_level.has(MEMBERS_LEVEL)
        with suppress(ContextNotFound):
            with suppress(ContextTombstoned):  # Only before the upgrade is finalized.
                await self.memberships.change(context_id, [], [user])
            # A turn that is running may write another step until its question is erased.
            questions = set[str]()
            while sizes := await self.said_by(context_id, user, questions):
                for seqs in _batches(sizes, BATCH_MESSAGES_MAX if takes_batches else 1):
                    if takes_batches:
                        await self.erasures.erase_messages(context_id, seqs, actor)
                    else:
                        await self.erasures.erase_message(context_id, seqs[0], actor)
                    erased.update(seqs)
                    on_progress()
        return erased

    async def _late_answers(self, context_id: str, messages: list[Message]) -> dict[int, int]:
        """An answer that was appended with its window may have come after somebody's question."""
        seqs = [at["seq"] for at in messages if "window_version" in at and STEP_OF not in at]
        # A node of 0.6 does not know the call.
        if not (seqs and await self.memberships.feature_level.has(MEMBERS_LEVEL)):
            return {}
        return await self.erasures.late_answers(context_id, seqs)


def _batches(sizes: Mapping[int, int], messages_max: int) -> Iterator[list[int]]:
    """Yield the seqs, the newest first, so that a retry still finds an answer by its question."""
    batch, batch_bytes = list[int](), 0
    for seq in sorted(sizes, reverse=True):
        if batch and (len(batch) == messages_max or batch_bytes + sizes[seq] > BATCH_BYTES_MAX):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(seq)
        batch_bytes += sizes[seq]
    yield batch
