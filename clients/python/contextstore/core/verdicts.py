"""Finds an app's verdict, `Withdrawn` or `Rejected`, in whatever a framework has made of it."""

from typing import Any

from contextstore.core.errors import Rejected, Withdrawn, made_verdicts, marked_type

_ERROR_CHUNKS = "error", "tool-output-error", "tool-input-error"


def verdict_in(error: BaseException | None) -> Withdrawn | None:
    """Return the verdict that an exception is, or wraps, or has in its group."""
    unread, seen = [error], set[int]()
    while unread:
        if (found := unread.pop(0)) is None or id(found) in seen:
            continue
        if isinstance(found, Withdrawn):
            found._has_arrived = True
            return found
        seen.add(id(found))
        unread += [found.__cause__, None if found.__suppress_context__ else found.__context__]
        unread += found.exceptions if isinstance(found, BaseExceptionGroup) else ()
    return None


def verdict_in_chunk(chunk: dict[str, Any]) -> Withdrawn | None:
    """Return the verdict behind a UI chunk with an error or a tool's result."""
    if chunk["type"] not in (*_ERROR_CHUNKS, "tool-output-available"):
        return None
    if (verdict := caught_verdict()) is not None:
        return verdict
    # Code in a thread of the framework's own does not see which answer it belongs to.
    kind = marked_type(text := chunk.get("errorText"))
    if kind is None or not issubclass(kind, Withdrawn):
        return None
    return Rejected(text) if issubclass(kind, Rejected) else Withdrawn(text)


def caught_verdict() -> Withdrawn | None:
    """Return a verdict that was raised during the present call of `ask`. A framework may report it
    as an error or a tool's result that has nothing left of the exception."""
    raised = (each for each in made_verdicts.get() or () if each.__traceback__ is not None)
    # A task that this answer has started, such as a batch of checks, may judge other answers too.
    return next((verdict for verdict in raised if not verdict._has_arrived), None)
