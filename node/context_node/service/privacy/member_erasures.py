"""Erases what a user has said in the chats of others, and the answers to it."""

from collections.abc import AsyncGenerator, Callable, Container, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field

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
from context_node.state.api.views import ContextView
from context_node.state.shard.audit import Actor
from context_node.state.shard.members import MEMBER, MEMBERS_LEVEL
from context_node.storage.errors import StorageError

BATCH_MESSAGES_MAX, BATCH_BYTES_MAX = 1_000, 4 << 20
"""The most messages that one log entry erases, and their size. Other requests wait meanwhile."""

PAGE_CHATS = 50
"""After this many chats, a request ends with a cursor, so that its client does not time out."""


@dataclass(slots=True)
class MemberPage:
    """What one request has erased of a member."""

    chats: list[str] = field(default_factory=list)
    threads: list[str] = field(default_factory=list)
    """The chats whose LangGraph checkpoints may keep some text."""
    has_more: bool = False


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
        return sorted({view.id async for view in self._marked(selector, limit=1_000)})

    async def erase(
        self, selectors: Sequence[Selector], actor: Actor, on_progress: Callable[[], None]
    ) -> MemberPage:
        """Erase a member from some of `chats_of`, whoever owns them. `selectors` has one for each
        of their ids. A chat that is done no longer names the member, so the next call needs no
        position, and finds the forks that were made meanwhile. Raises `OutcomeUnknown` after trying
        a page, if one of its chats fails."""
        page = MemberPage()
        for selector in selectors:
            if not page.has_more:
                await self._erase_id(selector, page, actor, on_progress)
        return page

    async def _erase_id(
        self, selector: Selector, page: MemberPage, actor: Actor, on_progress: Callable[[], None]
    ) -> None:
        done = set[str]()
        while views := await self._next_chats(selector, done):
            # Before the upgrade is finalized, a deleted chat would be found again and again. And
            # only the last response has advice about threads.
            is_full = len(page.chats) >= PAGE_CHATS and not page.threads
            if is_full and await self.memberships.feature_level.has(MEMBERS_LEVEL):
                page.has_more = True
                break
            erased = await self._erase_texts(views, selector, actor, on_progress)
            page.threads += await self.threads.erase_in_threads(erased, actor, on_progress)
            # The member's id leaves last, so that a retry finds the chats by it.
            for context_id in erased:
                with suppress(ContextNotFound):
                    await self.memberships.forget(context_id, selector.user, actor)
                on_progress()
            await self.descendants.cancel_forks(erased)
            done.update(erased)
            page.chats = sorted({*page.chats, *erased})

    async def _marked(self, selector: Selector, limit: int) -> AsyncGenerator[ContextView]:
        # A member who leaves meanwhile moves from the first list to the second.
        for value in ("true", "false") if selector.user else ():
            wanted = {**selector.other_fields, MEMBER + selector.user: value}
            request = ListContexts(selector.prefix, "any", wanted, limit=limit)
            async for view in self.lists.all_contexts(request):
                if selector.narrows_to(view.metadata):
                    yield view

    async def _next_chats(self, selector: Selector, done: Container[str]) -> list[ContextView]:
        found: dict[str, ContextView] = {}
        async with aclosing(self._marked(selector, PAGE_CHATS)) as views:
            async for view in views:
                if view.id not in done:
                    found[view.id] = view
                if len(found) == PAGE_CHATS:
                    break
        return [*found.values()]

    async def _erase_texts(
        self,
        views: list[ContextView],
        selector: Selector,
        actor: Actor,
        on_progress: Callable[[], None],
    ) -> dict[str, set[int]]:
        """Return the erased seqs of each of these chats, and of their unmarked forks."""
        erased, failures = dict[str, set[int]](), list[Failure]()
        for view in views:
            try:
                for context_id in [view.id, *await self._unmarked_forks(view, selector)]:
                    seqs = await self._erase_exchanges(
                        context_id, selector.user, actor, on_progress
                    )
                    erased.setdefault(context_id, set()).update(seqs)
            except (ApiError, StorageError) as error:
                failures.append(error)
            on_progress()
        if failures:
            raise OutcomeUnknown(
                "The erasure has not reached all chats that the user has joined; send it again.",
                retry_after_s=1,
            ) from failures[0]
        return erased

    async def _unmarked_forks(self, view: ContextView, selector: Selector) -> list[str]:
        """Return the forks that have a member's messages without naming the member. Only release
        0.6 has made such forks, so a fork with an ancestry has none of its own."""
        found = list[str]()
        if not (view.ancestry and view.ancestry.ancestors):
            with suppress(ContextNotFound):
                reach = await self.descendants.find(view.id, selector.prefix)
                reach.require_complete()
                found += [fork.id for fork in reach.forks if await self._hides(fork.id, selector)]
        return found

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

    async def _hides(self, fork_id: str, selector: Selector) -> bool:
        with suppress(ContextNotFound):
            metadata = (await self.reads.get_context(fork_id)).metadata
            if selector.narrows_to(metadata) and MEMBER + selector.user not in metadata:
                return bool(await self.said_by(fork_id, selector.user, set()))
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
