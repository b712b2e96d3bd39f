"""Cleans up after a streaming answer is interrupted, for example because the app has crashed. The
shard's leader saves the answer as finished, with the reason in its metadata."""

from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import msgspec

from context_node.service.answers.live_answers import LiveContext
from context_node.service.appends.appends import Appends
from context_node.service.contexts.writes import Writes
from context_node.service.history import HistoryReader
from context_node.service.lookups import require_context
from context_node.state.api.answers import (
    ENDING,
    LEASE,
    UNFINISHED,
    Interruption,
)
from context_node.state.api.errors import IdempotencyConflict, VersionConflict
from context_node.state.api.requests import Append, ChooseBranch, PatchMetadata
from context_node.state.messages.interrupted import ended_part, is_empty_answer
from context_node.state.shard.shard_state import not_found
from context_windows import formats
from context_windows.preparation.new_messages import NewMessage

ALTERNATIVES_MAX = 16
"""When regenerating an answer fails, the node looks through the chat's other branches for an
earlier answer to show instead. It checks at most this many branches."""


@dataclass(eq=False)
class Endings:
    """Records in a chat's history that a streaming answer was interrupted. Each method is safe to
    call twice, and may raise the same errors as `Appends.append`."""

    appends: Appends
    writes: Writes
    histories: HistoryReader

    async def seal(self, live: LiveContext, seq: int, ending: Interruption) -> None:
        """Give an ending to the draft `seq`, which belongs to no turn.

        Raises `VersionConflict` if a concurrent write, such as the app's own final save, changes
        the context first.
        """
        context = require_context(live.replica, live.id)
        if seq not in live.drafts:
            return
        # Only its turn can replace a draft without an id.
        if (opened := context.meta.open_message(seq)) and opened.id:
            stored = msgspec.json.decode(context.recent_row(seq)[1])
            request = Append([_sealed(stored, ending)], if_version=context.meta.version)
            with suppress(IdempotencyConflict):  # It is sealed already.
                await self.appends.append(live.id, request)
        if seq in live.drafts:
            # The message no longer accepts new content, because of its age, later messages or a
            # fork. Only its metadata can still change.
            patch = PatchMetadata({ENDING: ending, UNFINISHED: None, LEASE: None})
            await self.writes.patch_message_metadata(live.id, seq, patch)
            live.drafts.pop(seq, None)

    async def restore_previous_answer(self, live: LiveContext, seq: int) -> None:
        """Undo a failed regeneration: if message `seq` is an empty answer, switch the chat back to
        an earlier answer to the same question."""
        meta = require_context(live.replica, live.id).meta
        version = meta.version
        siblings = meta.tree.siblings([seq]).get(seq, []) if seq == meta.head_seq else []
        if not siblings or not is_empty_answer(await self._read(live, seq)):
            return
        # The branch that the user has left last comes first. It need not have the newest answer.
        ends = [*siblings, *[head for head, _ in meta.tree.left]][-ALTERNATIVES_MAX:]
        for end in reversed(ends):
            branch = meta.tree.branch(end)
            other = next((each for each in siblings if each in branch), None)
            if other and not is_empty_answer(await self._read(live, other)):
                with suppress(VersionConflict):  # The user has moved on.
                    choice = ChooseBranch("through", end, if_version=version)
                    await self.writes.switch_branch(live.id, choice)
                return

    async def _read(self, live: LiveContext, seq: int) -> dict[str, Any]:
        context = require_context(live.replica, live.id)
        rows = await self.histories.read(live.replica, context, [(seq, seq)], bytes_max=1)
        if not rows:
            raise not_found(live.id)  # It was purged during the read.
        return dict(msgspec.json.decode(rows[0][1]))


def _sealed(stored: dict[str, Any], ending: Interruption) -> NewMessage:
    """Return a finished copy of an interrupted answer, with the reason for the interruption
    (`ending`) in its metadata."""
    marks = UNFINISHED, LEASE
    metadata = {name: value for name, value in stored["metadata"].items() if name not in marks}
    message = {**stored, "parts": [ended_part(part) for part in stored["parts"]]}
    last = formats.with_metadata(message, {**metadata, ENDING: ending})
    return NewMessage(
        last["role"],
        last["parts"],
        last["metadata"],
        id=last["id"],
        source=last["source"] if "source" in last and formats.has_source(last) else None,
        file_key=last.get("file_key", ""),
    )
