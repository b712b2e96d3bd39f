"""The newest message may grow: an append with its id replaces it while it is open.

A message is open while it has an unfinished UI part, or if it was appended with `open`. The next
message seals it. Functions change nothing.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

from context_node.contexts.shard.context import ContextMeta, IdRow
from context_node.contexts.shard.message_ids import find_revision
from context_node.contexts.shard.prepared_messages import PreparedMessage
from context_node.contexts.window.items import MARKER
from context_node.contexts.window.units import link
from context_node.contexts.window.window import Window


class Growth(NamedTuple):
    """An append that continues with the open message."""

    position: int
    """The position of the open message in the append. The history has those before it already."""
    former: IdRow | None
    """The row of its id, if the message gets another content. Otherwise new messages follow it."""


def find_growth(
    meta: ContextMeta, messages: Sequence[PreparedMessage], rows: Mapping[str, IdRow]
) -> Growth | None:
    """How an append continues with the open message; None if it does not. `rows` are the known ids
    of the prepared messages."""
    if meta.newest.revision is None:
        return None
    position = len(rows) - 1
    former, seq = None, meta.last_seq
    for distance in range(position + 1):
        message = messages[position - distance]
        row = rows.get(message.id) if message.id is not None else None
        if row is None or row.seq != seq:
            return None
        seq = meta.tree.parent(seq)
        if find_revision(row, message.digest) is None:
            if distance:
                return None
            former = row
    return Growth(position, former) if former is not None or position < len(messages) - 1 else None


class Thinking(NamedTuple):
    """For which windows a model wrote the open message, and so the reasoning in it."""

    window_version: int
    """The newest of them."""
    overtaken_call: str | None = ""
    """The last call that was for a window which has changed since; "" if none was. None if all that
    the message had was for such a window, and a call was not the last of it."""

    def overtaken_in(self, message: PreparedMessage) -> int:
        """The number of parts for a window that has changed since, in a new revision.

        The app may have left out reasoning that it did not get back, and its page may still have
        it. The calls are in all revisions.
        """
        if self.overtaken_call == "":
            return 0
        ids = [part.call_id for part in message.parts]
        return next(
            (
                position
                for position in range(len(ids), 0, -1)
                if ids[position - 1] == self.overtaken_call
            ),
            len(ids),
        )


class _Revision(msgspec.Struct):
    """The members of a message that `read_thinking` needs."""

    window_version: int = 0
    overtaken: int = 0


_revisions = msgspec.json.Decoder(_Revision)


def read_thinking(window: Window, row: IdRow) -> Thinking:
    """The `Thinking` of the open message, which has this row and is always loaded."""
    item = next((each for each in window.recent if each.is_message(row.seq)), None)
    if item is None:  # It is blank, or a rewrite has replaced it.
        return Thinking(row.version - 1, None if row.version <= window.rewritten_version else "")
    revision = _revisions.decode(item.original)
    is_overtaken = revision.window_version < window.rewritten_version
    parts = item.parts if is_overtaken else item.parts[: revision.overtaken]
    last = next((part for part in reversed(parts) if not part.is_unseen()), None)
    return Thinking(revision.window_version, "" if last is None else last.call_id or None)


def without_message(window: Window, seq: int) -> tuple[Window, bool]:
    """The window without message `seq`, the newest, and whether that changed it before its end.

    Calls in other messages may lose the results that the message gave them. They wait again, or get
    a marker. Looks only at the items that `unload_closed` has left.
    """
    items, unloaded = window.recent, window.unloaded.totals.count
    before = window.count_before(seq) - unloaded
    mine = {position for position, item in enumerate(items) if item.is_message(seq)}
    if any(result in mine and caller not in mine for caller, result in link(items).pairs):
        new = window.with_recent(())
        for position, item in enumerate(items):
            if position not in mine:
                new.join(item)
        new.settle()
    else:
        later = [
            item for item in items[before:] if item.kind != MARKER and not item.is_message(seq)
        ]
        new = window.with_recent([*items[:before], *later])
    # Markers that a rewrite left at the end of the stable prefix leave with the message too.
    has_lost_stable = window.stable_seq < seq and new.count < window.stable_count
    return new, has_lost_stable or new.items_from(unloaded) != items[:before]
