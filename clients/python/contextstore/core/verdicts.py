"""Finds an app's verdict, `Withdrawn` or `Rejected`, in whatever a framework has made of it."""

from collections.abc import Iterator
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
            return found
        seen.add(id(found))
        unread += [found.__cause__, None if found.__suppress_context__ else found.__context__]
        unread += found.exceptions if isinstance(found, BaseExceptionGroup) else ()
    return None


def verdict_in_chunk(chunk: dict[str, Any]) -> Withdrawn | None:
    """Return the verdict behind a UI chunk. A framework passes on only the text of an exception."""
    if chunk["type"] == "tool-output-available":
        return verdict_quoted_in(chunk.get("output"))
    if chunk["type"] not in _ERROR_CHUNKS:
        return None
    text = str(chunk.get("errorText"))
    # Code in a thread of the framework's own does not see which answer it belongs to.
    if (kind := marked_type(text)) is not None and issubclass(kind, Withdrawn):
        return verdict_quoted_in(text) or (Rejected if issubclass(kind, Rejected) else Withdrawn)(
            text
        )
    return verdict_quoted_in(text)


def verdict_quoted_in(result: object) -> Withdrawn | None:
    """Return a verdict that this answer's code has raised, if a tool's result has its words. Tool
    runners catch any exception, and give it to the model in words of their own."""
    for verdict in made_verdicts.get() or ():
        # Some of them write the exception's `repr`.
        forms = str(verdict) or type(verdict).__name__, repr(verdict)
        is_quoted = any(form in text for text in _texts(result) for form in forms)
        if is_quoted and verdict.__traceback__ is not None:
            return verdict
    return None


def _texts(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list | tuple):
        for inner in value.values() if isinstance(value, dict) else value:
            yield from _texts(inner)
