"""Reads all branches of a chat as UI messages, without holding the whole chat.

`read_outline` finds out which stored messages belong together, and keeps none of their content.
`read_batch` then reads a few UI messages at a time.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

from context_node.admission.scheduler import in_thread, in_thread_if
from context_node.service.answers.content.groups import grouped
from context_node.service.answers.content.rows import Row
from context_node.service.pages.page_reads import THREAD_ABOVE_BYTES, Viewer, rows_of
from context_node.service.pages.ui_messages import UiMessage, ui_message, with_calls_closed
from context_node.service.reads.reads import Reads
from context_node.state.api.errors import MessageNotFound, TooLarge
from context_node.state.api.views import ContextView, TurnView
from context_windows.messages.audience import WITHDRAWN

TREE_BYTES_MAX, TREE_ROWS_MAX = 64 << 20, 50_000
"""No page could hold more than these stored messages."""

BATCH_BYTES = 512 << 10
"""A batch ends with the UI message that reaches this size."""

ROWS_PER_READ = 500

_TOO_LARGE: Final = "This chat is too large to load whole. Read it in pages."
_SHAPE: Final[tuple[str, ...]] = "type", "toolCallId", "state"
"""The fields of a part by which `grouped` goes."""
_EMPTY: Final[dict[Any, Any]] = {}


class Node(NamedTuple):
    """The place of one UI message in the tree."""

    id: str
    parent_id: str | None
    seqs: list[int]
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Outline:
    """The UI messages of all branches. Each comes after its parent."""

    batches: list[list[Node]]
    """There is at least one, which may be empty."""
    head_id: str | None
    siblings: dict[int, list[int]]


class Batch(NamedTuple):
    messages: list[tuple[str | None, UiMessage]]
    """Each with the id of its parent."""
    file_keys: set[str]


async def read_outline(reads: Reads, view: ContextView, viewer: Viewer) -> Outline:
    """Raises `ContextNotFound`, and `TooLarge` for a chat that no page could hold."""
    if view.last_seq > TREE_ROWS_MAX:
        raise TooLarge(_TOO_LARGE)
    rows, siblings, start, size = list[Row](), dict[int, list[int]](), 1, 0
    while True:
        page = viewer.redact(await reads.page(view.id, start, ROWS_PER_READ, False, branch="all"))
        size += sum(map(len, page.messages))
        if size > TREE_BYTES_MAX:
            raise TooLarge(_TOO_LARGE)
        rows += map(_without_content, await rows_of(page, viewer))
        siblings |= page.siblings
        if page.next is None:
            return await in_thread(_outline, rows, page.head_seq, siblings)
        start = page.next + 1


async def read_batch(
    reads: Reads, view: ContextView, viewer: Viewer, outline: Outline, nodes: Sequence[Node]
) -> Batch:
    """Read one of the outline's batches. Raises `ContextNotFound` and `MessageNotFound`."""
    rows, lacking = dict[int, Row](), {seq for node in nodes for seq in node.seqs}
    while lacking:
        first = last = min(lacking)
        while last + 1 in lacking and last + 1 - first < ROWS_PER_READ:
            last += 1
        page = await reads.page(view.id, first, last + 1 - first, False, branch="all")
        rows |= {row.seq: row for row in await rows_of(viewer.redact(page), viewer)}
        if first not in rows:
            raise MessageNotFound(f"There is no message {first}.", seq=first)
        lacking -= rows.keys()

    def convert() -> Batch:
        turn, siblings = view.turn or None, outline.siblings
        messages = [(node.parent_id, _message(node, rows, turn, siblings)) for node in nodes]
        return Batch(messages, {row.file_key for row in rows.values() if row.file_key})

    is_large = sum([node.size_bytes for node in nodes]) > THREAD_ABOVE_BYTES
    return await in_thread_if(is_large, convert)


def _without_content(row: Row) -> Row:
    parts = [{name: part[name] for name in _SHAPE if name in part} for part in row.parts]
    results = [replace(result, fields=_EMPTY, files=[]) for result in row.results]
    metadata = {WITHDRAWN: ""} if row.is_withdrawn else _EMPTY  # `grouped` goes by that too.
    return replace(row, metadata=metadata, time="", parts=parts, results=results, texts=_EMPTY)


def _outline(rows: Sequence[Row], head_seq: int, siblings: dict[int, list[int]]) -> Outline:
    """Group the active branch first. Each other branch adds the groups that begin on it, so what a
    retry has left of an answer is no variant of it."""
    by_seq = {row.seq: row for row in rows}
    parents = {row.parent for row in rows}
    leaves = [row.seq for row in reversed(rows) if row.seq not in parents]
    nodes: dict[int, Node] = {}
    last_ids: dict[int, str | None] = {0: None}
    """For each seq that is placed: the newest UI message that has begun up to there."""
    for leaf in [head_seq, *leaves]:
        branch = list(_up_to_known(by_seq, leaf, last_ids))[::-1]
        if not branch:
            continue
        last_id, fork = last_ids.get(branch[0].parent), by_seq.get(branch[0].parent)
        begun = {group[0].seq: group for group in grouped(branch)}
        for row in branch:
            is_leftover = fork is not None and row.key is not None and row.key == fork.key
            if row.seq in begun and not is_leftover:
                group = begun[row.seq]
                size = sum([each.size_bytes for each in group])
                nodes[row.seq] = Node(row.id, last_id, [each.seq for each in group], size)
                last_id = row.id
            last_ids[row.seq] = last_id
    batches = _in_batches(nodes[seq] for seq in sorted(nodes))
    return Outline(batches, last_ids.get(head_seq), siblings)


def _up_to_known(by_seq: dict[int, Row], seq: int, known: dict[int, str | None]) -> Iterator[Row]:
    while seq in by_seq and seq not in known:
        yield by_seq[seq]
        seq = by_seq[seq].parent


def _in_batches(nodes: Iterable[Node]) -> list[list[Node]]:
    batches: list[list[Node]] = [[]]
    size = 0
    for node in nodes:
        if size >= BATCH_BYTES:
            batches.append([])
            size = 0
        batches[-1].append(node)
        size += node.size_bytes
    return batches


def _message(
    node: Node, rows: dict[int, Row], turn: TurnView | None, siblings: dict[int, list[int]]
) -> UiMessage:
    group = [rows[seq] for seq in node.seqs]
    message = with_calls_closed(ui_message(group, turn, siblings), group, turn)
    return message | {"id": node.id}  # An erasure since the outline must not orphan its children.
