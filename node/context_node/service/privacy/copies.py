"""Erases messages together with their copies in the forks of the same owner.

A user who erases a password does not think of the forks that they have made, or of the link that
they have once shared. A chat without an owner reaches only its public forks, because the others
may belong to anybody.
"""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from msgspec.structs import replace

from context_node.service.privacy.message_erasures import Erasing, MessageErasures
from context_node.service.reads.lists import Lists
from context_node.service.reads.reads import Reads
from context_node.state.api.errors import ContextNotFound
from context_node.state.api.requests import FORKED_AT_SEQ, FORKED_FROM, ListContexts
from context_node.state.api.views import ContextView
from context_node.state.shard.audit import Actor
from context_node.state.shard.members import OWNER, VISIBILITY, user_id


@dataclass(frozen=True, slots=True)
class Copies:
    """If a method fails, call it again to complete the erasure."""

    erasures: MessageErasures
    reads: Reads
    lists: Lists

    async def erase(
        self,
        context_id: str,
        seqs: Sequence[int],
        prefix: str,
        actor: Actor,
        on_progress: Callable[[], None],
    ) -> tuple[Erasing, set[str]]:
        """Erase messages in this order, also in the forks under `prefix` that have the same
        owner. Returns the outcome in the context itself, and the ids of those forks."""
        derived, reached = set[int](), set[str]()
        for seq in seqs:
            result = await self.erasures.erase_message(context_id, seq, actor)
            derived.update(result.derived)
            on_progress()
        source = await self.reads.get_context(context_id)
        has_owner = user_id(source.metadata.get(OWNER)) is not None
        async for fork, last_seq in self._forks(source, prefix, max(seqs), {context_id}):
            if has_owner or fork.metadata.get(VISIBILITY) == "public":
                reached.add(fork.id)
                for seq in (each for each in seqs if each <= last_seq):
                    with suppress(ContextNotFound):
                        await self.erasures.erase_message(fork.id, seq, actor)
                    on_progress()
        return replace(result, derived=sorted(derived)), reached

    async def _forks(
        self, source: ContextView, prefix: str, last_seq: int, seen: set[str]
    ) -> AsyncIterator[tuple[ContextView, int]]:
        """Yield the forks of the same owner and their forks, each with the last seq that it has
        copied."""
        owner = user_id(source.metadata.get(OWNER))
        request = ListContexts(prefix, "any", {FORKED_FROM: source.id}, limit=1_000)
        async for fork in self.lists.all_contexts(request):
            copied_seq = fork.metadata.get(FORKED_AT_SEQ)
            is_own = user_id(fork.metadata.get(OWNER)) == owner
            # An older one comes from an earlier context with the same id.
            is_own &= fork.created_at >= source.created_at
            if is_own and type(copied_seq) is int and fork.id not in seen:
                seen.add(fork.id)
                yield fork, min(last_seq, copied_seq)
                async for later in self._forks(fork, prefix, min(last_seq, copied_seq), seen):
                    yield later
