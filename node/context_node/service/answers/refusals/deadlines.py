"""Keeps a remedy from holding up its answer, which can always fail with the provider's refusal."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from context_node.raft.errors import RaftError
from context_node.state.api.errors import (
    ApiError,
    ContextNotFound,
    ContextTombstoned,
    OutcomeUnknown,
    Unavailable,
)

logger = logging.getLogger("contextstore.service")

READ_S, WRITE_S = 2.0, 10.0
"""How long the search for a remedy may take, and the change of a window."""


@asynccontextmanager
async def optional(context_id: str, timeout_s: float) -> AsyncIterator[None]:
    """Leave the block if it fails or takes too long, as it does while the archive is unreachable.
    Errors that would fail any other write of the turn too are raised."""
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except Unavailable, OutcomeUnknown, RaftError, ContextNotFound, ContextTombstoned:
        raise
    except Exception as error:
        logger.warning(
            "a refusal gets no remedy, because of %s",
            type(error).__name__,
            exc_info=not isinstance(error, ApiError | TimeoutError),
            extra={"event": "remedy_skipped", "context_id": context_id},
        )
