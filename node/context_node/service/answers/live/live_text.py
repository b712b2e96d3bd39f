"""Shows a streaming answer's newest text to its readers, before that text is saved through Raft.

The app sends each piece of text to the shard's leader. If a reader is connected to another node,
that node gets the text by long-polling the leader.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

from context_node.base.timers import coalesced
from context_node.service.answers.shared.live_answers import LiveAnswers, LiveContext, Spawn
from context_node.service.lookups import require_context
from context_node.service.routing import On, Operations, read
from context_node.state.api.answers import Piece
from context_node.state.api.errors import ApiError, MessageNotFound

WATCH_S = 2
"""The timeout, in seconds, when another node long-polls a shard's leader for more text of a
streaming answer."""

RETRY_S = 0.25
"""The pause before asking the leader again for an answer's new text after a failure, for example
during an election."""


@dataclass(kw_only=True, eq=False)
class LiveText(Operations):
    """Passes the text of a streaming answer to watching clients before it is saved."""

    answers: LiveAnswers
    _relayed: set[tuple[LiveContext, int]] = field(default_factory=set)

    @read(On.SHARD_LEADER)
    async def watch_draft(self, context_id: str, seq: int, known: Piece | None) -> Piece | None:
        """Long-poll for new text in the streaming answer `seq`, for up to `WATCH_S` seconds.

        Returns the part of the answer that is not saved yet, or None. Pass the previous result as
        `known`, to wait until it changes. Raises `MessageNotFound` if the answer has ended.
        """
        live = self._with_draft(context_id, seq)
        draft = live.drafts[seq]
        # Longer than one poll, so that the answer still counts as watched between two polls.
        draft.watched_ticks = 2 * WATCH_S
        live.notify()
        await live.wait_until(lambda: draft.piece != known or not live.replica.leads, WATCH_S)
        return self.answers.piece(context_id, seq)  # It may have been erased during the wait.

    async def keep_relaying(self, spawn: Spawn) -> None:
        """Keep fetching the newest text of streaming answers from the shards' leaders, and pass it
        to the clients that watch those chats through this node. Runs until cancelled."""
        while True:
            with suppress(TimeoutError):  # Nothing announces that a leadership has moved.
                async with asyncio.timeout(coalesced(1)):
                    await self.answers.needs_relay.wait()
            self.answers.needs_relay.clear()
            for live in self.answers.contexts.values():
                for seq in live.drafts:
                    if (live, seq) not in self._relayed and self._needs_relay(live, seq):
                        self._relayed.add((live, seq))
                        spawn(self._relay(live, seq), "relay")

    def _needs_relay(self, live: LiveContext, seq: int) -> bool:
        is_followed = seq in live.drafts and bool(live.subscriptions)
        return is_followed and not live.replica.leads

    async def _relay(self, live: LiveContext, seq: int) -> None:
        piece = None
        try:
            while self._needs_relay(live, seq):
                try:
                    piece = await self.watch_draft(live.id, seq, piece)
                except ApiError:
                    await asyncio.sleep(RETRY_S)
                    continue
                if piece is not None and seq in live.drafts and piece != live.drafts[seq].piece:
                    live.show(piece)
        finally:
            self._relayed.remove((live, seq))

    def _with_draft(self, context_id: str, seq: int) -> LiveContext:
        live = self.answers.contexts.get(context_id)
        if live is None or seq not in live.drafts:
            replica = self.shards.replica_for(context_id)
            self.answers.discover(replica, require_context(replica, context_id))
            live = self.answers.of(replica, context_id)
        if seq not in live.drafts:
            raise MessageNotFound(f"Message {seq} is not a draft.", seq=seq)
        return live
