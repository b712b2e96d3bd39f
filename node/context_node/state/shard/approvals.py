"""Which of a context's tools need a person's approval."""

from typing import Final

import msgspec

NAMES_MAX: Final = 1_000


class Approvals(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The names of tools, sorted. They outlast the request that has named them, so that a route
    which forgets one cannot run it unasked."""

    always: tuple[str, ...] = ()
    conditional: tuple[str, ...] = ()
    """Those whose calls an app judges one by one. For a writer that does not, each call needs an
    approval."""
