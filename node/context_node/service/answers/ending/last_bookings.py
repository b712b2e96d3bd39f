"""Books the tokens of a running answer before an erasure takes it away.

Otherwise a user who erases each answer just before its end would never reach a limit on tokens.
"""

import asyncio
import logging
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from functools import partial

from context_node.admission.scheduler import gather_all
from context_node.service.answers.ending.stops import Stops
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.state.api.errors import ApiError

logger = logging.getLogger("contextstore.service")

WAIT_S = 2.0
"""How long an erasure waits for the booking."""


@dataclass(frozen=True, slots=True)
class LastBookings:
    """Stops the turns for which an account pays, because a stop books an estimate. The methods
    never fail, and write nothing for any other turn."""

    stops: Stops

    async def before_purge(self, contexts: Iterable[tuple[str, int | None]]) -> None:
        """`contexts` holds `(id, incarnation)` pairs. None means any incarnation."""
        await gather_all(
            self._book(ref, drops_waiting=True)
            for context_id, incarnation in contexts
            if (ref := self._billed(context_id)) and incarnation in (None, ref.meta.incarnation)
        )

    async def before_erasure(self, context_id: str, seqs: Collection[int]) -> None:
        """The erasure of any other message leaves the draft, which is booked when it is closed."""
        if (ref := self._billed(context_id)) and ref.turn.draft_seq in seqs:
            await self._book(ref, drops_waiting=False)

    def _billed(self, context_id: str) -> ContextRef | None:
        """Return the context if its newest turn has a payer, and may have tokens to book."""
        live = self.stops.log.answers.contexts.get(context_id)
        if live is None or live.turn is None or live.turn.bill is None:
            return None
        ref = ContextRef(live.replica, context_id)
        return ref if ref.state == "running" or ref.is_left_unclosed else None

    async def _book(self, ref: ContextRef, drops_waiting: bool) -> None:
        log = self.stops.log
        try:
            async with asyncio.timeout(WAIT_S), log.write_locks.borrow(ref.id):
                await log.write_locks.repeat(ref.id, partial(log.close_interrupted, ref))
                # Their workers would otherwise ask a model between the stop and the purge.
                waiting = [question.seq for question in ref.turn.waiting] if drops_waiting else []
                await self.stops.end(ref, "stopped", running=True, waiting=waiting)
        except Exception as error:
            logger.warning(
                "the tokens of an erased answer may not be booked, because of %s",
                type(error).__name__,
                exc_info=not isinstance(error, ApiError | TimeoutError),
                extra={"event": "booking_skipped"},
            )
