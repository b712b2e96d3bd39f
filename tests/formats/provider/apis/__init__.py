"""How each provider says the same: requests, answers, streams and errors."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from formats.provider.answers import Answer, Request, Schema

Body = dict[str, Any]


class Refused(Exception):
    """The request names something that the provider does not have, or exceeds one of its limits."""


class Event(NamedTuple):
    """A Server-Sent Event. `name` is None where the provider sends data alone."""

    name: str | None
    data: Body | str


class Api(NamedTuple):
    """One endpoint of a provider."""

    format: str
    """The format of its windows."""
    window: Callable[[Body], Body]
    """The fields of a request's body that a window has. Raises `Refused`."""
    tools: Callable[[Body], Mapping[str, Schema]]
    response: Callable[[Request, Answer], Body]
    events: Callable[[Body], Iterator[Event]]
    """A response in the pieces in which it is streamed, in the provider's order."""
    error: Callable[[str], Body]
    """The body of an answer with status 400."""


def pieces(text: str, size: int = 12) -> Iterator[str]:
    """The text as a model writes it: in pieces that end anywhere. An empty text has none."""
    for start in range(0, len(text), size):
        yield text[start : start + size]
