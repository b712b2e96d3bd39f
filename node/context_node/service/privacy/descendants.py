"""Finds the forks of a context, and their forks, and carries a change to those of its owner.

    await erase_in(context_id)  # The context itself comes first.
    reach = await descendants.for_each_own(context_id, prefix, lambda fork: erase_in(fork.id))
    reach.require_complete()

A fork that is being copied is not listed yet. So before each search, the unfinished copies of the
contexts that have changed are cancelled, and start over from the changed state. A copy that has not
reached its shard yet notices the change by itself (`_unchanged` in `transfer/forks.py`).
"""

from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from context_node.admission.scheduler import gather_all
from context_node.service.feature_level import FeatureLevel
from context_node.service.files.files import Files
from context_node.service.older_data import forks as older_forks
from context_node.service.privacy.purged_forks import PurgedForks
from context_node.service.reads.lists import Lists
from context_node.service.reads.reads import Reads
from context_node.state.api.ancestry import ANCESTRY_LEVEL, NO_ANCESTRY, EarlierSource
from context_node.state.api.errors import ApiError, ContextNotFound, OutcomeUnknown, Unavailable
from context_node.state.api.requests import ListContexts
from context_node.state.api.views import ContextView
from context_node.state.shard.fork_sources import ForkSource, ForkTask, fork_source
from context_node.state.shard.members import OWNER, is_public, user_id
from context_node.storage.errors import StorageError

SEARCHES_MAX = 8
"""How often one call searches for forks, while each search finds forks of those that it has just
changed."""

Failure = ApiError | StorageError


@dataclass(frozen=True, slots=True)
class Descendant:
    """A fork of a context, or a fork of one of its forks."""

    id: str
    last_seq: int
    """The last seq that it has inherited from the context."""
    is_own: bool
    """Whether it has the context's owner. A fork without an owner counts if it is public or a
    deletion has closed it, as when a chat was shared before its user had signed in. Any other may
    belong to anybody."""
    inherited: Mapping[str, int]
    """The last seq that it has from the context and from each existing fork between them, by id.
    Its nearest ancestor is last."""
    uid: str

    def inherited_of(self, seqs: Mapping[str, Collection[int]]) -> set[int]:
        """Return which of these messages it has inherited. `seqs` are by their context's id."""
        limits = self.inherited.items()
        return {seq for id, last_seq in limits for seq in seqs.get(id, ()) if seq <= last_seq}


@dataclass(slots=True)
class Reach:
    """The descendants that a search has found, and the places where something has failed."""

    forks: list[Descendant] = field(default_factory=list)
    """Each comes after its ancestors."""
    failed: dict[str, Failure] = field(default_factory=dict)
    """The forks whose action has failed, by id."""
    failed_shards: dict[int, Failure] = field(default_factory=dict)
    """The shards that could not be searched, and may have more forks."""

    def require_complete(self) -> None:
        """Raise `OutcomeUnknown` if anything has failed. It names no fork, because the caller may
        lack the right to read them."""
        for error in (*self.failed.values(), *self.failed_shards.values()):
            raise OutcomeUnknown(
                "The change has not reached all forks, because some are unavailable. Send the"
                " request again.",
                retry_after_s=1,
            ) from error


@dataclass(frozen=True, slots=True)
class Descendants:
    """Only forks whose ids begin with `prefix` are found. A shard that fails does not end a search
    of the others, and is reported in the `Reach`."""

    reads: Reads
    lists: Lists
    files: Files
    feature_level: FeatureLevel
    purged_forks: PurgedForks

    async def find(self, context_id: str, prefix: str) -> Reach:
        """Return a context's descendants, and make its unfinished forks start over. Raises
        `ContextNotFound`."""
        reach, source = Reach(), await self._source(context_id)
        reach.forks = await self._search(source, prefix, [source.id], reach)
        return reach

    async def own_forks(self, context_id: str, prefix: str) -> list[Descendant]:
        """Return the finished descendants that `is_own`, parents first, and change nothing. Raises
        `ContextNotFound`, or the error of a shard that cannot be searched."""
        reach = Reach()
        forks = await self._search(await self._source(context_id), prefix, [], reach)
        for error in reach.failed_shards.values():
            raise error
        return [fork for fork in forks if fork.is_own]

    async def nearest_forks(self, source: ForkSource, prefix: str) -> list[Descendant]:
        """Return the descendants of a purged context that have no existing ancestor below it,
        whoever owns them. Raises `OutcomeUnknown`."""
        reach = Reach()
        forks = await self._search(source, prefix, [source.id], reach)
        reach.require_complete()
        return [fork for fork in forks if len(fork.inherited) == 1]

    async def cancel_forks(self, source_ids: Collection[str]) -> None:
        """Make the unfinished forks of these contexts start over. Raises `OutcomeUnknown`."""
        reach = Reach()
        await self._in_shards(partial(self.files.cancel_forks, source_ids=[*source_ids]), reach)
        reach.require_complete()

    async def for_each_own(
        self, context_id: str, prefix: str, action: Callable[[Descendant], Awaitable[object]]
    ) -> Reach:
        """Run `action` on each descendant that `is_own`, one at a time and parents first. Call this
        after the context itself has changed. Raises `ContextNotFound`.

        An action that fails does not stop the others. One that raises `ContextNotFound` counts as
        done, because its fork has been purged.
        """
        return await self.for_each_own_of(await self._source(context_id), prefix, action)

    async def for_each_own_of(
        self, source: ForkSource, prefix: str, action: Callable[[Descendant], Awaitable[object]]
    ) -> Reach:
        """As `for_each_own`, for a context that may be gone."""
        reach, changed, known = Reach(), [source.id], set[str]()
        settled = set[str]()  # A fork that these get from now on has the change from the start.
        for _ in range(SEARCHES_MAX):
            found = await self._search(source, prefix, changed, reach)
            new = [fork for fork in found if fork.id not in known]
            known.update(fork.id for fork in new)
            reach.forks += new
            own = [fork for fork in new if fork.is_own]
            for fork in own:
                try:
                    await action(fork)
                except ContextNotFound:
                    pass
                except (ApiError, StorageError) as error:
                    reach.failed[fork.id] = error
            # Only a fork that lacked the change can have passed the old state on meanwhile.
            if all([*fork.inherited][-1] in settled for fork in own):
                return reach
            settled.update(changed)
            changed = [fork.id for fork in own]
        reach.failed |= dict.fromkeys(changed, Unavailable("Its forks keep being forked."))
        return reach

    async def _source(self, context_id: str) -> ForkSource:
        return _as_source(await self.reads.get_context(context_id))

    async def _search(
        self, source: ForkSource, prefix: str, changed: Collection[str], reach: Reach
    ) -> list[Descendant]:
        await self._in_shards(partial(self.files.cancel_forks, source_ids=[*changed]), reach)
        # A node of the previous release would ignore the filter by ancestor.
        has_records = await self.feature_level.has(ANCESTRY_LEVEL)
        tree = _Tree(source)
        if has_records:  # Before the lists, which show what a task has recorded once it has ended.
            for tasks in await self._in_shards(self.purged_forks.purged_forks_in_shard, reach):
                tree.add_purged([task for task in tasks or () if task.source.id.startswith(prefix)])
        for parent in tree.walk():
            if has_records and (parent.id, parent.uid) not in tree.in_family:
                family = ListContexts(prefix, "any", ancestor=(parent.root_id, parent.id))
                tree.add_family(parent.root_id, await self._list(family, reach))
            # This takes a search for each fork, so it leaves out the many that others may have.
            if parent.owner in (source.owner, None) or parent in tree.purged:
                for view in await self._list(older_forks.candidates(parent.id, prefix), reach):
                    if (seq := older_forks.inherited_seq(view, parent.created_at)) is not None:
                        tree.add_child(parent, view, seq)
        return tree.descendants

    async def _list(self, request: ListContexts, reach: Reach) -> list[ContextView]:
        found = await self._in_shards(partial(self.lists.all_in_shard, request=request), reach)
        return sorted((view for views in found for view in views or ()), key=lambda view: view.id)

    async def _in_shards[Result](
        self, call: Callable[[int], Awaitable[Result]], reach: Reach
    ) -> list[Result | None]:
        """Call each shard that has not failed yet."""

        async def attempt(shard: int) -> Result | None:
            try:
                return None if shard in reach.failed_shards else await call(shard)
            except (ApiError, StorageError) as error:
                reach.failed_shards[shard] = error
                return None

        return await gather_all(map(attempt, range(self.lists.shards.count)))


class _Child(NamedTuple):
    fork: ContextView | ForkSource
    """A `ForkSource` stands for a purged fork that has not handed its sources on yet."""
    seq: int
    """The last seq that it has inherited from its parent."""


class _Tree:
    """The descendants of a context. Each is a child of its nearest ancestor that still exists."""

    def __init__(self, source: ForkSource) -> None:
        self.descendants: list[Descendant] = []
        self.in_family: set[tuple[str, str]] = set()
        """The ids and uids of the forks whose recorded descendants have been added."""
        self.purged: set[ForkSource] = set()
        self._source = source
        self._children: defaultdict[tuple[str, str], list[_Child]] = defaultdict(list)
        self._by_source: defaultdict[str, list[tuple[EarlierSource, _Child]]] = defaultdict(list)
        self._existing = {(source.id, source.uid)}

    def add_family(self, root_id: str, views: Collection[ContextView]) -> None:
        """Add the recorded descendants of a context that has this root."""
        self._existing.update((view.id, (view.ancestry or NO_ANCESTRY).uid) for view in views)
        for view in views:
            ancestry = view.ancestry or NO_ANCESTRY
            if ancestry.root_id(view.id) == root_id:
                self.in_family.add((view.id, ancestry.uid))
            self._add_by_sources(view, ancestry.earlier_sources)
            for ancestor in reversed(ancestry.ancestors):
                if (key := (ancestor.id, ancestor.uid)) in self._existing:
                    self._children[key].append(_Child(view, ancestor.seq))
                    break

    def add_purged(self, tasks: Collection[ForkTask]) -> None:
        for task in tasks:
            self.purged.add(task.source)
            self._add_by_sources(task.source, task.earlier_sources)

    def _add_by_sources(
        self, fork: ContextView | ForkSource, sources: Collection[EarlierSource]
    ) -> None:
        for source in sources:
            self._by_source[source.id].append((source, _Child(fork, source.seq)))

    def _children_of(self, parent: ForkSource) -> list[_Child]:
        named = self._by_source[parent.id]
        earlier = [child for source, child in named if source.forked_at >= parent.created_at]
        return [*self._children[parent.id, parent.uid], *earlier]

    def add_child(self, parent: ForkSource, view: ContextView, seq: int) -> None:
        self._children[parent.id, parent.uid].append(_Child(view, seq))

    def walk(self) -> Iterator[ForkSource]:
        """Yield the context and its descendants. The children of each are read when the caller
        resumes, so it can add them first."""
        source = self._source
        seen = set[tuple[str, str]]()  # Metadata and imports can form a circle.
        # Each entry has what it has inherited, and whether it stands for a purged fork.
        pending = deque([(source, dict[str, int](), False)])
        while pending:
            parent, above, is_purged = pending.popleft()
            self._existing.add((parent.id, parent.uid))
            yield parent
            for child, seq in self._children_of(parent):
                fork = child if isinstance(child, ForkSource) else _as_source(child)
                if fork.id == source.id or (fork.id, fork.uid) in seen:
                    continue
                seen.add((fork.id, fork.uid))
                inherited = {id: min(last, seq) for id, last in above.items()}
                if not is_purged:
                    inherited[parent.id] = seq
                if not isinstance(child, ForkSource):
                    is_own, last_seq = _is_own(child, source), inherited[source.id]
                    self.descendants.append(
                        Descendant(fork.id, last_seq, is_own, inherited, fork.uid)
                    )
                pending.append((fork, inherited, isinstance(child, ForkSource)))


def _as_source(view: ContextView) -> ForkSource:
    return fork_source(view.id, view.ancestry or NO_ANCESTRY, view.metadata, view.created_at)


def _is_own(fork: ContextView, source: ForkSource) -> bool:
    is_shared = is_public(fork.metadata) or bool((fork.ancestry or NO_ANCESTRY).closed_by)
    owner = user_id(fork.metadata.get(OWNER))
    return is_shared if owner is None else owner == source.owner
