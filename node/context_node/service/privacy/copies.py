"""Erases messages together with their copies in the forks of the same owner.

A user who erases a password does not think of the forks that they have made, or of the link that
they have once shared. An erasure travels only from a context to its forks, never to its source.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from msgspec.structs import replace

from context_node.service.privacy.descendants import Descendant, Descendants, Failure
from context_node.service.privacy.message_erasures import Erasing, MessageErasures
from context_node.service.privacy.threads import Threads
from context_node.state.api.errors import ApiError, ContextNotFound, MessageNotFound
from context_node.state.shard.audit import Actor
from context_node.storage.errors import StorageError

FORKS_MAX = 100
"""How many of the forks that keep an erased message are reported."""


@dataclass(frozen=True, slots=True)
class ErasedCopies:
    """The outcome of an erasure."""

    erasing: Erasing
    """The outcome in the context itself."""
    other_forks: list[str]
    """The ids of the forks that are not the owner's, and may still have the last message."""
    has_all_forks: bool
    threads: list[str]
    """The ids of the chats whose LangGraph checkpoints may still have an erased message."""


@dataclass(frozen=True, slots=True)
class Copies:
    """If a method fails, call it again to complete the erasure."""

    erasures: MessageErasures
    descendants: Descendants
    threads: Threads

    async def erase(
        self,
        context_id: str,
        seqs: Sequence[int],
        prefix: str,
        actor: Actor,
        on_progress: Callable[[], None],
    ) -> ErasedCopies:
        """Erase messages in this order, also in the owner's forks under `prefix`.

        Raises `ContextNotFound` or `MessageNotFound` if the context lacks a message. Any other
        error is raised after all forks have been tried.
        """
        erased: defaultdict[str, set[int]] = defaultdict(set)

        async def erase_one(id: str, seq: int) -> Erasing:
            result = await self.erasures.erase_message(id, seq, actor)
            erased[id].update(result.derived, result.copies)
            on_progress()
            return result

        # An earlier call may have erased other steps of the answer here, and failed in a fork.
        # Their tombstones need not show that they belong to this erasure, so all are passed on.
        earlier: dict[str, set[int]] = {}

        async def erase_in_fork(fork: Descendant) -> None:
            if not earlier:
                earlier[context_id] = {*await self.erasures.erased_in(context_id)} - {0}
            earlier[fork.id] = {*await self.erasures.erased_in(fork.id)} - {0}
            missed = fork.inherited_of(earlier) - earlier[fork.id]
            for seq in sorted(fork.inherited_of(erased) | missed, reverse=True):
                # A fork of another branch never had the message.
                with suppress(MessageNotFound):
                    await erase_one(fork.id, seq)

        results: list[Erasing] = []
        failure: Failure | None = None
        erased[context_id].update(seqs)
        try:
            for seq in seqs:
                results.append(await erase_one(context_id, seq))
        except ContextNotFound, MessageNotFound:
            raise
        except (ApiError, StorageError) as error:
            failure = error
        reach = await self.descendants.for_each_own(context_id, prefix, erase_in_fork)
        # The search for a thread needs all shards.
        searched = {} if reach.failed_shards else erased
        threads = await self.threads.erase_in_threads(searched, actor, on_progress)
        if failure is not None:
            raise failure
        reach.require_complete()
        derived = sorted({seq for result in results for seq in result.derived})
        others = {at.id: at for at in reach.forks if not at.is_own and at.inherited_of(erased)}
        # An erasure in one of these goes on to its own forks, or lists them.
        first = [fork for fork in others.values() if others.keys().isdisjoint(fork.inherited)]
        # In a fork that has only an earlier copy, this seq is another message.
        ids = sorted(fork.id for fork in first if seqs[-1] <= fork.last_seq)[:FORKS_MAX]
        erasing = replace(results[-1], derived=derived)
        return ErasedCopies(erasing, ids, len(ids) == len(first), threads)
