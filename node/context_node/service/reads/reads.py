"""Reads a context's settings and its message history, either page by page or as a full export.

Messages are returned as their stored JSON bytes, without being decoded.
"""

from bisect import bisect_right
from collections.abc import AsyncIterator, Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate

from context_node.admission.scheduler import LARGE_WORK_BYTES, reserve_memory
from context_node.cluster.replication.replica import Replica
from context_node.service.chosen_branch import find_for_history, find_on_chosen_branch
from context_node.service.history import HistoryReader, with_export_marks, with_patches
from context_node.service.lookups import describe_context, find_context, find_seq
from context_node.service.routing import On, Operations, read
from context_node.state.api.context_keys import ContextKey
from context_node.state.api.errors import ContextNotFound
from context_node.state.api.requests import Shown
from context_node.state.api.views import ContextView, Page
from context_node.state.apply.checks import check_seq
from context_node.state.shard.branches import Branch, Tree
from context_node.state.shard.context import BodyRow, Context, ContextMeta
from context_node.state.shard.shard_state import not_found
from context_windows.window.ranges import Range

PAGE_BYTES_MAX = 8 << 20
"""A page of messages is cut short once it reaches this many bytes. It always has at least one
message, however large."""

PAGE_SIBLINGS_MAX = 100_000
"""Limits the size of a history page when messages have been edited or regenerated many times.

For each such message, the page lists the seqs of all its versions. The page is cut short if these
lists hold more than this many seqs in total.
"""

EXPORT_BYTES = 1 << 20
"""About how many bytes of messages are read and sent at a time when a chat is exported."""


@dataclass(kw_only=True, eq=False)
class Reads(Operations):
    """The operations that read a context or its messages. Each raises `ContextNotFound` for an
    unknown context.

    By default, a read sees every acknowledged write. With `local=N`, the result may be stale, but
    is no older than version N of the context.
    """

    histories: HistoryReader
    discover_drafts: Callable[[Replica, Context, Iterable[BodyRow]], None]
    """Gets the rows of each page. A draft that a fork has copied is found only when it is read."""

    @read(On.SHARD_REPLICA)
    async def get_context(self, context_id: str, local: int | None = None) -> ContextView:
        """Return a context's settings and status, without its messages.

        By default the result is up to date. To allow a stale read from this node's replica, set
        `local` to the oldest version of the context that is acceptable.
        """
        # The version and the size are the window's, but a local read must work without a leader.
        find = find_on_chosen_branch if local is None else find_for_history
        return describe_context(*await find(self, context_id, local), has_preamble=True)

    @read(On.SHARD_REPLICA)
    async def page(
        self,
        context_id: str,
        from_seq: int | None,
        limit: int,
        descending: bool,
        local: int | None = None,
        branch: Shown = "active",
        is_shared: bool = False,
    ) -> Page:
        """Return a page of up to `limit` messages from a chat's history.

        Args:
            from_seq: Where to start. A negative number counts from the end. None means the
                first message, or the newest if `descending`.
            local: The oldest version of the chat that the caller accepts from a lagging
                replica. None requires the latest data.
            branch: Which messages to show if the chat has edits or regenerated answers.
            is_shared: Return only messages that may be recalled into the user's other chats.
        """
        replica, context = await find_for_history(self, context_id, local)
        shown = context.meta.shared() if is_shared else shown_branch(context.meta, branch)
        start = from_seq
        if start is None:
            start = shown.head if descending else 1
        elif start < 0:
            start = shown.before(shown.head + 1, -start)[0][0] if shown.head else 1
        ranges = shown.before(start + 1, limit) if descending else shown.after(start - 1, limit)
        return await self._page(replica, context, branch, shown, ranges, descending)

    @read(On.SHARD_REPLICA)
    async def tail(
        self,
        context_id: str,
        offset: int,
        limit: int,
        local: int | None = None,
        branch: Shown = "active",
    ) -> Page:
        """Return the last `limit` messages of a chat, oldest first. `offset` skips that many from
        the end.

        Passing `local=N` allows a possibly stale read from this node's replica, provided that it
        has at least version N of the context.
        """
        replica, context = await find_for_history(self, context_id, local)
        shown = shown_branch(context.meta, branch)
        skipped = shown.before(shown.head + 1, offset)
        ranges = shown.before(skipped[0][0] if skipped else shown.head + 1, limit)
        page = await self._page(replica, context, branch, shown, ranges, True)
        return replace(page, messages=page.messages[::-1])

    async def _page(
        self,
        replica: Replica,
        context: Context,
        branch: Shown,
        shown: Branch,
        ranges: list[Range],
        descending: bool,
    ) -> Page:
        """Read one page of a chat's messages, of up to about `PAGE_BYTES_MAX` bytes. Raises
        `ContextNotFound` if the context is erased meanwhile.

        Args:
            branch: Which variant of an edited chat the client wants, such as "active".
            shown: All seqs of that variant, for finding the previous and next pages.
            ranges: The seqs to read for this page.
        """
        meta = context.meta
        revision = meta.revision
        tree, last_seq = meta.tree, meta.last_seq
        head_seq = shown.head if isinstance(branch, int) else meta.chosen_seq
        read_rows = partial(self.histories.read, replica, context, ranges, descending=descending)
        # Most pages are small, so try without reserving memory first.
        rows = await read_rows(bytes_max=min(LARGE_WORK_BYTES, PAGE_BYTES_MAX))
        if sum([len(body) for _, body in rows]) >= LARGE_WORK_BYTES:
            rows.clear()  # Many requests may wait here.
            await reserve_memory(min(PAGE_BYTES_MAX, meta.history.size_bytes))
            rows = await read_rows(bytes_max=PAGE_BYTES_MAX)
        if not rows:
            if ranges:
                raise not_found(context.id)
            return Page([], last_seq, None, head_seq, previous=None, next=None, siblings={})
        siblings = tree.siblings(sorted([seq for seq, _ in rows]))
        if sum(map(len, siblings.values())) > PAGE_SIBLINGS_MAX:
            counts = list(accumulate(len(siblings.get(seq, ())) for seq, _ in rows))
            rows = rows[: max(1, bisect_right(counts, PAGE_SIBLINGS_MAX))]
            siblings = tree.siblings(sorted([seq for seq, _ in rows]))
        oldest, newest = sorted((rows[0][0], rows[-1][0]))
        older, newer = shown.before(oldest, 1), shown.after(newest, 1)
        following = older if descending else newer
        rows = list(with_patches(replica, context, rows))
        # If the context has changed, these rows may show an answer as unfinished although it has
        # just ended.
        if replica.context(context.id) is context and context.meta.revision == revision:
            self.discover_drafts(replica, context, rows)
        return Page(
            messages=[body for _, body in rows],
            last_seq=last_seq,
            next_seq=following[0][0] if following else None,
            head_seq=head_seq,
            previous=oldest if older else None,
            next=newest if newer else None,
            siblings=siblings,
        )

    @read(On.SHARD_REPLICA)
    async def find_seq(self, context_id: str, message_id: str, local: int | None = None) -> int:
        """Look up a message's seq by its client-assigned id. Raises `MessageNotFound`.

        To allow a possibly stale read from this node's replica, set `local` to the oldest version
        of the context that you accept.
        """
        replica, context = await find_context(self.shards, context_id, local)
        return find_seq(replica, context, message_id)

    async def export(
        self, context_id: str, has_all: bool = True, has_omitted: bool = False
    ) -> AsyncIterator[bytes]:
        """Stream a context's history as JSON Lines.

        Messages appended during the export are left out. The stream ends early if the context is
        erased.

        Args:
            has_all: Include the old versions of edited and regenerated messages.
            has_omitted: If the chat is a partial copy of another, include a placeholder for each
                message that was not copied.
        """
        # Nothing is yielded until the first read has succeeded, so that its error can still become
        # the response.
        view = await self.get_context(context_id)
        first, last = 1, view.last_seq if has_all else view.head_seq
        while first <= last:
            try:
                messages, newest = await self.export_chunk(
                    context_id, int(view.incarnation), first, last, has_all, has_omitted
                )
            except ContextNotFound:
                return
            first = newest + 1
            if messages:
                yield b"".join([line for message in messages for line in (message, b"\n")])

    @read(On.SHARD_REPLICA)
    async def export_chunk(
        self,
        context_id: str,
        incarnation: int,
        first: int,
        last: int,
        has_all: bool,
        has_omitted: bool,
    ) -> tuple[list[bytes], int]:
        """Read the next batch of messages for an export. Returns `(messages as JSON, last seq
        read)`.

        Reading starts at seq `first`, and stops at `last` or after about `EXPORT_BYTES`. Raises
        `ContextNotFound` if the context has been erased.

        Args:
            incarnation: Tells the context apart from a later one with the same id.
            has_all: Include messages that were replaced by an edit or a regenerated answer.
            has_omitted: If the chat is a partial copy of another, include the placeholders for the
                messages that were left out.
        """
        replica, context = await find_context(self.shards, context_id)
        if not ContextKey(context_id, incarnation).matches(context.key):
            raise not_found(context_id)
        ranges = (Tree() if has_all else context.meta.tree).branch(last).between(first, last)
        rows = await self.histories.read(replica, context, ranges, bytes_max=EXPORT_BYTES)
        if not rows:
            if replica.context(context_id) is context:
                raise AssertionError(f"messages {first} to {last} are missing")
            raise not_found(context_id)  # it was purged during the read
        own = [row for row in rows if has_omitted or not context.meta.tree.omits(row[0])]
        marked = with_export_marks(context, with_patches(replica, context, own))
        return [body for _, body in marked], rows[-1][0]


def shown_branch(meta: ContextMeta, branch: Shown) -> Branch:
    """Return the seqs of the messages that a request's `branch` parameter selects. Edits and
    regenerated answers give a chat several branches.

    - `active`: the current conversation.
    - `visible`: the same, without the messages that are hidden from the model or lack its guard.
    - `all`: every message.
    - A seq: the newest branch through that message. Raises `MessageNotFound` if it is unknown.
    """
    if isinstance(branch, int):
        check_seq(meta, branch)
        return meta.tree.branch(meta.tree.newest_leaf(branch, meta.last_seq))
    if branch == "visible":
        return meta.readable()
    return Tree().branch(meta.last_seq) if branch == "all" else meta.chosen_branch
